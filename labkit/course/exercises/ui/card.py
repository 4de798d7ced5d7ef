"""The exercise widget. It passes each click to the controller in a new thread, so the notebook stays responsive."""

import threading
from dataclasses import asdict
from pathlib import Path

import anywidget
import traitlets

from labkit.course.exercises.ui.controller import ButtonClick, ExerciseCardController
from labkit.course.exercises.ui.view import ExerciseCardView
from labkit.results.store import Run

_HERE = Path(__file__).parent


class ExerciseCard(anywidget.AnyWidget):  # type: ignore[misc]
    _esm = (_HERE / "card.js").read_text(encoding="utf-8")
    _css = (_HERE / "card.css").read_text(encoding="utf-8")
    view = traitlets.Dict().tag(sync=True)

    def __init__(self, notebook: str, run: Run | None) -> None:
        self._controller = ExerciseCardController(notebook, run, self._set_view)
        super().__init__(view=asdict(self._controller.build_view()))
        self.on_msg(self._on_message)

    def _set_view(self, view: ExerciseCardView) -> None:
        self.view = asdict(view)

    def _on_message(self, _: object, message: object, __: object) -> None:
        match message:
            case {"verb": str(verb), "target": str(target), "filled": dict(filled)}:
                click = ButtonClick(verb, target, {str(name): str(text) for name, text in filled.items()})
                threading.Thread(
                    target=self._controller.handle_click, args=(click,), name="labkit-exercise", daemon=True
                ).start()

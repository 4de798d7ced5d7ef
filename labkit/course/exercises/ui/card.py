"""The widget: it hands clicks to the desk, each in a thread, so that the notebook stays usable."""

from __future__ import annotations

import threading
from dataclasses import asdict
from pathlib import Path

import anywidget
import traitlets

from labkit.course.exercises.ui.desk import Click, Desk
from labkit.course.exercises.ui.view import CardView
from labkit.results.store import Run

_HERE = Path(__file__).parent


class ExerciseCard(anywidget.AnyWidget):  # type: ignore[misc]
    _esm = (_HERE / "card.js").read_text(encoding="utf-8")
    _css = (_HERE / "card.css").read_text(encoding="utf-8")
    view = traitlets.Dict().tag(sync=True)

    def __init__(self, notebook: str, run: Run | None) -> None:
        self._desk = Desk(notebook, run, self._show)
        super().__init__(view=asdict(self._desk.view()))
        self.on_msg(self._clicked)

    def _show(self, view: CardView) -> None:
        self.view = asdict(view)

    def _clicked(self, _: object, message: object, __: object) -> None:
        match message:
            case {"verb": str(verb), "target": str(target), "filled": dict(filled)}:
                click = Click(verb, target, {str(name): str(text) for name, text in filled.items()})
                threading.Thread(target=self._desk.click, args=(click,), name="labkit-exercise", daemon=True).start()

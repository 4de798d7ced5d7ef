"""What a scene is. It knows nothing of widgets, so a test or a script can play it too."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import ClassVar

from labkit._internal.progress import watched
from labkit.analysis.charts import Chart
from labkit.errors import BadInput


@dataclass(frozen=True)
class Button:
    """Something that the student can do now. `doing` is shown while it takes its time."""

    words: str
    does: Callable[[], object]
    doing: str = ""


@dataclass(frozen=True)
class Sight:
    """A moment of a scene: what happens, what to try, the picture, and what can be done."""

    says: str
    hint: str = ""
    chart: Chart | None = None
    verbs: Sequence[Button] = ()

    def press(self, words: str) -> None:
        """Do what the button with these words does. Raises BadInput if there is none."""
        offered = {button.words: button for button in self.verbs}
        if words not in offered:
            raise BadInput(f"{words!r} cannot be done now; there are: {', '.join(offered) or 'none'}")
        offered[words].does()


class Scene(ABC):
    """Servers of its own to act on. As the last line of a cell it shows a card; only its Start button starts them."""

    title: ClassVar[str]
    invitation: ClassVar[str]
    starting: ClassVar[str] = "creating three servers (5 s)"
    typed: str | None = None
    """Text that the student may edit, such as a query; None for a scene without any."""

    @abstractmethod
    def running(self) -> AbstractContextManager[None]:
        """Its servers and its load, from the beginning each time. Nothing is left of them afterwards."""

    @abstractmethod
    def look(self) -> Sight:
        """How things are now. Called twice a second while it runs, never during a button's work."""

    def __repr__(self) -> str:
        return f"{self.title}: open this lesson in JupyterLab (`labkit lab`) to try it on live servers."

    def _ipython_display_(self) -> None:
        from IPython.display import display

        if watched():
            from labkit.course.demos.card import SceneCard

            display(SceneCard(self).widget)
        else:
            display({"text/plain": repr(self)}, raw=True)

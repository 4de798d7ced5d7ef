"""A stage from its start to its end, for the pages that watch it, however they are connected."""

from __future__ import annotations

import contextlib
import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from types import FrameType

from labkit.analysis.animation import Frame, to_json
from labkit.course.playground import machines
from labkit.course.playground.stage import LiveStage
from labkit.course.playground.ui.audience import Attendance
from labkit.course.playground.ui.plan import PlaygroundPlan
from labkit.errors import LabkitError

LOOK_S = 0.025
"""How often a page's connection looks for a new frame."""
_MOST_FRAMES = 600
_BEFORE_S = -1000.0  # what is said while the servers start lies before all frames of the stage


class Show:
    """`play` is for the main thread, all else for any. `ended` says why it is over; empty until then."""

    def __init__(self, plan: PlaygroundPlan) -> None:
        self.audience, self.ended = Attendance(), ""
        self.stage: LiveStage | None = None
        self.waiting: list[Frame] = []
        self._plan = plan
        self._wait("Starting the playground")

    def play(self, ending: Callable[[], object] = lambda: None) -> None:
        """Until nobody watches. Raises LabkitError, KeyboardInterrupt. The servers are deleted, after `ending`."""
        with contextlib.ExitStack() as held:
            try:
                self.stage = held.enter_context(self._stage())
                while not self.audience.has_left():
                    if self.stage.failure is not None:
                        raise self.stage.failure
                    time.sleep(0.25)
                self.ended = "Nobody was watching, so the playground has ended."
            except LabkitError as error:
                self.ended = f"The playground {'has failed' if self.stage else 'cannot start'}: {error}"
                raise
            finally:
                self.ended = self.ended or "The playground was stopped."
                ending()

    def act(self, verb: object, argument: object) -> str:
        """Pass a click on; returns why it is refused, or nothing."""
        if not isinstance(verb, str) or not isinstance(argument, str):
            return "A click is a verb and its argument, both as text."
        if self.ended or self.stage is None:
            return self.ended or "The servers are still starting."
        return self.stage.act(verb, argument)

    def _stage(self) -> LiveStage:
        if self._plan.manager is None:
            return LiveStage(self._plan.settings(), machines.plain, self._wait)
        from labkit.course.playground import patroni  # the others need not wait for its imports

        return LiveStage(self._plan.settings(), lambda: patroni.managed(self._wait), self._wait)

    def _wait(self, what: str) -> None:
        story, hint = f"{what[:1].upper()}{what[1:]} …", "They are real PostgreSQL servers, and yours to break."
        self.waiting.append(Frame(_BEFORE_S + len(self.waiting), (story,), (hint,)))


class Feed:
    """The frames that one page has not had yet. `since` is the stage's number of the next one."""

    def __init__(self, show: Show, since: int = 0) -> None:
        self.since, self._show = since, show
        self.last: Frame | None = None

    def take(self) -> str:
        """Them as JSON; empty if there are none."""
        if self._show.stage is not None:
            self.since, frames = self._show.stage.frames(self.since)
        else:
            frames = [each for each in self._show.waiting[-1:] if each is not self.last]
        if not frames:
            return ""
        self.last = frames[-1]
        return to_json(thinned(frames))


def thinned(frames: Sequence[Frame]) -> list[Frame]:
    """A long past with fewer frames, for a page that was reloaded: all at which something happened, and the last."""
    step = 1 + len(frames) // _MOST_FRAMES
    return [
        each
        for at, each in enumerate(frames)
        if at % step == 0 or each is frames[-1] or each.marks or each.story != frames[at - 1].story
    ]


@contextlib.contextmanager
def ended_by_signals() -> Iterator[None]:
    """A terminal that is closed counts as SIGTERM, and a second Ctrl-C does not cut the tidying up short.

    A signal that is ignored, as under nohup, or that the program handles itself, stays so.
    """

    def hung_up(number: int, frame: FrameType | None) -> None:
        del number, frame
        signal.raise_signal(signal.SIGTERM)

    def interrupted(number: int, frame: FrameType | None) -> None:
        del frame
        signal.signal(number, lambda *_: None)  # programs that are started now would inherit SIG_IGN
        raise KeyboardInterrupt

    wanted = ((signal.SIGHUP, signal.SIG_DFL, hung_up), (signal.SIGINT, signal.default_int_handler, interrupted))
    with contextlib.ExitStack() as restoring:
        for number, usual, handler in wanted:
            if threading.current_thread() is threading.main_thread() and signal.getsignal(number) is usual:
                restoring.callback(signal.signal, number, signal.signal(number, handler))
        yield

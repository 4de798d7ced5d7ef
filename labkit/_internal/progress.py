"""Progress display for work that takes over two seconds: a bar in a terminal or notebook, else occasional lines."""

import contextlib
import sys
from collections.abc import Iterator
from typing import Self

from labkit._internal.notebook_context import get_ipython_kernel, is_interactive_notebook, kernel_accepts_input
from labkit._internal.notices import log
from labkit._internal.progress_displays import (
    NotebookBar,
    ProgressLogLines,
    TerminalBar,
    active_displays,
    format_duration,
)


def has_progress_bar() -> bool:
    """Return whether progress appears as a bar that is redrawn, rather than as lines in a log."""
    return is_interactive_notebook() if get_ipython_kernel() else sys.stderr.isatty()


@contextlib.contextmanager
def show_step_in_notebook(label: str, about_s: float) -> Iterator[None]:
    """Show a notebook user the current step and its expected duration: `creating three servers (5 s)`."""
    if not kernel_accepts_input():
        yield
        return
    outer = next((bar for bar in active_displays if isinstance(bar, NotebookBar)), None)
    if outer is not None:
        outer.show_substep(f"{label} ({format_duration(about_s)})")
        try:
            yield
        finally:
            outer.show_substep("")
        return
    with Progress(label, 0, "", about_s=about_s):
        yield


class Progress:
    """A context manager that shows the progress of a task once it has lasted two seconds.

    `total` is the amount of work in `unit`s: `Progress("recording", 6, "runs")`. The total grows if the work exceeds
    it.

    A terminal or a notebook shows a progress bar. A file, a pipe or papermill's log gets a line at the start, after
    each quarter, and at the end. A notebook skips the two-second delay if the task's duration is known, that is, if
    `about_s` is given or `unit` is "s".
    """

    def __init__(self, label: str, total: float, unit: str, *, about_s: float = 0) -> None:
        self.label, self.total, self.unit = label, total, unit
        self._about_s = total if unit == "s" else about_s
        self._done: float = 0
        self._shows: TerminalBar | ProgressLogLines | NotebookBar | None = None

    def __enter__(self) -> Self:
        if not active_displays:
            log.info("%s: %s %s to go", self.label, f"{self.total:,.0f}", self.unit)
            if kernel_accepts_input():
                self._shows = NotebookBar(self.label, self._about_s, counts_seconds=self.unit == "s")
            else:
                is_terminal = not get_ipython_kernel() and sys.stderr.isatty()
                self._shows = (TerminalBar if is_terminal else ProgressLogLines)(self.label, self.total, self.unit)
            active_displays.append(self._shows)
        return self

    @property
    def completed_units(self) -> float:
        return self._done

    def add_to_total(self, units: float) -> None:
        """Add newly discovered work to the total."""
        self.total += units
        self.update(self._done)

    def update(self, done: float) -> None:
        """Set the number of units completed so far."""
        self._done = done
        if self._shows is not None:
            self._shows.show(done, max(self.total, done))

    def show_status(self, text: str) -> None:
        """Show a load's latest figures beside the bar, until the task ends. A log does not get them."""
        if isinstance(self._shows, TerminalBar | NotebookBar):
            self._shows.show_substep(text)

    def __exit__(self, error: type[BaseException] | None, *_: object) -> None:
        if error is None:  # The task is complete, even if the estimated total was wrong.
            self.total = self._done = self._done or self.total
        if self._shows is not None:
            display, self._shows = self._shows, None
            active_displays.clear()
            display.close(self.total, completed=error is None)

"""Progress display for work that takes over two seconds: a bar in a terminal or notebook, else occasional lines."""

import contextlib
import html
import io
import logging
import os
import sys
import time
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any, Self

from labkit._internal.notice_records import NOTICE_MIME, print_and_record, record_notice

log = logging.getLogger("labkit")
"""labkit's logger. Progress messages go to it at level INFO, which Python hides by default."""

DELAY_S = 2.0
_SECONDS_BAR_FORMAT = "{desc}: {percentage:3.0f}%|{bar}| {n:.0f} of {total:.0f} s{postfix}"
"""The tqdm format for progress that is counted in seconds. It omits tqdm's rate and elapsed time, which add nothing."""
_MIN_BAR_COLUMNS = 28  # for the percentage, a short bar and the seconds
_MIN_LINE_INTERVAL_S = 10.0
_MAX_SILENCE_S = 300.0
_UPDATE_INTERVAL_S = 0.5
_IN_REPORT = ContextVar("in_report", default=False)
_active_displays: list[_TerminalBar | _ProgressLogLines | _NotebookBar] = []
"""The active progress display. If tasks are nested, only the outermost one is shown."""


def print_notice(text: str, *, stderr: bool = False, in_hand_in: bool = False) -> None:
    """Print a message to stdout or stderr immediately, clearing any progress bar first.

    A hand-in leaves the message out. Set `in_hand_in` for a result, or for a warning about the measurement.
    """
    for bar in _active_displays:
        bar.clear()
    _write_to_job_log(text)
    print_and_record(text, sys.stderr if stderr else sys.stdout, in_hand_in=in_hand_in)


def print_to_stderr(text: str, *, in_hand_in: bool = False) -> None:
    """Print a message that must stay out of a run's report, which captures only stdout. See `print_notice`."""
    for bar in _active_displays:
        bar.clear()
    if not _write_to_job_log(text):
        print_and_record(text, sys.stderr, in_hand_in=in_hand_in)


def log_notice(message: str, *arguments: object) -> None:
    """Log a warning that a hand-in leaves out. For a warning about the measurement, use `log.warning`."""
    log.warning(message, *arguments, stacklevel=2)
    configured = [*log.handlers, *(logging.root.handlers if log.propagate else ())]
    for handler in configured or [logging.lastResort]:
        if handler and handler.level <= logging.WARNING and log.isEnabledFor(logging.WARNING):
            text = message % arguments if arguments else message
            record_notice(text, getattr(handler, "stream", None), whole_line=bool(configured))


def wait_for_enter(prompt: str) -> None:
    """Wait for the user with `input()`. A hand-in leaves out the prompt and the reply."""
    input(prompt)
    record_notice(prompt, sys.stdout, whole_line=True)


def is_interactive_notebook() -> bool:
    """Return whether a person is using this notebook. papermill and nbconvert run their kernels without stdin."""
    return _kernel_accepts_input() and not is_executing_report()


def has_progress_bar() -> bool:
    """Return whether progress appears as a bar that is redrawn, rather than as lines in a log."""
    return is_interactive_notebook() if _get_ipython_kernel() else sys.stderr.isatty()


def is_unattended_notebook() -> bool:
    """Return whether this is a notebook cell that runs unattended. It is False in a script."""
    return is_executing_report() or (_get_ipython_kernel() is not None and not _kernel_accepts_input())


def is_executing_report() -> bool:
    """Return whether labkit itself is executing the current cell, as it does for a report."""
    return _IN_REPORT.get()


@contextlib.contextmanager
def mark_report_executing() -> Iterator[None]:
    """Make `is_executing_report()` true inside the with-block."""
    token = _IN_REPORT.set(True)
    try:
        yield
    finally:
        _IN_REPORT.reset(token)


@contextlib.contextmanager
def show_step_in_notebook(label: str, about_s: float) -> Iterator[None]:
    """Show a notebook user the current step and its expected duration: `creating three servers (5 s)`."""
    if not _kernel_accepts_input():
        yield
        return
    outer = next((bar for bar in _active_displays if isinstance(bar, _NotebookBar)), None)
    if outer is not None:
        outer.show_substep(f"{label} ({_format_duration(about_s)})")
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
        self._shows: _TerminalBar | _ProgressLogLines | _NotebookBar | None = None

    def __enter__(self) -> Self:
        if not _active_displays:
            log.info("%s: %s %s to go", self.label, f"{self.total:,.0f}", self.unit)
            if _kernel_accepts_input():
                self._shows = _NotebookBar(self.label, self._about_s, counts_seconds=self.unit == "s")
            else:
                is_terminal = not _get_ipython_kernel() and sys.stderr.isatty()
                self._shows = (_TerminalBar if is_terminal else _ProgressLogLines)(self.label, self.total, self.unit)
            _active_displays.append(self._shows)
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
        if isinstance(self._shows, _TerminalBar | _NotebookBar):
            self._shows.show_substep(text)

    def __exit__(self, error: type[BaseException] | None, *_: object) -> None:
        if error is None:  # The task is complete, even if the estimated total was wrong.
            self.total = self._done = self._done or self.total
        if self._shows is not None:
            display, self._shows = self._shows, None
            _active_displays.clear()
            display.close(self.total, completed=error is None)


def get_kernel_shell() -> Any:
    """Return IPython's shell if this process is a Jupyter kernel; otherwise None."""
    return None if _get_ipython_kernel() is None else sys.modules["IPython"].get_ipython()


def _get_ipython_kernel() -> Any:
    return getattr(sys.modules["IPython"].get_ipython(), "kernel", None) if "IPython" in sys.modules else None


def _kernel_accepts_input() -> bool:
    """Return whether this kernel is handling an interactive request: one that allows stdin, or a widget message."""
    request = kernel.get_parent() if (kernel := _get_ipython_kernel()) else {}
    return bool(request.get("content", {}).get("allow_stdin")) or request.get("msg_type") == "comm_msg"


class _NotebookBar:
    """Progress as one line of a cell's output, which remains after the task ends."""

    def __init__(self, label: str, about_s: float, *, counts_seconds: bool) -> None:
        self._about_s, self._counts_seconds = about_s, counts_seconds
        self._task, self._substep, self._bar = label, "", ""
        self._started_at = self._rendered_at = time.monotonic()
        self._handle: Any = None
        if about_s:
            self._render()

    def show(self, done: float, total: float) -> None:
        if self._counts_seconds:  # The task may have found more work, or fallen behind its plan.
            self._about_s = max(self._about_s, time.monotonic() - self._started_at + total - done)
        self._bar = f'<progress style="vertical-align:middle" value="{done:.1f}" max="{total or 1:.1f}"></progress>'
        if time.monotonic() - self._rendered_at >= (_UPDATE_INTERVAL_S if self._handle else DELAY_S):
            self._render()

    def show_substep(self, text: str) -> None:
        self._substep = text
        self._render()

    def clear(self) -> None:
        pass

    def close(self, _: float, *, completed: bool) -> None:
        if self._handle is not None:
            elapsed = _format_duration(time.monotonic() - self._started_at)
            text = f"✓ {self._task} took {elapsed}" if completed else f"✗ {self._task} stopped after {elapsed}"
            self._update_cell_output(text, f'<span style="opacity:.65">{html.escape(text)}</span>')

    def _render(self) -> None:
        substep = f" now: {html.escape(self._substep)}" if self._substep else ""
        label = f"{self._task} ({_format_duration(self._about_s)})" if self._about_s else self._task
        self._update_cell_output(label, f"<b>{html.escape(label)}</b> {self._bar}{substep}")

    def _update_cell_output(self, plain: str, markup: str) -> None:
        from IPython.display import display

        self._rendered_at, data = time.monotonic(), {"text/plain": plain, "text/html": markup, NOTICE_MIME: {}}
        if self._handle is None:
            self._handle = display(data, raw=True, display_id=True)
        else:
            self._handle.update(data, raw=True)


class _TerminalBar:
    """Progress as a tqdm bar on a terminal."""

    def __init__(self, label: str, total: float, unit: str) -> None:
        from tqdm import tqdm  # imported late: load generators show no bar

        self._label = label
        self._bar = tqdm(
            total=total,
            desc=label,
            unit=f" {unit}",
            unit_scale=total >= 10_000,
            bar_format=_SECONDS_BAR_FORMAT if unit == "s" else None,
            delay=DELAY_S,
            dynamic_ncols=True,
            leave=False,
        )

    def show(self, done: float, total: float) -> None:
        self._bar.total = total
        self._bar.update(done - self._bar.n)

    def show_substep(self, text: str) -> None:
        # tqdm truncates the end of a long line, so shorten the label instead.
        room = max(1, (self._bar.ncols or 80) - _MIN_BAR_COLUMNS - len(text))
        label = self._label if len(self._label) <= room else f"{self._label[: room - 1]}…"
        self._bar.set_description_str(label, refresh=False)
        self._bar.set_postfix_str(text, refresh=False)

    def clear(self) -> None:
        self._bar.clear()

    def close(self, total: float, *, completed: bool) -> None:
        if completed:
            self._bar.mininterval, self._bar.miniters = 0, 0  # turn off tqdm's rate limit, so that it draws 100 %
            self.show(total, total)
        self._bar.close()


class _ProgressLogLines:
    """Progress as occasional lines in a file or pipe."""

    def __init__(self, label: str, total: float, unit: str) -> None:
        self._label = label
        self._started_at = self._printed_at = time.monotonic()
        self._quarters = 0
        self._first_update: tuple[float, float] | None = None
        self._opening_text = f"about {_format_duration(total)}" if unit == "s" else f"{total:,.0f} {unit}"

    def show(self, done: float, total: float) -> None:
        now = time.monotonic()
        if not 0 < done < total:
            return
        if self._opening_text and now - self._started_at >= DELAY_S:
            self._print_line(self._opening_text)
            self._opening_text = ""
        # Estimate the remaining time from the progress since the first update. Counting from zero would overstate the
        # speed of a resumed run, which starts with much of its work done.
        first_at, first_done = self._first_update = self._first_update or (now, done)
        quarters, silent_s = int(4 * done / total), now - self._printed_at
        due = silent_s >= _MAX_SILENCE_S or (quarters > self._quarters and silent_s >= _MIN_LINE_INTERVAL_S)
        if due and done > first_done:
            self._quarters, self._printed_at = quarters, now
            left_s = (total - done) * (now - first_at) / (done - first_done)
            self._print_line(f"{int(100 * done / total)} %, about {_format_duration(left_s)} left")

    def clear(self) -> None:
        pass

    def close(self, _: float, *, completed: bool) -> None:
        if completed and (elapsed_s := time.monotonic() - self._started_at) >= DELAY_S:
            self._print_line(f"100 %, took {_format_duration(elapsed_s)}")

    def _print_line(self, text: str) -> None:
        if not _write_to_job_log(line := f"{self._label}: {text}"):
            print_and_record(line, sys.stderr)


def _write_to_job_log(line: str) -> bool:
    """Write a line to papermill's stderr if this process is a batch job's kernel. Return whether it was written."""
    if _get_ipython_kernel() and not _kernel_accepts_input():
        # In a kernel, sys.stderr goes to the cell, but its file descriptor goes to the job's log.
        with contextlib.suppress(io.UnsupportedOperation):
            os.write(sys.stderr.fileno(), f"{line}\n".encode())
            return True
    return False


def _format_duration(seconds: float) -> str:
    if seconds < 100:
        return f"{max(1, round(seconds))} s"
    return f"{seconds / 60:.0f} min" if seconds < 6000 else f"{seconds / 3600:.1f} h"

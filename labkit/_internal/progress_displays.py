"""The three displays of progress: a bar in a notebook, a bar in a terminal, and lines in a log."""

import contextlib
import html
import io
import os
import sys
import time
from typing import Any

from labkit._internal.notebook_context import get_ipython_kernel, kernel_accepts_input
from labkit._internal.notice_records import NOTICE_MIME, print_and_record

DELAY_S = 2.0
_SECONDS_BAR_FORMAT = "{desc}: {percentage:3.0f}%|{bar}| {n:.0f} of {total:.0f} s{postfix}"
"""The tqdm format for progress that is counted in seconds. It omits tqdm's rate and elapsed time, which add nothing."""
_MIN_BAR_COLUMNS = 28  # for the percentage, a short bar and the seconds
_MIN_LINE_INTERVAL_S = 10.0
_MAX_SILENCE_S = 300.0
_UPDATE_INTERVAL_S = 0.5
active_displays: list[TerminalBar | ProgressLogLines | NotebookBar] = []
"""The active progress display. If tasks are nested, only the outermost one is shown."""


class NotebookBar:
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
            elapsed = format_duration(time.monotonic() - self._started_at)
            text = f"✓ {self._task} took {elapsed}" if completed else f"✗ {self._task} stopped after {elapsed}"
            self._update_cell_output(text, f'<span style="opacity:.65">{html.escape(text)}</span>')

    def _render(self) -> None:
        substep = f" now: {html.escape(self._substep)}" if self._substep else ""
        label = f"{self._task} ({format_duration(self._about_s)})" if self._about_s else self._task
        self._update_cell_output(label, f"<b>{html.escape(label)}</b> {self._bar}{substep}")

    def _update_cell_output(self, plain: str, markup: str) -> None:
        from IPython.display import display

        self._rendered_at, data = time.monotonic(), {"text/plain": plain, "text/html": markup, NOTICE_MIME: {}}
        if self._handle is None:
            self._handle = display(data, raw=True, display_id=True)
        else:
            self._handle.update(data, raw=True)


class TerminalBar:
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


class ProgressLogLines:
    """Progress as occasional lines in a file or pipe."""

    def __init__(self, label: str, total: float, unit: str) -> None:
        self._label = label
        self._started_at = self._printed_at = time.monotonic()
        self._quarters = 0
        self._first_update: tuple[float, float] | None = None
        self._opening_text = f"about {format_duration(total)}" if unit == "s" else f"{total:,.0f} {unit}"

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
            self._print_line(f"{int(100 * done / total)} %, about {format_duration(left_s)} left")

    def clear(self) -> None:
        pass

    def close(self, _: float, *, completed: bool) -> None:
        if completed and (elapsed_s := time.monotonic() - self._started_at) >= DELAY_S:
            self._print_line(f"100 %, took {format_duration(elapsed_s)}")

    def _print_line(self, text: str) -> None:
        if not write_to_job_log(line := f"{self._label}: {text}"):
            print_and_record(line, sys.stderr)


def write_to_job_log(line: str) -> bool:
    """Write a line to papermill's stderr if this process is a batch job's kernel. Return whether it was written."""
    if get_ipython_kernel() and not kernel_accepts_input():
        # In a kernel, sys.stderr goes to the cell, but its file descriptor goes to the job's log.
        with contextlib.suppress(io.UnsupportedOperation):
            os.write(sys.stderr.fileno(), f"{line}\n".encode())
            return True
    return False


def format_duration(seconds: float) -> str:
    if seconds < 100:
        return f"{max(1, round(seconds))} s"
    return f"{seconds / 60:.0f} min" if seconds < 6000 else f"{seconds / 3600:.1f} h"

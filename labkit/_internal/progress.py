"""Progress of anything that takes longer than two seconds: a bar where somebody watches, else a line now and then."""

from __future__ import annotations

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

log = logging.getLogger("labkit")
"""It says each step at the level INFO, which Python shows only to those who ask for it."""

DELAY_S = 2.0
_SECONDS = "{desc}: {percentage:3.0f}%|{bar}| {n:.0f} of {total:.0f} s"
"""A bar whose unit is time needs neither a rate nor a second clock."""
_BETWEEN_LINES_S = 10.0
_LONGEST_SILENCE_S = 300.0
_BETWEEN_UPDATES_S = 0.5
_IN_REPORT = ContextVar("in_report", default=False)
_shown: list[_Drawn | _Written | _InNotebook] = []
"""One piece of work is shown at a time, the outermost."""


def notice(text: str) -> None:
    """Say something that has to be seen at once."""
    for bar in _shown:
        bar.clear()
    _in_job_log(text)
    print(text, flush=True)


def aside(text: str) -> None:
    """Say something that no report may keep: reports take only what is printed to standard output."""
    for bar in _shown:
        bar.clear()
    if not _in_job_log(text):
        print(text, file=sys.stderr, flush=True)


def watched() -> bool:
    """Whether a person works in this notebook. papermill and nbconvert tell their kernel that nobody can type."""
    return _typing() and not in_report()


def in_batch() -> bool:
    """Whether this is a notebook's cell that nobody watches, and not a script."""
    return in_report() or (_kernel() is not None and not _typing())


def in_report() -> bool:
    """Whether labkit itself executes a cell now, as it does for a report."""
    return _IN_REPORT.get()


@contextlib.contextmanager
def reporting() -> Iterator[None]:
    """`in_report` is true within the with-block."""
    token = _IN_REPORT.set(True)
    try:
        yield
    finally:
        _IN_REPORT.reset(token)


@contextlib.contextmanager
def waiting(label: str, about_s: float) -> Iterator[None]:
    """Tell a person in a notebook what is waited for, and about how long: `creating three servers (5 s)`."""
    if not _typing():
        yield
        return
    outer = next((each for each in _shown if isinstance(each, _InNotebook)), None)
    if outer is not None:
        outer.meanwhile(f"{label} ({_span(about_s)})")
        try:
            yield
        finally:
            outer.meanwhile("")
        return
    with Progress(label, 0, "", about_s=about_s):
        yield


class Progress:
    """Show how far a piece of work is, once it has lasted two seconds; a context manager.

    `total` is in `unit`s; where more is done than was foreseen, that is shown as the total. A terminal and a notebook
    get a bar. A file, a pipe and papermill's log get a line at its start, after each quarter, and at its end. Work
    that is counted in seconds, or says `about_s` how long it takes, is announced in a notebook at once.
    """

    def __init__(self, label: str, total: float, unit: str, *, about_s: float = 0) -> None:
        self.label, self.total, self.unit = label, total, unit
        self._about_s = total if unit == "s" else about_s
        self._done: float = 0
        self._shows: _Drawn | _Written | _InNotebook | None = None

    def __enter__(self) -> Self:
        if not _shown:
            log.info("%s: %s %s to go", self.label, f"{self.total:,.0f}", self.unit)
            if _typing():
                self._shows = _InNotebook(self.label, self._about_s)
            else:
                drawn = not _kernel() and sys.stderr.isatty()
                self._shows = (_Drawn if drawn else _Written)(self.label, self.total, self.unit)
            _shown.append(self._shows)
        return self

    @property
    def done(self) -> float:
        """How many units are done."""
        return self._done

    def more(self, units: float) -> None:
        """Say that so many units more are to be done than was known."""
        self.total += units
        self.update(self._done)

    def update(self, done: float) -> None:
        """Say that `done` units of `total` are done by now."""
        self._done = done
        if self._shows is not None:
            self._shows.show(done, max(self.total, done))

    def __exit__(self, error: type[BaseException] | None, *_: object) -> None:
        if error is None:  # the work is done, whatever was foreseen
            self.total = self._done = self._done or self.total
        if self._shows is not None:
            shows, self._shows = self._shows, None
            _shown.clear()
            shows.close(self.total, ended=error is None)


def _kernel() -> Any:
    """The kernel that this process is; None if it is none."""
    return getattr(sys.modules["IPython"].get_ipython(), "kernel", None) if "IPython" in sys.modules else None


def _typing() -> bool:
    """Whether this is a kernel at which somebody can type. A message from a widget counts as that too."""
    asked = kernel.get_parent() if (kernel := _kernel()) else {}
    return bool(asked.get("content", {}).get("allow_stdin")) or asked.get("msg_type") == "comm_msg"


class _InNotebook:
    """A piece of work as one line of a cell, which stays when it is done."""

    def __init__(self, label: str, about_s: float) -> None:
        self._label = f"{label} ({_span(about_s)})" if about_s else label
        self._plain, self._below, self._bar = label, "", ""
        self._began = self._drawn_at = time.monotonic()
        self._handle: Any = None
        if about_s:
            self._draw()

    def show(self, done: float, total: float) -> None:
        self._bar = f'<progress style="vertical-align:middle" value="{done:.1f}" max="{total or 1:.1f}"></progress>'
        if time.monotonic() - self._drawn_at >= (_BETWEEN_UPDATES_S if self._handle else DELAY_S):
            self._draw()

    def meanwhile(self, text: str) -> None:
        self._below = text
        self._draw()

    def clear(self) -> None:
        pass

    def close(self, _: float, *, ended: bool) -> None:
        if self._handle is not None:
            took = _span(time.monotonic() - self._began)
            said = f"✓ {self._plain} took {took}" if ended else f"✗ {self._plain} stopped after {took}"
            self._put(said, f'<span style="opacity:.65">{html.escape(said)}</span>')

    def _draw(self) -> None:
        now = f" now: {html.escape(self._below)}" * bool(self._below)
        self._put(self._label, f"<b>{html.escape(self._label)}</b> {self._bar}{now}")

    def _put(self, plain: str, marked: str) -> None:
        from IPython.display import display

        self._drawn_at, data = time.monotonic(), {"text/plain": plain, "text/html": marked}
        if self._handle is None:
            self._handle = display(data, raw=True, display_id=True)
        else:
            self._handle.update(data, raw=True)


class _Drawn:
    """A piece of work on a terminal."""

    def __init__(self, label: str, total: float, unit: str) -> None:
        from tqdm import tqdm  # loaded with the first bar: a load generator needs none

        self._bar = tqdm(
            total=total,
            desc=label,
            unit=f" {unit}",
            unit_scale=total >= 10_000,
            bar_format=_SECONDS if unit == "s" else None,
            delay=DELAY_S,
            dynamic_ncols=True,
            leave=False,
        )

    def show(self, done: float, total: float) -> None:
        self._bar.total = total
        self._bar.update(done - self._bar.n)

    def clear(self) -> None:
        self._bar.clear()

    def close(self, total: float, *, ended: bool) -> None:
        if ended:
            self._bar.mininterval, self._bar.miniters = 0, 0  # tqdm skips updates that follow each other closely
            self.show(total, total)
        self._bar.close()


class _Written:
    """The same in a file or a pipe."""

    def __init__(self, label: str, total: float, unit: str) -> None:
        self._label = label
        self._began = self._said_at = time.monotonic()
        self._quarters = 0
        self._first: tuple[float, float] | None = None
        self._opening = f"about {_span(total)}" if unit == "s" else f"{total:,.0f} {unit}"

    def show(self, done: float, total: float) -> None:
        now = time.monotonic()
        if not 0 < done < total:
            return
        if self._opening and now - self._began >= DELAY_S:
            self._say(self._opening)
            self._opening = ""
        # The pace counts from the first step that was seen: a resumed run begins with many done.
        since, before = self._first = self._first or (now, done)
        quarters, silent_s = int(4 * done / total), now - self._said_at
        due = silent_s >= _LONGEST_SILENCE_S or (quarters > self._quarters and silent_s >= _BETWEEN_LINES_S)
        if due and done > before:
            self._quarters, self._said_at = quarters, now
            left_s = (total - done) * (now - since) / (done - before)
            self._say(f"{int(100 * done / total)} %, about {_span(left_s)} left")

    def clear(self) -> None:
        pass

    def close(self, _: float, *, ended: bool) -> None:
        if ended and (took_s := time.monotonic() - self._began) >= DELAY_S:
            self._say(f"100 %, took {_span(took_s)}")

    def _say(self, text: str) -> None:
        if not _in_job_log(line := f"{self._label}: {text}"):
            print(line, file=sys.stderr, flush=True)


def _in_job_log(line: str) -> bool:
    """Write a line to the standard error of papermill; False if this is no kernel of a batch."""
    if _kernel() and not _typing():
        # A kernel's stream leads into the cell; its descriptor to the job's log.
        with contextlib.suppress(io.UnsupportedOperation):
            os.write(sys.stderr.fileno(), f"{line}\n".encode())
            return True
    return False


def _span(seconds: float) -> str:
    if seconds < 100:
        return f"{max(1, round(seconds))} s"
    return f"{seconds / 60:.0f} min" if seconds < 6000 else f"{seconds / 3600:.1f} h"

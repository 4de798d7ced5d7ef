"""The lesson that a quest links to, for a page that has no Jupyter behind it: the report of a recorded run.

A separate process renders it, so that the playground's own process stays responsive:

    python -m labkit.course.playground.ui.lesson_pages NOTEBOOK
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from labkit._internal import interrupts, paths


class LessonPages:
    """Those that were asked for. One is drawn at a time."""

    def __init__(self) -> None:
        self._pages: dict[str, Future[bytes]] = {}
        self._turns = ThreadPoolExecutor(1, "labkit-lesson")
        self._starting, self._closed = threading.Lock(), False
        self._drawing: subprocess.Popen[bytes] | None = None

    def page(self, notebook: str) -> bytes | None:
        """None while it is being drawn, which the first call begins. Empty if it cannot be drawn."""
        if notebook not in self._pages:
            self._pages[notebook] = self._turns.submit(self._drawn, notebook)
        return self._pages[notebook].result() if self._pages[notebook].done() else None

    def close(self) -> None:
        with self._starting:
            self._closed = True
            if self._drawing is not None:
                self._drawing.terminate()
        self._turns.shutdown(cancel_futures=True)

    def _drawn(self, notebook: str) -> bytes:
        command = [sys.executable, "-P", "-m", __name__, notebook]
        with self._starting:
            if self._closed:
                return b""
            drawing = self._drawing = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, start_new_session=True
            )
        page, _ = drawing.communicate()
        return b"" if drawing.returncode else page


def _draw(notebook: str) -> str:
    """Empty if no recorded run belongs to that lesson."""
    from labkit.experiments import catalogue
    from labkit.results.layout import RECORD
    from labkit.results.store import read_run

    of_lesson = [name for name, kind in catalogue.EXPERIMENTS.items() if kind.notebook == notebook]
    records = sorted(file for name in of_lesson for file in (paths.sample_runs() / name).glob(f"*/{RECORD}"))
    if not records:
        return ""
    with interrupts.sigterm(), tempfile.TemporaryDirectory() as folder:
        page = catalogue.report_at(read_run(records[0].parent), Path(folder) / "lesson.html")
        text = page.read_text(encoding="utf-8")
    note = f"This is a recorded run. To do the lesson yourself, run <code>labkit lab</code> and open {notebook}."
    return text.replace("<main>", f"<main><p><b>{note}</b></p>", 1)


if __name__ == "__main__":
    os.nice(10)
    with contextlib.redirect_stdout(sys.stderr):
        drawn = _draw(sys.argv[1])
    with contextlib.suppress(BrokenPipeError), open(1, "wb", closefd=False) as output:
        output.write(drawn.encode())

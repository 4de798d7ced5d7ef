"""Renders the report of each lesson's sample run. Outside Jupyter, the playground's lesson links open these.

A separate process renders each page, so that the playground's own process stays responsive:

    python -m labkit.course.playground.ui.lesson_pages NOTEBOOK
"""

import contextlib
import os
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from labkit._internal import interrupts, paths


class LessonPageCache:
    """A cache of lesson pages, rendered on demand and one at a time."""

    def __init__(self) -> None:
        self._pages: dict[str, Future[bytes]] = {}
        self._executor = ThreadPoolExecutor(1, "labkit-lesson")
        self._start_lock, self._closed = threading.Lock(), False
        self._process: subprocess.Popen[bytes] | None = None

    def render_page(self, notebook: str) -> bytes | None:
        """Return the page's HTML: None while it is rendering, empty on failure. The first call starts rendering."""
        if notebook not in self._pages:
            self._pages[notebook] = self._executor.submit(self._render_in_subprocess, notebook)
        return self._pages[notebook].result() if self._pages[notebook].done() else None

    def close(self) -> None:
        with self._start_lock:
            self._closed = True
            if self._process is not None:
                self._process.terminate()
        self._executor.shutdown(cancel_futures=True)

    def _render_in_subprocess(self, notebook: str) -> bytes:
        command = [sys.executable, "-P", "-m", __name__, notebook]
        with self._start_lock:
            if self._closed:
                return b""
            process = self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, start_new_session=True
            )
        page, _ = process.communicate()
        return b"" if process.returncode else page


def _render_report(notebook: str) -> str:
    """Render the report of the lesson's sample run. Return an empty string if the lesson has none."""
    from labkit.analysis.report import run_report
    from labkit.experiments import catalogue
    from labkit.results.layout import RECORD
    from labkit.results.store import read_run

    experiments = [name for name, experiment in catalogue.EXPERIMENTS.items() if experiment.notebook == notebook]
    records = sorted(file for name in experiments for file in (paths.sample_runs_folder() / name).glob(f"*/{RECORD}"))
    if not records:
        return ""
    with interrupts.raise_on_sigterm(), tempfile.TemporaryDirectory() as folder:
        page = run_report.render_report_to(read_run(records[0].parent), Path(folder) / "lesson.html")
        text = page.read_text(encoding="utf-8")
    note = f"This is a recorded run. To do the lesson yourself, run <code>labkit lab</code> and open {notebook}."
    return text.replace("<main>", f"<main><p><b>{note}</b></p>", 1)


if __name__ == "__main__":
    os.nice(10)
    with contextlib.redirect_stdout(sys.stderr):
        rendered = _render_report(sys.argv[1])
    with contextlib.suppress(BrokenPipeError), open(1, "wb", closefd=False) as output:
        output.write(rendered.encode())

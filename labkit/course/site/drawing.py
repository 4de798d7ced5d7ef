"""Recorded runs as executed notebooks: drawn once, and again only when the run, its notebook or labkit changed."""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import as_completed
from functools import cache
from pathlib import Path

from labkit._internal import paths, progress
from labkit.clusters import folders
from labkit.clusters.system.workers import Workers
from labkit.course.site.collect import reason_of
from labkit.results.layout import RECORD
from labkit.results.store import Run, read_run

_FOLDERS = ("_internal", "analysis", "course", "experiments", "results")
_DRAWS = ("*.py", *(f"{folder}/**/*.{suffix}" for folder in _FOLDERS for suffix in ("py", "md")))
"""The code that decides what a page shows."""


Drawing = tuple[Path, tuple[tuple[str, Path], ...]]
"""A lesson or a report template, and for each run that it shows the parameter's name and the run's directory."""


def of(notebook: Path, runs: Mapping[str, Run]) -> Drawing:
    """The drawing of a notebook with these runs, by the parameters that name them."""
    return notebook, tuple((name, run.path) for name, run in runs.items())


def draw(wanted: Iterable[Drawing]) -> dict[Drawing, Path | str]:
    """The executed notebook of each; in its place the reason where it could not be drawn.

    They lie in `data/site`, by digest. Those that are missing are executed side by side, one for each core.
    """
    found: dict[Drawing, Path | str] = {each: _place(*each) for each in wanted}
    missing = {each: place for each, place in found.items() if isinstance(place, Path) and not place.exists()}
    if missing:
        workers = min(len(missing), os.cpu_count() or 1)
        folders.private(paths.data() / "site")
        with (
            _safe_path(),
            Workers(workers) as pool,
            progress.Progress("drawing runs", len(missing), "runs") as bar,
        ):
            waiting = {pool.submit(_execute, *each, place): each for each, place in missing.items()}
            try:
                for done, future in enumerate(as_completed(waiting), start=1):
                    if reason := future.result():
                        found[waiting[future]] = reason
                    bar.update(done)
            except BaseException:
                pool.shutdown(wait=False, cancel_futures=True)  # or those that wait would be drawn after a Ctrl-C
                raise
    return found


@contextlib.contextmanager
def _safe_path() -> Iterator[None]:
    """Else the workers import modules from the current folder, which may be what somebody handed in."""
    before = os.environ.get("PYTHONSAFEPATH", "")
    os.environ["PYTHONSAFEPATH"] = "1"
    try:
        yield
    finally:
        os.environ["PYTHONSAFEPATH"] = before  # empty is not set


def _execute(notebook: Path, runs: tuple[tuple[str, Path], ...], place: Path) -> str:
    """In a process of the pool. Returns what went wrong."""
    from labkit.analysis.report import template
    from labkit.course.runtime import headless
    from labkit.experiments import catalogue

    unfinished = place.with_suffix(f".{os.getpid()}.tmp")
    try:
        if notebook.suffix == ".ipynb":
            headless.execute(notebook, {name: str(run) for name, run in runs}, unfinished)
        else:
            run = read_run(dict(runs)["run_id"])
            template.execute(catalogue.report_notebook(run), {"run_id": run}, unfinished)
    except Exception as error:
        unfinished.unlink(missing_ok=True)
        return reason_of(error)
    unfinished.replace(place)
    return ""


def _place(notebook: Path, runs: tuple[tuple[str, Path], ...]) -> Path:
    """Where the executed notebook lies, or will: its name changes with everything that it is made from."""
    digest = hashlib.sha256(_code())
    digest.update(notebook.read_bytes())
    for name, run in runs:
        digest.update((run / RECORD).read_bytes())  # it holds the digests of all tables
        digest.update(os.fsencode(f"{name}={run}"))
    return paths.data() / "site" / f"{digest.hexdigest()[:32]}.ipynb"


@cache
def _code() -> bytes:
    digest = hashlib.sha256()
    for file in sorted(file for files in _DRAWS for file in paths.PACKAGE.glob(files)):
        digest.update(file.read_bytes())
    return digest.digest()

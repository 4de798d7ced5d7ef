"""Executes lessons and report templates for the site, cached until the run, the notebook or labkit changes."""

import contextlib
import hashlib
import os
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import as_completed
from functools import cache
from pathlib import Path

from labkit._internal import paths, progress
from labkit.clusters.system import private_folders
from labkit.clusters.system.worker_pool import WorkerPool
from labkit.course.site.run_collection import describe_run_error
from labkit.results.layout import RECORD
from labkit.results.store import Run, read_run

_FOLDERS = ("_internal", "analysis", "course", "experiments", "results")
_SOURCE_PATTERNS = ("*.py", *(f"{folder}/**/*.{suffix}" for folder in _FOLDERS for suffix in ("py", "md")))
"""The source files that affect a page's content. Their digest is part of the cache key."""


NotebookJob = tuple[Path, tuple[tuple[str, Path], ...]]
"""The path of a lesson or report template to execute, and the runs to pass to it as (parameter, run folder) pairs."""


def make_notebook_job(notebook: Path, runs: Mapping[str, Run]) -> NotebookJob:
    """Return the job that executes `notebook` with these runs, which are keyed by parameter name."""
    return notebook, tuple((name, run.path) for name, run in runs.items())


def execute_notebooks(jobs: Iterable[NotebookJob]) -> dict[NotebookJob, Path | str]:
    """Execute the jobs, and map each to the path of its executed notebook, or to the error message if it failed.

    Executed notebooks are cached in `data/site`. Jobs that are not in the cache run in parallel, one per core.
    """
    results: dict[NotebookJob, Path | str] = {job: _compute_cache_path(*job) for job in jobs}
    missing = {job: path for job, path in results.items() if isinstance(path, Path) and not path.exists()}
    if missing:
        workers = min(len(missing), os.cpu_count() or 1)
        private_folders.create_private_folder(paths.data_folder() / "site")
        with (
            _set_python_safe_path(),
            WorkerPool(workers) as pool,
            progress.Progress("rendering runs", len(missing), "runs") as bar,
        ):
            futures = {pool.submit(_execute_job, *job, cache_path): job for job, cache_path in missing.items()}
            try:
                for done, future in enumerate(as_completed(futures), start=1):
                    if reason := future.result():
                        results[futures[future]] = reason
                    bar.update(done)
            except BaseException:
                pool.shutdown(wait=False, cancel_futures=True)  # otherwise queued jobs would still run after Ctrl-C
                raise
    return results


@contextlib.contextmanager
def _set_python_safe_path() -> Iterator[None]:
    """Set PYTHONSAFEPATH, so that workers import nothing from the current folder, which may be a student's work."""
    before = os.environ.get("PYTHONSAFEPATH", "")
    os.environ["PYTHONSAFEPATH"] = "1"
    try:
        yield
    finally:
        os.environ["PYTHONSAFEPATH"] = before  # an empty value counts as unset


def _execute_job(notebook: Path, runs: tuple[tuple[str, Path], ...], cache_path: Path) -> str:
    """Execute one job in a worker process. Return the error message, or an empty string on success."""
    from labkit.analysis.report import run_report, template
    from labkit.course.runtime import headless

    unfinished = cache_path.with_suffix(f".{os.getpid()}.tmp")
    try:
        if notebook.suffix == ".ipynb":
            headless.execute_lesson(notebook, {name: str(run) for name, run in runs}, unfinished)
        else:
            run = read_run(dict(runs)["run_id"])
            template.execute_notebook(run_report.build_report_notebook(run), {"run_id": run}, unfinished)
    except Exception as error:
        unfinished.unlink(missing_ok=True)
        return describe_run_error(error)
    unfinished.replace(cache_path)
    return ""


def _compute_cache_path(notebook: Path, runs: tuple[tuple[str, Path], ...]) -> Path:
    """Return the cache path of an executed notebook. The file name is a digest of all its inputs."""
    digest = hashlib.sha256(_source_digest())
    digest.update(notebook.read_bytes())
    for name, run in runs:
        digest.update((run / RECORD).read_bytes())  # run.json has a digest of each of the run's tables
        digest.update(os.fsencode(f"{name}={run}"))
    return paths.data_folder() / "site" / f"{digest.hexdigest()[:32]}.ipynb"


@cache
def _source_digest() -> bytes:
    digest = hashlib.sha256()
    for file in sorted(file for files in _SOURCE_PATTERNS for file in paths.PACKAGE.glob(files)):
        digest.update(file.read_bytes())
    return digest.digest()

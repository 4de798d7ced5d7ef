"""The runs that this process has finished or audited, and their record in a notebook for `labkit.collect`.

A cell's runs are recorded in one invisible output when the cell ends. Summarizing a run earlier would take CPU from a
load that is still running, and `clear_output` in a loop would remove the record.
"""

import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from weakref import WeakValueDictionary

from labkit._internal.notebook_context import get_kernel_shell
from labkit._internal.notice_records import RUNS_MIME
from labkit.errors import LabkitError
from labkit.results.store import Run, read_run

LABELS_WITHOUT_VERDICT: set[str] = set()
"""The labels of a lab's optional loads, to which its parameter `fail_if` does not apply."""
LABELS_WITHOUT_RECORD: set[str] = set()
"""The labels of the loads that get no rows in `labkit.collect`, such as lab 2's control."""
_FINISHED: list[Path] = []
_UNRECORDED: list[Path] = []
_OPEN_RUNS = WeakValueDictionary[Path, Run]()  # a Run caches its frames, so it is reused, but not kept alive


def add_finished_run(run: Run) -> None:
    """Remember a run that has ended, whether or not it succeeded."""
    _FINISHED.append(run.path)
    record_after_cell(run)


def list_finished_runs() -> list[Path]:
    """Return the directories of the runs that this process has finished, oldest first."""
    return list(_FINISHED)


def record_after_cell(run: Run) -> None:
    """Record the run's results in the notebook when the current cell ends. Do nothing outside a Jupyter kernel."""
    if (shell := get_kernel_shell()) is None or run.label in LABELS_WITHOUT_RECORD:
        return
    _OPEN_RUNS[run.path] = run
    _UNRECORDED.append(run.path)
    if _record_runs not in shell.events.callbacks["post_run_cell"]:
        shell.events.register("post_run_cell", _record_runs)


def open_runs(paths: Iterable[Path]) -> Iterator[Run]:
    """Yield the runs in these directories, except those that have been deleted."""
    for path in paths:
        if path.exists():
            yield _OPEN_RUNS.get(path) or read_run(path)


def _record_runs(_result: object) -> None:
    from IPython.core.displaypub import CapturingDisplayPublisher

    shell = sys.modules["IPython"].get_ipython()
    if isinstance(shell.display_pub, CapturingDisplayPublisher):  # `%%capture` runs a cell within the cell
        return
    paths, records = [_UNRECORDED.pop(0) for _ in range(len(_UNRECORDED))], []
    for path in dict.fromkeys(paths):
        try:
            records += [run._build_notebook_record() for run in open_runs([path])]
        except LabkitError as error:
            records.append({"run": f"{path.parent.name}/{path.name}", "valid": False, "problems": [error.reason]})
    if records:
        # nbconvert warns about an output that has no type that it knows.
        shell.display_pub.publish({RUNS_MIME: {"runs": records}, "text/plain": ""})

"""Notebooks are executed in this process: a kernel is slow to start, and other users could read its ports."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from labkit._internal import paths
from labkit._internal.remedies import advice
from labkit.analysis.report import engine, executed
from labkit.analysis.report.cells import Cells, runs_in
from labkit.analysis.report.executed import Executed
from labkit.errors import LabkitError, RunError
from labkit.results.store import Run, RunStore, read_run

_RECORDED = ("run_id", "runs_a", "runs_b")  # parameters with which a notebook drives nothing
_NEED_SERVERS = {"hands-on", "exercises"}
"""Tags of cells that no page shows, and that import what the slim distribution and Windows lack."""


def execute(notebook: Path, parameters: Mapping[str, Any], output: Path | None = None) -> Executed:
    """Run a notebook with parameters. A Run, or a list of them, may stand for its name.

    The executed copy becomes `output`, else the notebook of the run that it displayed. Raises the LabkitError that a
    cell raised, and RunError for anything else that stopped it. After Ctrl-C it raises KeyboardInterrupt (Terminated
    after SIGTERM), once the notebook has cleaned up.
    """
    drives = not any(parameters.get(name) for name in _RECORDED)
    known = set(RunStore(paths.runs()).paths()) if drives else None
    cells = Cells([run for value in parameters.values() for run in runs_in(value)], echo=drives)
    try:
        cells.document = executed.read(notebook)
        inject(cells.document["cells"], parameters)
        if drives:
            engine.drive(notebook, parameters, cells)
        else:
            _draw(cells)
        cells.go_further()
    except Exception as error:
        if cells.failed is None:
            raise
        kept = None
        with contextlib.suppress(OSError, RunError):  # as on a full disk: the cell's error says more
            kept = executed.keep(cells.document, executed.displayed(cells.document) or _begun(known), output)
        helps = [advice(f"see the executed notebook, {kept}")] if kept else []
        if isinstance(error, LabkitError):
            error.remedies = (*error.remedies, *helps)
            raise
        reason = f"{notebook.name}, cell {cells.number}: {type(error).__name__}: {error}"
        raise RunError("\n".join([reason, *([] if kept else cells.failed["traceback"])]), remedy=helps) from error
    run = executed.displayed(cells.document)
    if kept := executed.keep(cells.document, run, output):
        return Executed(cells.document, kept, run and cells.same_as(run))
    raise RunError(f"{notebook} displayed no run, so there is no place for its executed copy")


def _draw(cells: Cells) -> None:
    for cell in cells.document["cells"]:
        if _NEED_SERVERS.isdisjoint(executed.tags(cell)):
            cells.execute(cell)


def inject(cells: list[dict[str, Any]], parameters: Mapping[str, Any]) -> None:
    """Add a cell that sets the parameters, where and as papermill does."""
    plain = {name: ",".join(str(run.path) for run in runs_in(value)) or value for name, value in parameters.items()}
    source = "".join(["# Parameters\n", *(f"{name} = {value!r}\n" for name, value in plain.items())])
    place = next((i + 1 for i, cell in enumerate(cells) if "parameters" in executed.tags(cell)), 0)
    cell = {"cell_type": "code", "metadata": {"tags": ["injected-parameters"]}, "source": source}
    named = {"id": "injected-parameters"} if any("id" in each for each in cells) else {}
    cells.insert(place, cell | named | {"outputs": [], "execution_count": None})


def _begun(known: set[Path] | None) -> Run | None:
    """The run that was begun since and is no longer driven; None if there are several, as it is not known whose."""
    fresh = [] if known is None else [read_run(path) for path in RunStore(paths.runs()).paths() if path not in known]
    ended = [run for run in fresh if run.state in ("failed", "cut off")]
    return ended[0] if len(ended) == 1 else None

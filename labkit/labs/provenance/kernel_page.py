"""The page of a running lab, as its kernel knows it: the newest execution of each cell."""

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any

from labkit._internal.notebook_context import get_kernel_shell
from labkit._internal.notice_records import PROVENANCE_MIME
from labkit._internal.notices import print_notice
from labkit.errors import LabkitError
from labkit.kit.measuring import notebook_runs
from labkit.labs.provenance import opened_runs
from labkit.labs.provenance.lab_cells import LabCells
from labkit.labs.provenance.page_check import PageCell, describe_outdated_page
from labkit.labs.provenance.tracing import Execution, Tracer
from labkit.labs.provenance.variables import parse_statements
from labkit.results.store import Run, read_run

_PAGES: list[_KernelPage] = []
"""The page of the lab that this kernel started last; empty outside a Jupyter kernel."""


def record_cells(lab: int, namespace: Mapping[str, Any]) -> None:
    """Add a record to the outputs of this cell and of later ones. Do nothing outside a Jupyter kernel."""
    if (shell := get_kernel_shell()) is None:
        return
    if _PAGES and _PAGES[0].tracer.lab == lab:
        _PAGES[0].tracer.restart()
    else:
        _PAGES[:] = [_KernelPage(shell, Tracer(lab, namespace))]
    shell.events.register("post_run_cell", _finish_cell)


def mark_conditions_shown() -> None:
    """Record that the current cell states the parameters with which the lab started."""
    for page in _PAGES:
        page.shows_conditions = True


def warn_if_outdated(*, repeat: bool = True) -> None:
    """Print the cells to rerun, if any. A hand-in omits this notice, and checks the saved page itself."""
    for page in _PAGES:
        problem = page.describe_outdated_cells()
        if problem and (repeat or problem != page.last_problem):
            print_notice(f"This page is out of date. {problem}", stderr=True)
        page.last_problem = problem


def list_added_runs() -> list[Run]:
    """Return the runs that the student's own cells have measured since the lab's start, each at its last execution."""
    return [run for page in _PAGES for run in page.open_added_runs()]


def _finish_cell(_result: object) -> None:
    for page in _PAGES:
        page.finish_cell()


class _KernelPage:
    def __init__(self, shell: Any, tracer: Tracer) -> None:
        self._shell, self.tracer, self._lab_cells = shell, tracer, LabCells(tracer.lab)
        self.shows_conditions, self.last_problem = False, ""
        self._cells: dict[str, PageCell] = {}
        self._first_code: dict[str, str] = {}
        self._earlier_runs = len(notebook_runs.list_finished_runs())
        self._has_lab_ids = self._lab_cells.has_id(self._get_request("metadata").get("cellId", ""))

    def describe_outdated_cells(self) -> str:
        self._update_current_cell()
        return describe_outdated_page(sorted(self._cells.values(), key=lambda cell: not cell.record.is_parameter_cell))

    def open_added_runs(self) -> list[Run]:
        added = [cell.record for cell in self._cells.values() if not cell.is_lab_cell]
        ids = {run.id for record in added if record.lab_started == self.tracer.started for run in record.measured}
        paths = [path for path in notebook_runs.list_finished_runs() if f"{path.parent.name}/{path.name}" in ids]
        return list(notebook_runs.open_runs(paths))

    def finish_cell(self) -> None:
        from IPython.core.displaypub import CapturingDisplayPublisher

        if isinstance(self._shell.display_pub, CapturingDisplayPublisher):  # `%%capture` runs a cell within the cell
            return
        cell = self._update_current_cell()
        record = cell.record
        if cell.is_lab_cell:
            self._mark_measured_runs()
        self.shows_conditions, self._earlier_runs = False, len(notebook_runs.list_finished_runs())
        opened_runs.OPENED_IN_CELL.clear()
        if record.runs or record.conditions:
            # nbconvert warns about an output that has no type that it knows.
            data = {PROVENANCE_MIME: record.model_dump(mode="json", exclude_defaults=True), "text/plain": ""}
            self._shell.display_pub.publish(data)

    def _mark_measured_runs(self) -> None:
        """Store the lab's number in the current cell's runs, so that a hand-in notices if the lab has run again."""
        with contextlib.suppress(LabkitError, OSError):  # a failure costs only that warning
            for run in self._open_measured_runs():
                # The cell's own Run may lack fields that were stored since, and would overwrite them.
                read_run(run.path).update(measured_by_lab=self.tracer.lab)

    def _open_measured_runs(self) -> Iterator[Run]:
        return notebook_runs.open_runs(notebook_runs.list_finished_runs()[self._earlier_runs :])

    def _get_request(self, part: str) -> Any:
        return self._shell.kernel.get_parent().get(part, {})

    def _update_current_cell(self) -> PageCell:
        code, metadata = self._get_request("content").get("code", ""), self._get_request("metadata")
        for deleted in metadata.get("deletedCells", ()):
            self._cells.pop(deleted, None)
        cell_id, python = metadata.get("cellId", ""), self._shell.transform_cell(code)
        if self.tracer.is_parameter_cell(python):
            key, is_lab_cell, record = "parameters", True, self.tracer.trace_parameter_cell(python)
        else:
            key, is_lab_cell = self._identify_cell(cell_id, code)
            record = self.tracer.trace(self._build_execution(python, is_lab_cell=is_lab_cell))
        # A student's cell may be below the finding, and so be out of date for a moment during Run All.
        self._cells[key] = PageCell(self._name_cell(), record, is_lab_cell, is_checked=is_lab_cell)
        return self._cells[key]

    def _identify_cell(self, cell_id: str, code: str) -> tuple[str, bool]:
        """Return a key that the cell keeps when it is rerun, and whether the cell is certainly one of the lab's."""
        if self._has_lab_ids:
            return cell_id, self._lab_cells.has_id(cell_id)
        if (similar := self._lab_cells.find_similar_cell(code, self._shell.history_manager.input_hist_raw)) is None:
            return code, False
        if self._first_code.setdefault(similar, code) == code or code.strip() == similar:
            return similar, True
        # This is an edit or a copy of the lab's cell, so it is unknown whether that cell's outputs remain.
        self._cells.pop(similar, None)
        return code, False

    def _build_execution(self, python: str, *, is_lab_cell: bool) -> Execution:
        execution = Execution(parse_statements(python), is_lab_cell, shows_conditions=self.shows_conditions)
        with contextlib.suppress(LabkitError):  # the cell that reads a damaged run reports it
            execution.measured += self._open_measured_runs()
            execution.opened += notebook_runs.open_runs(opened_runs.OPENED_IN_CELL)
        return execution

    def _name_cell(self) -> str:
        """Return the label that Jupyter shows beside the current cell, such as "[12]"."""
        return f"[{len(self._shell.history_manager.input_hist_raw) - 1}]"

"""The check that a page shows one run for each step, and one value for each parameter."""

import datetime as dt
from collections.abc import Sequence
from dataclasses import dataclass

from labkit._internal.number_formatting import join_with_and
from labkit.labs.provenance.records import CellRecord, RunReference

_MAX_DATE_ERROR = dt.timedelta(hours=12)  # Students start a finished lab's servers again for loads of their own.


@dataclass(frozen=True)
class PageCell:
    """An executed cell. `name` follows the word "cell" in a message. Only a checked cell can be out of date."""

    name: str
    record: CellRecord
    is_lab_cell: bool
    is_checked: bool


def describe_outdated_page(cells: Sequence[PageCell]) -> str:
    """Say how the cells disagree, and which to rerun; "" if they agree."""
    page = _Page(cells)
    if conflicts := page.describe_conflicting_conditions():
        # The servers' state depends on the parameters too, so rerunning only the named cells is not enough.
        advice = "Run all cells again. If your own code sets such a parameter, first rename or remove it there."
        return " ".join([*conflicts, advice])
    if dated := page.list_cells_with_later_date():
        return f"The date and the machine in {_name_cells(dated)} were read long after the runs. Run all cells again."
    if taken_over := page.list_cells_with_added_runs():
        return (
            f"A load from an added cell has replaced the lab's own in {_name_cells(taken_over)}. "
            "Give its variable another name, and run all cells again."
        )
    if outdated := page.list_cells_with_replaced_runs():
        return (
            "Some results come from an earlier run than the others. If the lab's last cell has deleted the servers, "
            f"run all cells again. Otherwise rerun {_name_cells(outdated)}."
        )
    return ""


class _Page:
    def __init__(self, cells: Sequence[PageCell]) -> None:
        self._checked = [cell for cell in cells if cell.is_checked]
        self._measured_ids = {run.id for cell in cells for run in cell.record.measured}
        self._added_ids = {run.id for cell in cells if not cell.is_lab_cell for run in cell.record.measured}
        lab_cells = [cell for cell in cells if cell.is_lab_cell]
        self._lab_runs = {run for cell in lab_cells for run in cell.record.runs if run.id not in self._added_ids}
        self._cells_by_condition = _group_by_condition([cell for cell in lab_cells if cell.is_checked])

    def describe_conflicting_conditions(self) -> list[str]:
        """Return a sentence for each parameter that has several values."""
        sentences = []
        for name, cells_by_value in self._cells_by_condition.items():
            if len(cells_by_value) > 1:
                clauses = [f"{value or 'empty'} in {_name_cells(cells)}" for value, cells in cells_by_value.items()]
                sentences.append(f"The parameter {name} was {', but '.join(clauses)}.")
        return sentences

    def list_cells_with_later_date(self) -> list[PageCell]:
        """Return the cells that show the date of a later start of the lab than that of its runs."""
        dated = [cell for cell in self._checked if cell.record.shows_date_of_runs]
        if not dated or not self._lab_runs:
            return []
        latest = min(run.started for run in self._lab_runs) + _MAX_DATE_ERROR
        return [cell for cell in dated if cell.record.lab_started > latest]

    def list_cells_with_added_runs(self) -> list[PageCell]:
        """Return the lab's cells that show a student's additional load instead of the lab's run of that step."""
        lab_steps, cells = {run.step for run in self._lab_runs}, []
        for cell in self._checked:
            added_steps = {run.step for run in cell.record.read if run.id in self._added_ids}
            kept_steps = {run.step for run in cell.record.runs if run.id not in self._added_ids}
            if cell.is_lab_cell and (added_steps - kept_steps) & lab_steps:
                cells.append(cell)
        return cells

    def list_cells_with_replaced_runs(self) -> list[PageCell]:
        """Return the cells with a replaced run, and those whose runs will be replaced when the former are rerun."""
        outdated: list[PageCell] = []
        remeasured_ids: set[str] = set()
        for cell in self._checked:
            if any(run.id in remeasured_ids or self._is_replaced(run) for run in cell.record.runs):
                outdated.append(cell)
                remeasured_ids |= {run.id for run in cell.record.measured}
        return outdated

    def _is_replaced(self, run: RunReference) -> bool:
        if run.id in self._added_ids:
            return False
        newer_ids = {each.id for each in self._lab_runs if each.step == run.step and each.started > run.started}
        if run.id in self._measured_ids:  # an edited lab may measure the same load twice
            return bool(newer_ids - self._measured_ids)
        return bool(newer_ids) or self._has_other_conditions(run)

    def _has_other_conditions(self, run: RunReference) -> bool:
        """Return whether the page's parameters differ from a run's, as when they now skip its step."""
        stated = self._cells_by_condition
        return any(name in stated and value not in stated[name] for name, value in run.conditions)


def _group_by_condition(cells: Sequence[PageCell]) -> dict[str, dict[str, list[PageCell]]]:
    """Return the cells by parameter and value."""
    if not cells:
        return {}
    last_start = max(cell.record.lab_started for cell in cells)
    groups: dict[str, dict[str, list[PageCell]]] = {}
    for cell in cells:
        # Between the parameter cell and the lab's start, another cell may override values, as papermill's does.
        if cell.record.is_parameter_cell and cell.record.lab_started < last_start:
            continue
        for name, value in sorted(cell.record.conditions):
            groups.setdefault(name, {}).setdefault(value, []).append(cell)
    return groups


def _name_cells(cells: Sequence[PageCell]) -> str:
    return f"{'cell' if len(cells) == 1 else 'cells'} {join_with_and(cell.name for cell in cells)}"

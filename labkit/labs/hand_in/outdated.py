"""Detection of a saved lab whose cells come from different runs or parameters."""

import contextlib
from typing import Any

from pydantic import ValidationError

from labkit._internal.notice_records import PROVENANCE_MIME, remove_notices
from labkit.labs import lab_notebooks
from labkit.labs.hand_in.worksheet import OMITTED_TAGS, read_tags
from labkit.labs.provenance.lab_cells import LabCells
from labkit.labs.provenance.page_check import PageCell, describe_outdated_page
from labkit.labs.provenance.records import CellRecord


def describe_outdated_cells(cells: list[Any]) -> str:
    """Say how a notebook's cells disagree, and which to rerun, by their numbers from 1; "" if they agree."""
    records = read_records(cells)
    problems = []
    for lab in range(1, len(lab_notebooks.LABS) + 1):  # a student may have joined several labs in one notebook
        if of_lab := {number: record for number, record in records.items() if record.lab == lab}:
            problems.append(describe_outdated_page(_build_page(cells, of_lab, LabCells(lab))))
    if not any(problems):
        return ""
    return " ".join([*filter(None, problems), "Cells are counted from the top, with the Markdown cells."])


def read_records(cells: list[Any]) -> dict[int, CellRecord]:
    """Return the record of each cell that has one, by the cell's number from 1."""
    return {number: record for number, cell in enumerate(cells, 1) if (record := _read_record(cell))}


def _read_record(cell: Any) -> CellRecord | None:
    for output in cell.get("outputs", []):
        with contextlib.suppress(KeyError, ValidationError):
            return CellRecord.model_validate(output["data"][PROVENANCE_MIME])
    return None


def _build_page(cells: list[Any], records: dict[int, CellRecord], lab_cells: LabCells) -> list[PageCell]:
    with_lab_id = {number for number in records if lab_cells.has_id(cells[number - 1].get("id", ""))}
    originals = lab_cells.find_original_code(cell.source for cell in cells)
    of_lab = with_lab_id or {number for number in records if cells[number - 1].source.strip() in originals}
    page = []
    for number, record in records.items():
        cell, is_lab_cell = cells[number - 1], number in of_lab or record.is_parameter_cell
        # A lab's cell counts even without output: a rerun may add warnings, or change what later cells show.
        affects_report = is_lab_cell or bool(remove_notices(cell.outputs))
        is_checked = affects_report and not read_tags(cell) & OMITTED_TAGS
        page.append(PageCell(str(number), record, is_lab_cell, is_checked))
    return page

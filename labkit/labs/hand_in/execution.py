"""Detection of the code cells that failed or have not been run."""

import re
from dataclasses import dataclass
from typing import Any

from labkit.errors import RunInvalid
from labkit.labs.hand_in.worksheet import OMITTED_TAGS, read_tags

# !labkit hand-in lab1.ipynb
HAND_IN_CALL = re.compile(r"(?m)^ *(?:[!%].*|.*(?:subprocess\.|system\().*)?labkit\W{1,4}hand-in\b.*")


@dataclass(frozen=True)
class IncompleteCells:
    """The cells that lack their results, by their numbers from 1. `failed` has the name of each error."""

    failed: dict[int, str]
    not_run: list[int]

    def describe_each(self) -> dict[int, str]:
        failures = {number: f"failed with {error}" for number, error in self.failed.items()}
        return failures | dict.fromkeys(self.not_run, "has not been run")

    def summarize(self) -> str:
        sentences = [f"Cell {number} failed with {error}." for number, error in self.failed.items()]
        if self.not_run:
            sentences.append(f"Cells that have not been run: {', '.join(map(str, self.not_run))}.")
        return " ".join(sentences)


def find_incomplete_cells(cells: list[Any]) -> IncompleteCells:
    code = {number: cell for number, cell in enumerate(cells, 1) if cell.cell_type == "code"}
    failed = {number: error for number, cell in code.items() if (error := _name_unexpected_error(cell))}
    return IncompleteCells(failed, [number for number in _list_cells_not_run(code) if number not in failed])


def _list_cells_not_run(code: dict[int, Any]) -> list[int]:
    """Return the numbers of the cells that should have been run, and have not.

    A tool such as nbstripout can remove the execution counts and keep the outputs. A cell that prints nothing then
    looks as if it had not been run, so only a lab's missing finding shows that the notebook is unfinished.
    A cell with outputs has run, even if an editor has dropped its count.
    """
    uncounted = {number: cell for number, cell in code.items() if cell.get("execution_count") is None}
    are_counts_stripped = len(uncounted) == len(code) and any(cell.outputs for cell in code.values())
    if are_counts_stripped:
        return [number for number, cell in code.items() if "summary" in read_tags(cell) and not cell.outputs]
    return [number for number, cell in uncounted.items() if _is_required(cell) and not cell.outputs]


def find_invalid_run_error(cells: list[Any]) -> str:
    """Return the message of the RunInvalid with which a lab's last cell has failed its job; "" if there is none."""
    outputs = (output for cell in cells if read_tags(cell) & OMITTED_TAGS for output in cell.get("outputs", []))
    return next((str(output.evalue) for output in outputs if output.get("ename") == RunInvalid.__name__), "")


def _name_unexpected_error(cell: Any) -> str:
    """Return the name of a cell's error. A lab that ends with RunInvalid is complete, and its warnings name the run."""
    if "raises-exception" in read_tags(cell) or find_invalid_run_error([cell]):
        return ""
    for output in cell.outputs:
        if "ename" in output:
            return str(output.ename or "an error")
    return ""


def _is_required(cell: Any) -> bool:
    """Return whether a hand-in needs the cell to have been run."""
    is_optional = {*OMITTED_TAGS, "skip-execution"} & read_tags(cell)
    return bool(cell.source.strip()) and not is_optional and not HAND_IN_CALL.search(cell.source)

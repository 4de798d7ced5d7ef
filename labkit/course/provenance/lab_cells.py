"""The distinction between a lab's cells and those that a student has added."""

from __future__ import annotations

import difflib
import json
import re
from pathlib import Path

from labkit.course import outline

_NUMBERED_ID = re.compile(r"cell-\d+")  # cell-07; saved copies have numbers that the current lab lacks
_REPLACED_CELLS = Path(__file__).with_name("replaced_cells.json")
"""The code cells that saved copies still have, but that the current labs have rewritten, by the lab's number."""


class LabCells:
    """Recognises a lab's code cells by their ids, or by their code if a front end sends no ids or replaces them."""

    def __init__(self, lab: int) -> None:
        notebook = json.loads(outline.list_lab_notebooks()[lab - 1].read_text(encoding="utf-8"))
        code_cells = [cell for cell in notebook["cells"] if cell["cell_type"] == "code"]
        code_cells += json.loads(_REPLACED_CELLS.read_text(encoding="utf-8")).get(str(lab), [])
        self._ids_by_code: dict[str, str] = {"".join(cell["source"]): cell["id"] for cell in code_cells}

    def has_id(self, cell_id: str) -> bool:
        return cell_id in self._ids_by_code.values() or bool(_NUMBERED_ID.fullmatch(cell_id))

    def has_code(self, code: str) -> bool:
        return code.strip() in self._ids_by_code

    def find_similar_cell(self, code: str) -> str | None:
        """Return the id of the lab's cell that `code` equals or resembles most; None if it resembles none."""
        matches = [code.strip()] if self.has_code(code) else difflib.get_close_matches(code, self._ids_by_code, n=1)
        return self._ids_by_code[matches[0]] if matches else None

"""The distinction between a lab's cells and those that a student has added."""

import difflib
import json
import re
from collections.abc import Iterable
from pathlib import Path

from labkit.labs import lab_notebooks

_NUMBERED_ID = re.compile(r"cell-\d+")  # cell-07; `hand-in` reads executed notebooks with such ids
RELEASED_CELLS_FILE = Path(__file__).with_name("released_cells.json")
"""The code cells of the last release's labs. `make generated` writes this file."""


class LabCells:
    """Recognises a lab's code cells by their ids, or by their code if a front end sends no ids or replaces them."""

    def __init__(self, lab: int) -> None:
        notebook = json.loads(lab_notebooks.list_lab_notebooks()[lab - 1].read_text(encoding="utf-8"))
        code_cells = [cell for cell in notebook["cells"] if cell["cell_type"] == "code"]
        self._ids = {cell["id"] for cell in code_cells}
        self._current_code = {"".join(cell["source"]).strip() for cell in code_cells}
        self._released_code: set[str] = set()
        for cell in json.loads(RELEASED_CELLS_FILE.read_text(encoding="utf-8")):
            if cell["lab"] == lab:
                self._ids.add(cell["id"])
                self._released_code.add(cell["code"])

    def has_id(self, cell_id: str) -> bool:
        return cell_id in self._ids or bool(_NUMBERED_ID.fullmatch(cell_id))

    def find_original_code(self, page: Iterable[str]) -> set[str]:
        """Return the code of the current lab's cells, and of the last release's if `page` is a copy of that lab.

        Otherwise the released cells are left out, because a student's own cell may resemble one of them.
        """
        on_page = {code.strip() for code in page}
        if len(self._released_code & on_page) > len(self._current_code & on_page):
            return self._current_code | self._released_code
        return self._current_code

    def find_similar_cell(self, code: str, page: Iterable[str]) -> str | None:
        """Return the code of the lab's cell that `code` equals or resembles most; None if it resembles none."""
        originals = self.find_original_code([*page, code])
        if code.strip() in originals:
            return code.strip()
        return next(iter(difflib.get_close_matches(code, originals, n=1)), None)

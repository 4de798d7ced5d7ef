"""Removal of the warnings that a notebook shows twice: below a table, and in a lab's list of warnings."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from bs4 import BeautifulSoup

from labkit.course.hand_in import worksheet

_KEY = "data-warning"


def remove_repeated_warnings(cells: Sequence[Any]) -> None:
    """Keep each warning in the list of warnings, or else below the first table that has it. Changes `cells`.

    Likewise, keep a condition such as a memory limit only in its row of "What ran".
    """
    kept_cells = [cell for cell in cells if not worksheet.read_tags(cell) & worksheet.OMITTED_TAGS]
    bundles = [output.get("data", {}) for cell in kept_cells for output in cell.get("outputs", [])]
    with_warnings = [data for data in bundles if _KEY in data.get("text/html", "")]
    pages = [BeautifulSoup(data["text/html"], "html.parser") for data in with_warnings]
    shown = {item[_KEY] for page in pages for item in page.select(f"li[{_KEY}], tr[{_KEY}]")}
    for data, page in zip(with_warnings, pages, strict=True):
        for note in page.select(f"p[{_KEY}]"):
            if note[_KEY] in shown:
                note.decompose()
            else:
                shown.add(note[_KEY])
        data["text/html"] = str(page)

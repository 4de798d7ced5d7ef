"""Removal of the warnings and the notes on the method that a notebook repeats below its tables."""

from collections.abc import Sequence
from typing import Any

from bs4 import BeautifulSoup

from labkit.labs.hand_in import worksheet

_KEY, _RUNS, _TOPIC, _ADDED = "data-warning", "data-runs", "data-method", "data-added"


def remove_repeated_warnings(cells: Sequence[Any]) -> None:
    """Remove the notes below tables that tell a hand-in's reader nothing new. Changes `cells`."""
    bundles = [data for data in _list_shown_bundles(cells) if _has_notes(data.get("text/html", ""))]
    pages = [BeautifulSoup(data["text/html"], "html.parser") for data in bundles]
    _remove_covered_warnings(pages)
    _remove_repeated_methods(pages)
    for data, page in zip(bundles, pages, strict=True):
        data["text/html"] = str(page)
        if not page.contents:
            data.clear()


def _has_notes(html: str) -> bool:
    return _KEY in html or _TOPIC in html


def _list_shown_bundles(cells: Sequence[Any]) -> list[Any]:
    """List the outputs' MIME bundles in the order of the hand-in, which begins with the summary."""
    kept_cells = [cell for cell in cells if not worksheet.read_tags(cell) & worksheet.OMITTED_TAGS]
    kept_cells.sort(key=lambda cell: "summary" not in worksheet.read_tags(cell))
    return [output.get("data", {}) for cell in kept_cells for output in cell.get("outputs", [])]


def _remove_covered_warnings(pages: Sequence[Any]) -> None:
    """Remove a warning if the list of warnings or an earlier table has it for each of its runs.

    A row of "What ran", such as a memory limit, covers all runs. A student's own load keeps a warning at its table,
    which has the student's name for it, and not in the list.
    """
    conditions = {row[_KEY] for page in pages for row in page.select(f"tr[{_KEY}]")}
    listed = [item for page in pages for item in page.select(f"li[{_KEY}]:not([{_ADDED}])")]
    shown = {each for item in listed for each in _read_warned_runs(item)}
    for note in [note for page in pages for note in page.select(f"p[{_KEY}]")]:
        warned_runs = _read_warned_runs(note)
        if note[_KEY] in conditions or warned_runs <= shown:
            note.decompose()
        shown |= warned_runs
    for page in pages:
        _unlist_warnings_of_added_loads(page, shown)


def _unlist_warnings_of_added_loads(page: Any, shown: set[tuple[str, str]]) -> None:
    """Remove the warnings of a student's own loads from the list, if they are `shown` elsewhere."""
    repeated = [item for item in page.select(f"li[{_ADDED}]") if _read_warned_runs(item) <= shown]
    for item in repeated:
        item.decompose()
    if repeated and not page.li:
        page.clear()  # the heading of the empty list


def _read_warned_runs(element: Any) -> set[tuple[str, str]]:
    """Return a warning's key with each of its runs.

    labkit 0.12 and earlier recorded no runs. There, only a note with the same text, names included, is a repetition.
    """
    runs = element.get(_RUNS, "").split() or [element.get_text()]
    return {(element[_KEY], run) for run in runs}


def _remove_repeated_methods(pages: Sequence[Any]) -> None:
    """Remove a note on the method if the last table with notes on that topic had it too.

    After a table with another method, the note appears again, because a reader goes by the nearest one.
    """
    current: dict[str, set[str]] = {}
    for table in [table for page in pages for table in page.select("div.side-by-side")]:
        of_table: dict[str, set[str]] = {}
        for note in table.select(f"span[{_TOPIC}]"):
            topic, text = note[_TOPIC], note.get_text()
            of_table.setdefault(topic, set()).add(text)
            if text in current.get(topic, ()):
                note.decompose()
        current |= of_table

"""Reads the records of a log in JSON: one per line, indented, or in an array of any size."""

from __future__ import annotations

import contextlib
import json
import re
import sqlite3
from collections.abc import Iterable, Iterator
from typing import Any, Final

Record = dict[str, Any]

MAX_LINE_CHARS: Final = 2**24
_BUFFER_CHARS: Final = 2**16
_SEPARATORS: Final = re.compile(r"[\s,\[\]]*")
_NEXT_RECORD: Final = re.compile(r"[\n,][ \t]*(?=\{)")
_LINE_NUMBER: Final = re.compile(r"\[\d+\]: \[(\d{1,18})-1\]")
_DECODER: Final = json.JSONDecoder()


def parse_line(line: str) -> Record | None:
    """Return the record on a line, or None if the line is damaged."""
    try:
        record = json.loads(line)
    except (ValueError, RecursionError):
        return None
    return record if isinstance(record, dict) else None


def parse_document(lines: Iterator[str]) -> Iterator[Record | None]:
    """Yield the records of an array or of a series of indented objects, and None for each damaged record."""
    text, at = "", 0
    while True:
        at = between.end() if (between := _SEPARATORS.match(text, at)) else at
        try:
            record, at = _DECODER.raw_decode(text, at)
        except (ValueError, RecursionError) as error:
            # No JSON token spans lines, so only an error on the last line can be due to the end of the buffer.
            may_continue = text.find("\n", getattr(error, "pos", at)) < 0 and len(text) - at < MAX_LINE_CHARS
            if may_continue and (more := _read_at_least(lines, max(_BUFFER_CHARS, len(text) - at))):
                text, at = text[at:] + more, 0
                continue
            if at == len(text):
                return
            record, at = None, following.end() if (following := _NEXT_RECORD.search(text, at)) else len(text)
        yield record if isinstance(record, dict) else None


def _read_at_least(lines: Iterator[str], characters: int) -> str:
    taken = []
    for line in lines:
        taken.append(line)
        if (characters := characters - len(line)) <= 0:
            break
    return "".join(taken)


def sort_oldest_first(records: Iterable[Record | None]) -> Iterator[Record | None]:
    """Sort Cloud Logging's records in a temporary file: `gcloud logging read` prints the newest first."""
    with contextlib.closing(sqlite3.connect("")) as spool:
        spool.execute("CREATE TABLE records (time, record)")
        first = last = None
        for record in records:
            if record is None:
                yield None
                continue
            seconds, _, fraction = ascii(record.get("timestamp")).strip("'Z").partition(".")
            number = _LINE_NUMBER.search(str(record.get("textPayload")), 0, 100)
            last = f"{seconds}.{fraction:0<9}", int(number[1]) if number else 0
            first = first or last
            spool.execute("INSERT INTO records VALUES (?, ?)", (last[0], json.dumps(record)))
        ties = "DESC" if first and last and first > last else "ASC"
        for (text,) in spool.execute(f"SELECT record FROM records ORDER BY time, rowid {ties}"):
            yield parse_line(text)

"""How WAL is laid out in files (xlog_internal.h)."""

from __future__ import annotations

import re

from labkit._internal.lsn import lsn_text
from labkit.clusters.powers import Repairable

PAGE, HEADER, LONG_HEADER = 8192, 24, 40


def header_bytes(page: int, segment_bytes: int) -> int:
    """The header size of the page that begins at an LSN."""
    return HEADER if page % segment_bytes else LONG_HEADER


def written_to(insert_lsn: int) -> int:
    """Where the last record ends, if the next one will begin at this LSN. After a full page that lies behind the next
    page's header, where no replay comes until more is written.

    A segment's longer header cannot be told from the rest of a record, and need not be: no whole record is so short, so
    that one began on the page before, and replay passes the start of this page only with it.
    """
    into = insert_lsn % PAGE
    return insert_lsn - into if into in (HEADER, LONG_HEADER) else insert_lsn


def is_segment(name: str) -> bool:
    return re.fullmatch("[0-9A-F]{24}", name) is not None


def dump(control: Repairable, segment_bytes: int, timeline: int, limits: tuple[int, int], *options: str) -> str:
    """What pg_waldump says of the WAL from one LSN to another. Raises ClusterError.

    It is told the first and the last segment. Else it takes the size of segments from any file in the folder, and one
    that was made and not written to yet has none. Without an end it would wait 5 s for a segment that is not there yet.
    """
    start, end = limits
    parts = [divmod(lsn // segment_bytes, 2**32 // segment_bytes) for lsn in (start, end - 1)]
    names = [f"{timeline:08X}{high:08X}{low:08X}" for high, low in parts]
    span = [f"--start={lsn_text(start)}", f"--end={lsn_text(end)}"]
    return control.program("pg_waldump", f"--path={control.data}/pg_wal", *options, *span, *names)

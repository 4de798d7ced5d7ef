"""The layout of WAL pages and segment files (xlog_internal.h), and a wrapper for pg_waldump."""

import re

from labkit._internal.lsn import format_lsn
from labkit.clusters.capabilities import SupportsOfflineFileAccess

PAGE_BYTES, SHORT_HEADER_BYTES, LONG_HEADER_BYTES = 8192, 24, 40


def page_header_size(page: int, segment_bytes: int) -> int:
    """Return the header size of the WAL page that begins at LSN `page`."""
    return SHORT_HEADER_BYTES if page % segment_bytes else LONG_HEADER_BYTES


def find_last_record_end(insert_lsn: int) -> int:
    """Return the LSN at which the last record ends, given the LSN at which the next one will be inserted.

    If the last record fills its page, the insert LSN points past the next page's header. Replay does not reach that LSN
    until more WAL is written, so return the start of the page instead.

    An insert LSN 40 bytes into a page is ambiguous: those bytes are either a long page header, or a short one (24
    bytes) plus the last 16 bytes of a record. The start of the page is a safe result in the second case too. No record
    is as short as 16 bytes, so that record began on the previous page, and the replay LSN passes the page boundary only
    once the whole record is replayed.
    """
    offset = insert_lsn % PAGE_BYTES
    return insert_lsn - offset if offset in (SHORT_HEADER_BYTES, LONG_HEADER_BYTES) else insert_lsn


def is_segment_file_name(name: str) -> bool:
    return re.fullmatch("[0-9A-F]{24}", name) is not None


def run_waldump(
    control: SupportsOfflineFileAccess, segment_bytes: int, timeline: int, limits: tuple[int, int], *options: str
) -> str:
    """Return pg_waldump's output for the WAL between two LSNs. Raises ClusterError.

    The first and last segment file are named explicitly. Otherwise pg_waldump would read the segment size from the
    header of an arbitrary file in pg_wal, which may be preallocated and still empty. --end keeps pg_waldump from
    waiting 5 s for a segment that does not exist yet.
    """
    start, end = limits
    parts = [divmod(lsn // segment_bytes, 2**32 // segment_bytes) for lsn in (start, end - 1)]
    names = [f"{timeline:08X}{high:08X}{low:08X}" for high, low in parts]
    span = [f"--start={format_lsn(start)}", f"--end={format_lsn(end)}"]
    return control.run_program("pg_waldump", f"--path={control.data_directory_path}/pg_wal", *options, *span, *names)

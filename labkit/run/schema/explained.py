"""What EXPLAIN (ANALYZE, BUFFERS) showed of one statement on one server, over several turns."""

from __future__ import annotations

from labkit.run.schema.base import Record

CONTROL_ROWS = 20_000
"""Of the control: a statement that counts so many rows and reads no table, so that its time is that of the CPU."""


class Executions(Record):
    """The times are by turn; pages are medians. It holds no value of a parameter or a row."""

    node: str
    plan: tuple[str, ...]  # its nodes from the top down, each indented by its depth
    took_ms: tuple[float, ...]
    control_ms: tuple[float, ...]
    hit: int  # pages found in shared_buffers
    read: int  # pages fetched from outside
    temporary: int  # pages of temporary files
    first_read: int  # `read` of one execution before the turns
    all_visible_rows: int  # rows that its sequential scans met on pages marked all-visible, by pg_class

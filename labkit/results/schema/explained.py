"""What was measured of one server to tell why it is slower than another: a statement's turns, its cache, its CPU."""

from __future__ import annotations

from labkit.results.schema.base import Record

CONTROL_ROWS = 20_000
"""The control statement counts this many rows and reads no table, so its time shows the speed of the CPU."""
FEWEST_TURNS = 6
"""The fewest turns that give a range."""


class Executions(Record):
    """A statement's executions on one server: a time per turn, pages as medians. No value of a parameter or row."""

    node: str
    plan: tuple[str, ...]  # its nodes from the top down, each indented by its depth
    took_ms: tuple[float, ...]
    control_ms: tuple[float, ...]  # for each `CONTROL_ROWS`; it counts them for about as long as the statement takes
    hit: int  # pages found in shared_buffers
    read: int  # pages fetched from outside
    temporary: int  # pages of temporary files
    first_read: int  # `read` of one execution before the turns
    all_visible_rows: int  # rows that its sequential scans met on pages marked all-visible, by pg_class
    cancelled: int = 0  # executions that a conflict with replay ended; they have no time
    round_trip_ms: float | None = None  # the shortest of a statement that does nothing


class UnderLoad(Record):
    """One server under a load, where a single statement may show nothing."""

    node: str
    hit: int  # pages that its database found in shared_buffers during the measured rounds, for any client
    read: int  # and those that it fetched from outside
    crowd_ms: tuple[float, ...] = ()  # by turn: the control's mean time when several sessions run it at once

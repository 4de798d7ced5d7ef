"""Measurements that explain why one server is slower than another: EXPLAIN timings, cache use and CPU speed."""

from __future__ import annotations

from labkit.results.schema.base import Record

CONTROL_ROWS = 20_000
"""The control statement counts this many rows and reads no table, so its time shows the speed of the CPU."""
MIN_TURNS = 6
"""The minimum number of turns for a confidence interval."""


class StatementTimings(Record):
    """A statement's executions on one server: a time per turn, and median page counts. It holds no user data."""

    node: str
    plan: tuple[str, ...]  # the plan nodes from the top down, indented by depth
    took_ms: tuple[float, ...]
    control_ms: tuple[float, ...]  # time per `CONTROL_ROWS` rows; the control runs about as long as the statement
    hit: int  # pages found in shared_buffers
    read: int  # pages read from outside shared_buffers
    temporary: int  # pages of temporary files
    first_read: int  # `read` of one execution before the turns
    all_visible_rows: int  # rows that sequential scans read from all-visible pages, according to pg_class
    cancelled: int = 0  # executions cancelled by a recovery conflict; they have no time
    round_trip_ms: float | None = None  # the shortest round trip of a no-op statement


class ServerLoadStats(Record):
    """A server's cache and CPU statistics under load, for differences that a single statement does not show."""

    node: str
    hit: int  # pages found in shared_buffers during the measured rounds, by any client of the database
    read: int  # pages read from outside shared_buffers
    crowd_ms: tuple[float, ...] = ()  # per turn: the control's mean time when several sessions run it at once

"""Checks whether the row with an acknowledged id is the acknowledged row, or a later one that was given the same id.

A sequence is replicated through the WAL, 32 values ahead. A promoted replica that lacks some commits may lack their
sequence records too, and then issues their ids again: to a write of the load, to one whose response never arrived, or
to another client. A gap in the ids often reveals the loss, but not always. So a row counts as the acknowledged one
only if its xmin precedes the promotion, or if its request was sent after the old primary had gone.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import psycopg

from labkit._internal.number_formatting import format_quantity
from labkit.clusters import sql, subscriptions, timeline_history
from labkit.clusters.node import Node
from labkit.kit.key_lookup import FoundRows, KeyColumn, is_unlogged
from labkit.kit.rows_in_transit import find_live_primary
from labkit.results.key_log import LoggedWrite
from labkit.results.schema.events import KeyedWritesTarget, UserOperation
from labkit.results.store import Run

_SAMPLE_DELAY_NS = 10**9
_UUID = re.compile(r"[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}", re.IGNORECASE)
WRONG_COLUMN_ADVICE = "check the table and the column"
_CONSEQUENCE = (
    "so the audit cannot be trusted: the id of a lost row may have been issued again, which hides the loss; "
    "give the request a `sent_key` in place of its `key`"
)
# Unlike pg_postmaster_start_time(), the start of the checkpointer also changes when a backend crashes.
_STARTED_SQL = """
SELECT coalesce(extract(epoch FROM max(backend_start))::text, '') FROM pg_stat_activity
WHERE backend_type = CASE WHEN pg_is_in_recovery() THEN 'walreceiver' ELSE 'checkpointer' END"""


class RowCheck(NamedTuple):
    """Why the rows that an audit found may not be the acknowledged ones."""

    may_be_reissued: bool  # a failover or a crash may have reissued ids
    warnings: list[str]
    has_older_rows: bool = False  # some rows precede the load, as those of a wrong table do


def are_uuids(keys: Iterable[str]) -> bool:
    """Return whether all keys are UUIDs, which no server issues twice. Other text may come from a sequence."""
    return all(_UUID.fullmatch(key) for key in keys)


def read_start_time(connection: sql.Connection) -> str:
    """Return the start time of a process that ends if the primary crashes; "" if none is visible."""
    return str(sql.fetch_row(connection, _STARTED_SQL)[0])


def check_rows(
    run: Run,
    target: KeyedWritesTarget,
    node: Node,
    connection: sql.Connection,
    column: KeyColumn,
    acknowledged: Sequence[LoggedWrite],
    rows: Mapping[str, FoundRows],
) -> RowCheck:
    """Check that `rows` are the acknowledged rows, and not others with the same keys."""
    if subscriptions.subscribes_to_cluster(node, connection):  # a subscriber has its own transaction IDs
        if primary := find_live_primary(node):
            with primary.own_session() as publisher:
                if target.started.get(primary.name) == read_start_time(publisher):
                    return RowCheck(False, [])
        return RowCheck(
            True, [f"the publisher of {node.name} has stopped or changed since the load began, {_CONSEQUENCE}"]
        )

    def count_xids_since_start(xid: int) -> int:
        return (xid - target.oldest_xid + 2**31) % 2**32 - 2**31  # transaction IDs wrap around

    found = [(write, count_xids_since_start(row.xmin)) for write in acknowledged if (row := rows.get(write.key or ""))]
    is_uninterrupted = target.started.get(node.name) == read_start_time(connection) != ""
    try:
        forks = {} if is_uninterrupted else timeline_history.read_server_history(connection).forks
    except psycopg.errors.InsufficientPrivilege:
        return RowCheck(True, [f"only a superuser can read the timeline history of {node.name}, {_CONSEQUENCE}"])
    forks = {timeline: fork for timeline, fork in forks.items() if timeline > target.timeline}
    other_primaries, old_primary_gone_ns = _read_primary_changes(run, target.primary)
    promoted_after_load = bool(forks) and node.name not in other_primaries and sql.read_role(connection) == "primary"
    if len(other_primaries) > len(forks) - promoted_after_load:
        primaries = " and ".join(sorted(other_primaries - {node.name})) or node.name
        return RowCheck(
            True, [f"{primaries} became a primary on a timeline that {node.name} does not follow, {_CONSEQUENCE}"]
        )
    # Without synchronous_commit, crash recovery loses commits and reissues ids too, and leaves no fork to compare with.
    is_loss_explained = bool(forks) and len(found) < len(acknowledged)
    if target.commits_asynchronously and not is_uninterrupted and not is_loss_explained:
        return RowCheck(True, [f"synchronous_commit was off, and {target.primary} may have restarted, {_CONSEQUENCE}"])
    if found and not forks and not is_uninterrupted and sql.read_role(connection) == "primary":
        if is_unlogged(connection, column):
            return RowCheck(True, [f"the table is UNLOGGED, and {node.name} may have crashed, {_CONSEQUENCE}"])
        if any(other.name == node.name and other.role == "replica" for other in run.record.nodes):
            return RowCheck(True, [f"{node.name} became a primary without a promotion, {_CONSEQUENCE}"])

    last_shared_xid = -math.inf if forks else math.inf
    for timeline, fork in forks.items():
        if fork.parent == target.timeline:
            xids = timeline_history.read_xids_before_fork(connection, timeline, fork)
            last_shared_xid = max(map(count_xids_since_start, xids), default=-math.inf)
    trusted_from_ns = old_primary_gone_ns if len(forks) == 1 else math.inf
    warnings = []
    if unproven := [write.key for write, xid in found if xid > last_shared_xid and write.sent_ns < trusted_from_ns]:
        count = format_quantity(len(set(unproven)), "row")
        cause = f"{count} with an id from before the failover, such as {unproven[0]}, changed after the promotion"
        if last_shared_xid == -math.inf:
            cause = f"{node.name} no longer has the WAL that shows which rows are older than the promotion"
        warnings.append(f"{cause}, {_CONSEQUENCE}")
    if older := [write.key for write, xid in found if xid < 0 and xid <= last_shared_xid]:
        count = format_quantity(len(set(older)), "row")
        warnings.append(f"{count} existed before the load, such as {older[0]}; {WRONG_COLUMN_ADVICE}")
    return RowCheck(bool(forks), warnings, has_older_rows=bool(older))


def were_sent_to_first_primary(run: Run, target: KeyedWritesTarget, writes: Iterable[LoggedWrite]) -> bool:
    """Return whether all `writes` were sent before another node could have served them as a primary."""
    other_primaries, gone_ns = _read_primary_changes(run, target.primary)
    return not other_primaries or all(write.sent_ns < gone_ns < math.inf for write in writes)


def _read_primary_changes(run: Run, first_primary: str) -> tuple[set[str], float]:
    """Return the other nodes that the run sampled as primaries, and when `first_primary` was known to be gone."""
    if not run.has_table("samples"):
        return set(), math.inf
    samples = run.table("samples")
    primaries = samples[(samples["metric"] == "in_recovery") & (samples["value"] == 0)]
    is_first = primaries["node"] == first_primary
    last_seen_ns = max(primaries.loc[is_first, "t_ns"], default=0)
    times_ns = [t_ns for t_ns in primaries.loc[~is_first, "t_ns"] if t_ns > last_seen_ns]
    operations = [
        event
        for event in run.events_of(UserOperation)
        if event.verb in ("kill", "stop", "start") and first_primary in event.targets
    ]
    if times_ns and operations and operations[-1].verb != "start":
        # A sample can be stamped just after the kill. A later one shows a restart that labkit did not make.
        times_ns += [event.t_ns for event in operations[-1:] if event.t_ns > last_seen_ns - _SAMPLE_DELAY_NS]
    gone_ns = min(times_ns, default=math.inf)
    return set(primaries.loc[~is_first, "node"]), gone_ns

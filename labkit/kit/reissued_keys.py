"""Checks whether the row with an acknowledged id is the acknowledged row, or a later one that was given the same id.

A sequence is replicated through the WAL, 32 values ahead. A promoted replica that lacks some commits may lack their
sequence records too, and then issues their ids again: to a write of the load, to one whose response never arrived, or
to another client. A gap in the ids often reveals the loss, but not always. So a row counts as the acknowledged one
only if its xmin precedes the promotion, or if its request was sent after the old primary had gone.
"""

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import psycopg

from labkit._internal.number_formatting import format_quantity
from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.clusters.replication import subscriptions, timeline_history
from labkit.clusters.replication.timeline_history import TimelineFork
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


class _FoundWrite(NamedTuple):
    """An acknowledged write whose key is on the audited node."""

    key: str | None
    sent_ns: int
    relative_xmin: int  # the row's xmin, counted from the start of the load; negative for an older row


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
    if subscriptions.subscribes_to_cluster(node, connection):
        return _check_subscriber(target, node)

    found = _match_writes_to_rows(target, acknowledged, rows)
    may_have_restarted = _may_have_restarted(target, node, connection)
    try:
        forks = _read_forks_since_load(target, connection) if may_have_restarted else {}
    except psycopg.errors.InsufficientPrivilege:
        return _distrust_rows(f"only a superuser can read the timeline history of {node.name}")
    other_primaries, old_primary_gone_ns = _read_primary_changes(run, target.primary)

    if cause := _explain_unfollowed_primary(node, connection, forks, other_primaries):
        return _distrust_rows(cause)
    if may_have_restarted:
        if cause := _explain_asynchronous_commits(target, forks, lacks_rows=len(found) < len(acknowledged)):
            return _distrust_rows(cause)
        if found and not forks and (cause := _explain_reissue_without_fork(run, node, connection, column)):
            return _distrust_rows(cause)

    last_shared_xid = _read_last_shared_xid(target, connection, forks)
    # After a second failover, the ids that the first new primary issued may have been issued again too.
    trusted_from_ns = old_primary_gone_ns if len(forks) == 1 else math.inf
    newer_warnings = _warn_of_rows_after_promotion(node, found, last_shared_xid, trusted_from_ns)
    older_warnings = _warn_of_rows_before_load(found, last_shared_xid)
    return RowCheck(
        may_be_reissued=bool(forks), warnings=newer_warnings + older_warnings, has_older_rows=bool(older_warnings)
    )


def _distrust_rows(cause: str) -> RowCheck:
    """Return the result for a node on which any id may have been issued again, because of `cause`."""
    return RowCheck(may_be_reissued=True, warnings=[f"{cause}, {_CONSEQUENCE}"])


def _check_subscriber(target: KeyedWritesTarget, node: Node) -> RowCheck:
    """Trust a subscriber's rows only if its publisher has run throughout. Its own transaction IDs prove nothing."""
    if primary := find_live_primary(node):
        with primary._own_session() as publisher:
            if target.started.get(primary.name) == read_start_time(publisher):
                return RowCheck(may_be_reissued=False, warnings=[])
    return _distrust_rows(f"the publisher of {node.name} has stopped or changed since the load began")


def _match_writes_to_rows(
    target: KeyedWritesTarget, writes: Iterable[LoggedWrite], rows: Mapping[str, FoundRows]
) -> list[_FoundWrite]:
    """Return the writes whose key is in `rows`, each with the xmin of its row."""
    return [
        _FoundWrite(write.key, write.sent_ns, _make_xid_relative(target, row.xmin))
        for write in writes
        if (row := rows.get(write.key or ""))
    ]


def _make_xid_relative(target: KeyedWritesTarget, xid: int) -> int:
    """Return the signed distance of a transaction ID from the start of the load, allowing for wraparound."""
    return (xid - target.oldest_xid + 2**31) % 2**32 - 2**31


def _may_have_restarted(target: KeyedWritesTarget, node: Node, connection: sql.Connection) -> bool:
    """Return False only if the node's checkpointer, or a replica's WAL receiver, has run since the load began."""
    started = read_start_time(connection)
    return not started or started != target.started.get(node.name)


def _read_forks_since_load(target: KeyedWritesTarget, connection: sql.Connection) -> dict[int, TimelineFork]:
    """Read the server's timeline switches since the load began, by the ID of the new timeline."""
    forks = timeline_history.read_server_history(connection).forks
    return {timeline: fork for timeline, fork in forks.items() if timeline > target.timeline}


def _explain_unfollowed_primary(
    node: Node, connection: sql.Connection, forks: Mapping[int, TimelineFork], other_primaries: set[str]
) -> str:
    """Return a cause if the load saw more new primaries than the node's timeline history shows; otherwise ""."""
    promotions_during_load = len(forks)
    if forks and node.name not in other_primaries and sql.read_role(connection) == "primary":
        promotions_during_load -= 1  # The node itself was promoted after the load.
    if len(other_primaries) <= promotions_during_load:
        return ""
    primaries = " and ".join(sorted(other_primaries - {node.name})) or node.name
    return f"{primaries} became a primary on a timeline that {node.name} does not follow"


def _explain_asynchronous_commits(
    target: KeyedWritesTarget, forks: Mapping[int, TimelineFork], *, lacks_rows: bool
) -> str:
    """Return a cause if synchronous_commit was off, unless a failover with a visible loss explains the restart.

    Without synchronous_commit, crash recovery loses commits and reissues ids too, and leaves no fork to compare with.
    """
    is_loss_explained = bool(forks) and lacks_rows
    if target.commits_asynchronously and not is_loss_explained:
        return f"synchronous_commit was off, and {target.primary} may have restarted"
    return ""


def _explain_reissue_without_fork(run: Run, node: Node, connection: sql.Connection, column: KeyColumn) -> str:
    """Return why a restarted primary may have reissued ids on the load's own timeline; otherwise ""."""
    if sql.read_role(connection) != "primary":
        return ""
    if is_unlogged(connection, column):  # Crash recovery resets such a table and its sequence.
        return f"the table is UNLOGGED, and {node.name} may have crashed"
    if any(other.name == node.name and other.role == "replica" for other in run.record.nodes):
        return f"{node.name} became a primary without a promotion"  # It was started without standby.signal.
    return ""


def _read_last_shared_xid(
    target: KeyedWritesTarget, connection: sql.Connection, forks: Mapping[int, TimelineFork]
) -> float:
    """Read from the WAL the highest relative transaction ID that the server shares with the load's first primary.

    Return infinity if there was no promotion, and minus infinity if the WAL before the fork is not available.
    """
    if not forks:
        return math.inf
    last_shared_xid = -math.inf
    for timeline, fork in forks.items():
        if fork.parent == target.timeline:
            xids = timeline_history.read_xids_before_fork(connection, timeline, fork)
            last_shared_xid = max((_make_xid_relative(target, xid) for xid in xids), default=-math.inf)
    return last_shared_xid


def _warn_of_rows_after_promotion(
    node: Node, found: Sequence[_FoundWrite], last_shared_xid: float, trusted_from_ns: float
) -> list[str]:
    """Return a warning if a write may have gone to the old primary, but its row was written after the promotion."""
    keys = [write.key for write in found if write.relative_xmin > last_shared_xid and write.sent_ns < trusted_from_ns]
    if not keys:
        return []
    if last_shared_xid == -math.inf:
        cause = f"{node.name} no longer has the WAL that shows which rows are older than the promotion"
    else:
        count = format_quantity(len(set(keys)), "row")
        cause = f"{count} with an id from before the failover, such as {keys[0]}, changed after the promotion"
    return [f"{cause}, {_CONSEQUENCE}"]


def _warn_of_rows_before_load(found: Sequence[_FoundWrite], last_shared_xid: float) -> list[str]:
    """Return a warning if some rows are older than the load, which suggests that the table is the wrong one."""
    keys = [write.key for write in found if write.relative_xmin < 0 and write.relative_xmin <= last_shared_xid]
    if not keys:
        return []
    count = format_quantity(len(set(keys)), "row")
    return [f"{count} existed before the load, such as {keys[0]}; {WRONG_COLUMN_ADVICE}"]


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
        for event in run._events_of(UserOperation)
        if event.verb in ("kill", "stop", "start") and first_primary in event.targets
    ]
    if times_ns and operations and operations[-1].verb != "start":
        # A sample can be stamped just after the kill. A later one shows a restart that labkit did not make.
        times_ns += [event.t_ns for event in operations[-1:] if event.t_ns > last_seen_ns - _SAMPLE_DELAY_NS]
    gone_ns = min(times_ns, default=math.inf)
    return set(primaries.loc[~is_first, "node"]), gone_ns

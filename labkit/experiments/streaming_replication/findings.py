"""Results of a `streaming-replication` run, as DataFrames and formatted tables."""

from typing import Any

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit._internal.number_formatting import MIB, UNKNOWN, format_number
from labkit._internal.percentiles import percentile, percentiles
from labkit.analysis.formatting import TextTable
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.errors import RunDamaged, RunUnreadable
from labkit.results.checkers import completeness
from labkit.results.schema import Event
from labkit.results.schema.events import (
    CommitLatencies,
    CommitVisibilityDelays,
    NodeSnapshot,
    RecoveryConflict,
    ReplicaRebuilt,
    ReplicationSnapshot,
    SlotLost,
    SlotSample,
    SlotSnapshot,
)
from labkit.results.store import Run

_WAL_STATUS_MEANINGS = {
    "reserved": "within max_wal_size",
    "extended": "beyond max_wal_size, still retained",
    "unreserved": "may be removed at the next checkpoint",
    "lost": "deleted: the replica cannot stream any more",
}


def read_required_events[E: Event](run: Run, kind: type[E]) -> list[E]:
    """Return the events of one kind, in order.

    If there are no such events, raises RunDamaged if the run is complete, or RunUnreadable if it is not.
    """
    events, name = run._events_of(kind), kind.model_fields["kind"].default
    if not events and run.status == "complete":
        raise RunDamaged(f"{run.id} is complete, and its events.jsonl has no {name!r} event: events are missing")
    if not events:
        raise RunUnreadable(f"{run.id} was interrupted before it recorded any {name!r} event")
    return events


def tabulate_differences(run: Run) -> pd.DataFrame:
    """Return how long rows stayed invisible after their commit, with one row per synchronous_commit level and replica.

    Columns:
        level, node: str. commits: int.
        synchronous: whether this is the synchronous replica.
        visible_share: the share of rows that were visible as soon as their commit was acknowledged. For these rows a
            client would have read its own write.
        p50_ms, p95_ms, p99_ms, max_ms: how long a row stayed invisible, as defined by `compute_visibility_delay_ms`.
        resolution_ms: the time between two reads of the replica. The times above may be too low by this much.
        answered_p50_ms: the median time until a response contained the row. This overestimates the delay, because it
            includes the read's round trip and the wait for that read to start.
    """
    synchronous = {commits.level: commits.synchronous for commits in read_required_events(run, CommitLatencies)}
    rows = []
    for visibility in read_required_events(run, CommitVisibilityDelays):
        missed = compute_visibility_delay_ms(visibility)
        p50, p95, p99, slowest = percentiles(missed, 50, 95, 99, 100).tolist()
        level, node = visibility.level, visibility.node
        rows.append(
            {"level": level, "node": node, "synchronous": synchronous[level] == node}
            | {"commits": len(missed), "visible_share": float((missed == 0).mean())}
            | {"p50_ms": p50, "p95_ms": p95, "p99_ms": p99, "max_ms": slowest}
            | {"resolution_ms": visibility.resolution_ms, "answered_p50_ms": percentile(visibility.stale_ms, 50)}
        )
    return pd.DataFrame(rows)


def tabulate_stale_reads(run: Run) -> pd.DataFrame:
    """Return how many reads missed the row that had just been committed, per synchronous_commit level and replica.

    Columns:
        level, node: str. synchronous: whether this is the synchronous replica.
        reads: the number of commits, each followed by a read. stale_reads: how many of these reads missed the row.
        longest_stale_ms: the longest time for which a row stayed invisible.
    """
    table = tabulate_differences(run)
    return table[["level", "node", "synchronous"]].assign(
        reads=table["commits"],
        stale_reads=((1 - table["visible_share"]) * table["commits"]).round().astype(int),
        longest_stale_ms=table["max_ms"],
    )


def compute_visibility_delay_ms(visibility: CommitVisibilityDelays) -> npt.NDArray[np.float64]:
    """Return, for each row, the time from its commit's acknowledgement to the start of the last read that missed it.

    The time is 0 if every read after the acknowledgement found the row.

    `visibility.stale_ms` would overstate the delay. It runs until the first response that contained the row, so it is
    positive even for a row that was visible immediately.
    """
    return np.asarray(visibility.missed_ms, dtype=np.float64).clip(0)


def tabulate_main_metrics(run: Run) -> pd.DataFrame:
    """Return the commit rate and latency (requests_per_s, p50_ms, p99_ms), one arm per synchronous_commit level."""
    rows = []
    for commits in read_required_events(run, CommitLatencies):
        count = len(commits.latency_ms)
        p50, p99 = percentiles(commits.latency_ms, 50, 99).tolist()
        rows.append(
            {"workload": "commit", "arm": commits.level, "requests": count}
            | {"requests_per_s": count / commits.seconds, "p50_ms": p50, "p99_ms": p99, "errors": 0}
        )
    return pd.DataFrame(rows)


def tabulate_results(run: Run) -> pd.DataFrame:
    """Return a display table of commit latency and time until a row is visible, per synchronous_commit and replica."""
    cost = {row.arm: row.p50_ms for row in iter_rows(tabulate_main_metrics(run))}
    rows = {
        (row.level, f"{row.node}{' (synchronous)' if row.synchronous else ''}"): {
            "commit, p50 ms": format_number(cost[row.level]),
            "own write found at once": _format_found_at_once(row),
            "still missed after, p50 ms": format_number(row.p50_ms),
            "p95 ms": format_number(row.p95_ms),
            "p99 ms": format_number(row.p99_ms),
            "max ms": format_number(row.max_ms),
            "a read every, ms": format_number(row.resolution_ms),
        }
        for row in iter_rows(tabulate_differences(run))
    }
    return pd.DataFrame.from_dict(rows, orient="index")


def tabulate_node_states(run: Run, when: str = "before") -> pd.DataFrame:
    """Return each node's role, WAL position, replication state and slot, `before` or `after` the experiment."""
    rows: dict[str, dict[str, object]] = {}
    for node in read_required_events(run, NodeSnapshot):
        if node.when == when:
            rows[node.node] = {"role": node.role, "position": node.position}
    for replica in read_required_events(run, ReplicationSnapshot):
        if replica.when == when and replica.application_name in rows:
            rows[replica.application_name] |= {"state": replica.state, "sync_state": replica.sync_state}
    for slot in read_required_events(run, SlotSnapshot):
        if slot.when == when and slot.slot in rows:
            rows[slot.slot] |= {"slot active": slot.active, "slot wal_status": slot.wal_status}
    columns = ["role", "position", "state", "sync_state", "slot active", "slot wal_status"]
    frame = pd.DataFrame.from_dict(rows, orient="index", columns=columns, dtype=object)
    return TextTable(frame.rename_axis("node").fillna(UNKNOWN))


def tabulate_slot_wal_retention(run: Run) -> pd.DataFrame:
    """Return the WAL retained by a stopped replica's slot, and its wal_status, as the WAL grows."""
    rows = [
        {
            "kept by the slot, MiB": _format_mib(step.retained_bytes),
            "left until it is lost, MiB": _format_mib(step.safe_wal_bytes),
            "wal_status": step.wal_status,
            "meaning": _WAL_STATUS_MEANINGS.get(step.wal_status or "", ""),
        }
        for step in read_required_events(run, SlotSample)
    ]
    return TextTable(rows)


def _format_mib(size_bytes: int | None) -> str:
    return UNKNOWN if size_bytes is None else format_number(size_bytes / MIB)


def read_lost_slot_outcome(run: Run) -> pd.DataFrame:
    """Return the error that the replica logged after it lost its slot, and how long rebuilding it took."""
    failure, rebuilt = read_required_events(run, SlotLost)[0], read_required_events(run, ReplicaRebuilt)[0]
    facts = {"node": failure.node, "its log": failure.line.strip(), "role meanwhile": failure.role}
    return TextTable({"": facts | {"rebuilt in": f"{format_number(rebuilt.seconds)} s"}})


def tabulate_recovery_conflict(run: Run) -> pd.DataFrame:
    """Return the details of the read that a recovery conflict cancelled."""
    cancelled = read_required_events(run, RecoveryConflict)[0]
    error = {name: getattr(cancelled, name) for name in ("node", "sqlstate", "message", "detail")}
    settings = {name: getattr(cancelled, name) for name in ("hot_standby_feedback", "max_standby_streaming_delay")}
    return TextTable({"": error | {"after": f"{format_number(cancelled.after_s)} s"} | settings})


def _format_found_at_once(row: Any) -> str:
    """Format the rows that were visible immediately as `1,999 of 2,000`. A percentage would round this to 100 %."""
    return f"{round(row.visible_share * row.commits):,} of {row.commits:,}"


def find_validity_problems(run: Run) -> list[str]:
    """Return why the run is invalid: it did not finish, or it failed to provoke the loss of a replication slot."""
    if problems := completeness.find_missing_or_damaged_data(run):
        return problems
    last = read_required_events(run, SlotSample)[-1].wal_status
    return [] if last == "lost" else [f"the slot was never lost, its status stayed {last}"]

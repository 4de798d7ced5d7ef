"""Detection of read anomalies that a single server would never show, and measurement of the cost of reads.

Test sessions write and read *registers*: rows that each hold a version number, which grows with every write. This
module detects long forks, and `session_guarantees` detects the other anomalies.

    stale-own-write         a session does not see what it wrote itself (read your writes)
    older-than-before       a session reads an older version than it read earlier (monotonic reads)
    reply-before-original   a session sees a write, then misses one that it depends on (causal consistency)
    long-fork               two snapshots disagree about which of two commits came first
    unseen-write            a read misses a write that was acknowledged longer ago than the run's staleness bound

No anomaly is reported if a legal order of the operations explains it: overlapping operations may have happened in
any order, and a write with an unknown outcome never counts as acknowledged.

Long forks are detected from snapshots of all registers. Two snapshots contradict each other if each has a version that
the other lacks: no order of the commits explains both. That is a long fork: Y. Sovran, M. K. Power, M. K. Aguilera, J.
Li, "Transactional Storage for Geo-replicated Systems", SOSP 2011. Snapshot isolation rules it out, as all snapshots are
then prefixes of one order of commits (A. Adya, "Weak Consistency", MIT 1999, PL-SI); Jepsen looks for it with
jepsen/tests/long_fork.clj. Here versions only grow, so the order of the writes of a register is known, and the
comparison is exact.

One server's snapshots form a chain: each contains everything in the previous one. A snapshot is compared with a
chain by two binary searches per register, so the whole check takes O(n log n).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
import pandas as pd

from labkit._internal import names
from labkit._internal.percentiles import percentiles
from labkit._internal.sync_replication_setting import SyncCommitLevel
from labkit.experiments.read_consistency import session_guarantees
from labkit.experiments.read_consistency.session_guarantees import Int64Array, SessionOperations, StaleReads
from labkit.results.schema import (
    AnomalyExampleOperation,
    AnomalySummary,
    ConsistencyBlock,
    ConsistencyResult,
    NodeAvailabilityInterval,
    ReadsAfterWrite,
)
from labkit.results.store import Run

PAUSE_NS = 250_000_000
"""A node counts as unavailable when it serves nothing for longer than this. Users notice a stall of this length."""
_BUCKET_BOUNDS_MS = [
    round(step * 10.0**power, 9) for power in range(-2, 6) for step in (1, 1.25, 1.6, 2, 2.5, 3.15, 4, 5, 6.3, 8)
]
"""Upper bounds of the histogram buckets, ten per decade: the Renard series R10 (ISO 3)."""

Versions = np.ndarray[Any, np.dtype[np.int32]]


@dataclass(frozen=True)
class LongForkPairs:
    """The pairs of snapshots that contradict each other (long forks), as two parallel arrays of indices.

    `by[i]` is the first snapshot that was found to contradict `snapshots[i]`.
    """

    snapshots: Int64Array
    by: Int64Array


def find_long_fork_pairs(versions: Versions, node: Int64Array) -> LongForkPairs:
    """Find the snapshots that contradict another one: each of the two has a write that the other lacks.

    `versions` has a row per snapshot and a column per register. `node` numbers the node on which each snapshot was
    read.
    """
    first_conflict = np.full(len(versions), -1, np.int64)
    for chain in split_into_ordered_snapshot_chains(versions, node):
        columns = np.ascontiguousarray(versions[chain].T)
        older_until, newer_from = np.full(len(versions), len(chain)), np.zeros(len(versions), np.int64)
        for column, snapshot_versions in zip(columns, versions.T, strict=True):
            # `chain` lists snapshots from oldest to newest. Both arrays hold a position in `chain` for each snapshot S:
            #   chain[:older_until]            S contains every write of these snapshots
            #   chain[newer_from:]             these contain every write of S
            #   chain[older_until:newer_from]  neither holds, so these conflict with S
            older_until = np.minimum(older_until, np.searchsorted(column, snapshot_versions, side="right"))
            newer_from = np.maximum(newer_from, np.searchsorted(column, snapshot_versions, side="left"))
        conflicting = np.flatnonzero((newer_from > older_until) & (first_conflict < 0))
        first_conflict[conflicting] = chain[older_until[conflicting]]
    snapshots = np.flatnonzero(first_conflict >= 0)
    return LongForkPairs(snapshots, first_conflict[snapshots])


def split_into_ordered_snapshot_chains(versions: Versions, node: Int64Array) -> Iterator[Int64Array]:
    """Split the snapshots into chains, and yield each chain as an array of indices, oldest snapshot first.

    Every snapshot of a chain contains all the writes of the earlier ones. There is one chain per node, unless a node
    contradicts itself, as after a failover that lost commits.
    """
    for number in np.unique(node):
        remaining = np.flatnonzero(node == number)
        remaining = remaining[np.argsort(versions[remaining].sum(axis=1, dtype=np.int64), kind="stable")]
        while len(remaining):
            rows = versions[remaining]
            extends_chain = (rows == np.maximum.accumulate(rows, axis=0)).all(axis=1)
            yield remaining[extends_chain]
            remaining = remaining[~extends_chain]


def recheck_block(run: Run, block: ConsistencyBlock) -> ConsistencyResult:
    """Repeat the consistency check of a recorded block. Raises RunUnreadable if its rows were not kept."""
    primary_since = {block.primary: 0}
    if block.promoted and block.promoted_ns:
        primary_since[block.promoted] = block.promoted_ns
    return check_block_consistency(
        run,
        block.block,
        measured_span_ns=block.measured_span_ns,
        bound_ms=block.bound_ms,
        primary_since=primary_since,
        levels=block.levels,
    )


def check_block_consistency(
    run: Run,
    number: int,
    *,
    measured_span_ns: tuple[int, int],
    bound_ms: float,
    primary_since: dict[str, int],
    levels: Sequence[SyncCommitLevel] = (),
) -> ConsistencyResult:
    """Detect the read anomalies in a finished block, and compute its rates and latencies (without the warm-up).

    `primary_since` maps each node that was a primary to the time at which it became one, in ns since the run started.
    `levels` are the synchronous_commit levels, which were assigned to the sessions round-robin.

    Raises RunUnreadable if the run has no `sessions` table. If it has no `snapshots` table, long forks are not checked.
    """
    sessions = run.table("sessions", block=number)
    snapshots = run.table("snapshots", block=number) if run.has_table("snapshots", number) else None
    return find_read_anomalies(
        sessions,
        snapshots,
        measured_span_ns=measured_span_ns,
        bound_ms=bound_ms,
        primary_since=primary_since,
        levels=levels,
    )


def find_read_anomalies(
    sessions: pd.DataFrame,
    snapshots: pd.DataFrame | None,
    *,
    measured_span_ns: tuple[int, int],
    bound_ms: float,
    primary_since: dict[str, int],
    levels: Sequence[SyncCommitLevel] = (),
) -> ConsistencyResult:
    """Detect read anomalies in rows of the `sessions` and `snapshots` tables; see `check_block_consistency`."""
    ops, bound_ns = SessionOperations(sessions), int(bound_ms * 1e6)
    node = sessions["node"].astype("category")
    beyond_bound = session_guarantees.find_bounded_staleness_violations(ops, bound_ns)
    all_stale = session_guarantees.find_bounded_staleness_violations(ops)
    missed_own_writes = session_guarantees.find_read_your_writes_violations(ops)
    anomalies = [
        _summarize_anomaly("stale-own-write", missed_own_writes, ops, node),
        _summarize_anomaly("older-than-before", session_guarantees.find_non_monotonic_reads(ops), ops, node),
        _summarize_anomaly("reply-before-original", session_guarantees.find_causality_violations(ops), ops, node),
        # A stale read counts as an anomaly only if it is more than `bound_ms` out of date. The histograms still cover
        # all stale reads.
        _summarize_anomaly("unseen-write", beyond_bound, ops, node).with_changes(
            **_compute_staleness_fields(all_stale)
        ),
        _summarize_long_forks(snapshots, ops, node),
    ]
    return ConsistencyResult(
        snapshots=0 if snapshots is None else len(snapshots),
        found=anomalies,
        first_reads=_summarize_reads_after_write(ops, missed_own_writes, levels),
        served=[
            *_find_uninterrupted_spans(ops, node, ops.reads, "reads"),
            *_find_uninterrupted_spans(ops, node, ops.writes, "commits"),
        ],
        **_compute_performance_fields(ops, node, measured_span_ns, primary_since),
    )


def _summarize_reads_after_write(
    ops: SessionOperations, missed_own_writes: StaleReads, levels: Sequence[SyncCommitLevel]
) -> list[ReadsAfterWrite]:
    """Summarize, per synchronous_commit level, the reads of a register right after the same session wrote it."""
    order = np.lexsort((ops.start_ns, ops.session))
    writes, reads = order[:-1], order[1:]
    follows = (
        np.isin(writes, ops.writes)
        & np.isin(reads, ops.reads)
        & (ops.compute_session_register_ids(writes) == ops.compute_session_register_ids(reads))
    )
    writes, reads = writes[follows], reads[follows]
    pause_ms, missed = (ops.start_ns[reads] - ops.end_ns[writes]) / 1e6, np.isin(reads, missed_own_writes.reads)
    write_and_read_ms, summaries = (ops.end_ns[reads] - ops.start_ns[writes]) / 1e6, []
    for level in dict.fromkeys(levels):
        at_level = np.asarray(levels)[ops.session[reads] % len(levels)] == level
        if at_level.any():
            (pause,) = percentiles(pause_ms[at_level], 50).tolist()
            p50, p99 = percentiles(write_and_read_ms[at_level], 50, 99).tolist()
            summaries.append(
                ReadsAfterWrite(
                    level=level,
                    reads=int(at_level.sum()),
                    missed=int(missed[at_level].sum()),
                    pause_p50_ms=pause,
                    both_p50_ms=p50,
                    both_p99_ms=p99,
                )
            )
    return summaries


def _compute_performance_fields(
    ops: SessionOperations, node: pd.Series[Any], measured_span_ns: tuple[int, int], primary_since: dict[str, int]
) -> dict[str, Any]:
    """Return the fields of `ConsistencyResult` for throughput, latency and the primary's share of the reads."""
    from_ns, to_ns = measured_span_ns
    is_measured = (ops.end_ns >= from_ns) & (ops.end_ns < to_ns)
    reads, commits = ops.reads[is_measured[ops.reads]], ops.writes[is_measured[ops.writes]]
    fields: dict[str, Any] = {"reads": len(reads), "commits": len(commits)}
    for name, rows in (("read", reads), ("commit", commits)):
        p50, p99 = percentiles((ops.end_ns - ops.start_ns)[rows] / 1e6, 50, 99).tolist() if len(rows) else (None, None)
        fields[f"{name}s_per_s"] = len(rows) / ((to_ns - from_ns) / 1e9) if to_ns > from_ns else 0.0
        fields |= {f"{name}_p50_ms": p50, f"{name}_p99_ms": p99}
    on_primary = np.zeros(len(reads), bool)
    for primary, since_ns in sorted(primary_since.items(), key=lambda item: item[1]):
        served = (node.iloc[reads] == primary).to_numpy(bool)
        on_primary = np.where(ops.start_ns[reads] >= since_ns, served, on_primary)
    return fields | {"on_primary": float(on_primary.mean()) if len(reads) else None}


def _find_uninterrupted_spans(
    ops: SessionOperations, node: pd.Series[Any], rows: Int64Array, what: Literal["reads", "commits"]
) -> Sequence[NodeAvailabilityInterval]:
    """Return the spans in which each node served operations without a long pause."""
    spans = []
    for name, indices in node.iloc[rows].groupby(node.iloc[rows], observed=True).indices.items():
        end_times = np.sort(ops.end_ns[rows[indices]])
        for span in np.split(end_times, np.flatnonzero(np.diff(end_times) > PAUSE_NS) + 1):
            spans.append(
                NodeAvailabilityInterval(
                    node=str(name), what=what, from_ns=int(span[0]), to_ns=int(span[-1]), operations=len(span)
                )
            )
    return spans


def _summarize_anomaly(
    anomaly: names.Anomaly, missed: StaleReads, ops: SessionOperations, node: pd.Series[Any]
) -> AnomalySummary:
    """Summarize the occurrences of one anomaly. The read that was most out of date becomes the example."""
    summary = AnomalySummary(
        anomaly=anomaly, chances=missed.chances, count=len(missed.reads), **_compute_staleness_fields(missed)
    )
    if not summary.count:
        return summary
    worst = int(np.argmax(missed.stale_for_ns))
    read, first = int(missed.reads[worst]), int(missed.first[worst])
    rows = {read, first}
    if anomaly == "reply-before-original":
        reply = ops.find_write(ops.key[first], ops.version[first])
        original = ops.find_write(ops.key[read], ops.reply_to[reply[0]]) if reply else []
        rows |= {*reply, *original}
    return summary.with_changes(
        witness=[operation.as_json() for operation in _build_example_operations(rows, ops, node)]
    )


def _compute_staleness_fields(missed: StaleReads) -> dict[str, Any]:
    """Return the staleness fields of `AnomalySummary`: histograms (in versions and in ms) and the worst case."""
    if not len(missed.reads):
        return {"versions": {}, "ms": {}, "worst_ms": None}
    ms = missed.stale_for_ns / 1e6
    version_bounds = np.unique(np.ceil([size for size in _BUCKET_BOUNDS_MS if size >= 1])).astype(np.int64)
    return {
        "versions": {int(size): reads for size, reads in _build_histogram(missed.versions, version_bounds)},
        "ms": dict(_build_histogram(ms, np.asarray(_BUCKET_BOUNDS_MS))),
        "worst_ms": float(ms.max()),
    }


def _build_histogram(values: np.ndarray[Any, Any], bounds: np.ndarray[Any, Any]) -> list[tuple[float, int]]:
    """Count the values in each bucket, by inclusive upper bound. Larger values go into the last bucket."""
    buckets, counts = np.unique(np.minimum(np.searchsorted(bounds, values), len(bounds) - 1), return_counts=True)
    return [(float(bounds[bucket]), int(count)) for bucket, count in zip(buckets, counts, strict=True)]


def _build_example_operations(
    rows: set[int], ops: SessionOperations, node: pd.Series[Any]
) -> list[AnomalyExampleOperation]:
    """Return the operations that illustrate an anomaly, oldest first. `rows` are row numbers in `sessions`."""
    return [
        AnomalyExampleOperation(
            who=f"session {ops.session[row]}",
            did="wrote" if ops.is_write[row] else "read",
            node=str(node.iloc[row]),
            versions={int(ops.key[row]): int(ops.version[row])},
            start_ns=int(ops.start_ns[row]),
            end_ns=int(ops.end_ns[row]),
        )
        for row in sorted(rows, key=lambda row: (ops.start_ns[row], ops.end_ns[row]))
    ]


def _summarize_long_forks(
    snapshots: pd.DataFrame | None, ops: SessionOperations, node: pd.Series[Any]
) -> AnomalySummary:
    """Summarize long forks, with the two conflicting snapshots that are closest in time as the example."""
    if snapshots is None or len(snapshots) < 2:
        return AnomalySummary(anomaly="long-fork", chances=0, count=0)
    versions = np.stack(snapshots["versions"].to_list()).astype(np.int32, copy=False)
    snapshot_node = snapshots["node"].astype("category")
    conflicts = find_long_fork_pairs(versions, np.asarray(snapshot_node.cat.codes, np.int64))
    summary = AnomalySummary(anomaly="long-fork", chances=len(snapshots), count=len(conflicts.snapshots))
    if not summary.count:
        return summary
    start_ns, end_ns = (snapshots[column].to_numpy(np.int64) for column in ("start_ns", "end_ns"))
    closest = int(np.argmin(np.abs(start_ns[conflicts.snapshots] - start_ns[conflicts.by])))
    pair = [int(conflicts.snapshots[closest]), int(conflicts.by[closest])]
    version_gaps = versions[pair[0]].astype(np.int64) - versions[pair[1]]
    registers = [int(np.argmax(version_gaps)), int(np.argmin(version_gaps))]
    commits = {
        row
        for snapshot, register in zip(pair, registers, strict=True)
        for row in ops.find_write(register, versions[snapshot][register])
    }
    reads = [
        AnomalyExampleOperation(
            who=f"observer {snapshots['observer'].iloc[snapshot]}",
            did="read",
            node=str(snapshot_node.iloc[snapshot]),
            versions={register: int(versions[snapshot][register]) for register in sorted(registers)},
            start_ns=int(start_ns[snapshot]),
            end_ns=int(end_ns[snapshot]),
        )
        for snapshot in pair
    ]
    example = [*_build_example_operations(commits, ops, node), *reads]
    return summary.with_changes(witness=[operation.as_json() for operation in example])

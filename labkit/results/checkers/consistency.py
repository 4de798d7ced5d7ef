"""What did readers see that one copy of the data would never have shown, and what did reading cost? Pure.

Each anomaly has its definition where it is looked for: `session_guarantees` and `long_fork`.

    stale-own-write         a session does not see what it wrote itself (read your writes)
    older-than-before       a session sees something older than before (monotonic reads)
    reply-before-original   a session sees a reply, and then not what it answers (causal consistency)
    long-fork               two snapshots show two commits in opposite orders
    unseen-write            a read misses what was acknowledged longer ago than a bound that the run names

Nothing is found that a legal order of the operations explains: those that overlap in time may have come in any order,
and a write whose outcome is unknown is never taken for acknowledged.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal

import numpy as np
import pandas as pd

from labkit._internal import names
from labkit._internal.percentiles import percentiles
from labkit._internal.replication import Level
from labkit.results.checkers import long_fork, session_guarantees
from labkit.results.checkers.session_guarantees import Missed, Numbers, Operations
from labkit.results.schema import ConsistencyBlock, FirstReads, Found, Judged, Moment, Served
from labkit.results.store import Run

PAUSE_NS = 250_000_000
"""A node that serves nothing for longer begins a new span: a stall that people notice."""
_SIZES = [round(step * 10.0**power, 9) for power in range(-2, 6) for step in (1, 1.25, 1.6, 2, 2.5, 3.15, 4, 5, 6.3, 8)]
"""Upper bounds of milliseconds, ten per decade: Renard's series R10 (ISO 3)."""


def of_block(run: Run, block: ConsistencyBlock) -> Judged:
    """Judge the rows of a recorded block again. Raises RunUnreadable if they are not kept."""
    since = {block.primary: 0} | ({block.promoted: block.promoted_ns} if block.promoted and block.promoted_ns else {})
    return judge(
        run,
        block.block,
        measured_ns=block.measured_ns,
        bound_ms=block.bound_ms,
        primary_since=since,
        levels=block.levels,
    )


def judge(
    run: Run,
    number: int,
    *,
    measured_ns: tuple[int, int],
    bound_ms: float,
    primary_since: dict[str, int],
    levels: Sequence[Level] = (),
) -> Judged:
    """Judge the rows of a block once they are all written; its rates and times are those of the measured part.

    `primary_since`: who was the primary, and since when, as ns of the run. Raises RunUnreadable without `sessions`;
    `snapshots` may be missing: then nothing is known of long forks. `levels`: those that the sessions took in turn.
    """
    sessions = run.table("sessions", block=number)
    snapshots = run.table("snapshots", block=number) if run.has("snapshots", number) else None
    return of_rows(
        sessions, snapshots, measured_ns=measured_ns, bound_ms=bound_ms, primary_since=primary_since, levels=levels
    )


def of_rows(
    sessions: pd.DataFrame,
    snapshots: pd.DataFrame | None,
    *,
    measured_ns: tuple[int, int],
    bound_ms: float,
    primary_since: dict[str, int],
    levels: Sequence[Level] = (),
) -> Judged:
    """As `judge`, from the rows of both tables."""
    ops, bound_ns = Operations(sessions), int(bound_ms * 1e6)
    node = sessions["node"].astype("category")
    late = session_guarantees.unseen_writes(ops, bound_ns)
    ever_missed = session_guarantees.unseen_writes(ops)
    own = session_guarantees.stale_own_writes(ops)
    found = [
        _found("stale-own-write", own, ops, node),
        _found("older-than-before", session_guarantees.older_than_before(ops), ops, node),
        _found("reply-before-original", session_guarantees.replies_before_originals(ops), ops, node),
        # How stale reads are, whether the bound allows it or not.
        _found("unseen-write", late, ops, node).changed(**_sizes(ever_missed)),
        _forked(snapshots, ops, node),
    ]
    return Judged(
        snapshots=0 if snapshots is None else len(snapshots),
        found=found,
        first_reads=_first_reads(ops, own, levels),
        served=[*_spans(ops, node, ops.reads, "reads"), *_spans(ops, node, ops.writes, "commits")],
        **_cost(ops, node, measured_ns, primary_since),
    )


def _first_reads(ops: Operations, own: Missed, levels: Sequence[Level]) -> list[FirstReads]:
    """Of each level: the reads with which a session went on after a write of the same register."""
    order = np.lexsort((ops.start_ns, ops.session))
    writes, reads = order[:-1], order[1:]
    follows = np.isin(writes, ops.writes) & np.isin(reads, ops.reads) & (ops.own(writes) == ops.own(reads))
    writes, reads = writes[follows], reads[follows]
    pause_ms, missed = (ops.start_ns[reads] - ops.end_ns[writes]) / 1e6, np.isin(reads, own.reads)
    both_ms, found = (ops.end_ns[reads] - ops.start_ns[writes]) / 1e6, []
    for level in dict.fromkeys(levels):
        mine = np.asarray(levels)[ops.session[reads] % len(levels)] == level
        if mine.any():
            (pause,) = percentiles(pause_ms[mine], 50).tolist()
            p50, p99 = percentiles(both_ms[mine], 50, 99).tolist()
            found.append(
                FirstReads(
                    level=level,
                    reads=int(mine.sum()),
                    missed=int(missed[mine].sum()),
                    pause_p50_ms=pause,
                    both_p50_ms=p50,
                    both_p99_ms=p99,
                )
            )
    return found


def _cost(
    ops: Operations, node: pd.Series[Any], measured_ns: tuple[int, int], primary_since: dict[str, int]
) -> dict[str, Any]:
    """The fields of `Judged` that say how much was served, how fast, and by whom."""
    from_ns, to_ns = measured_ns
    inside = (ops.end_ns >= from_ns) & (ops.end_ns < to_ns)
    reads, commits = ops.reads[inside[ops.reads]], ops.writes[inside[ops.writes]]
    cost: dict[str, Any] = {"reads": len(reads), "commits": len(commits)}
    for name, rows in (("read", reads), ("commit", commits)):
        p50, p99 = percentiles((ops.end_ns - ops.start_ns)[rows] / 1e6, 50, 99).tolist() if len(rows) else (None, None)
        cost[f"{name}s_per_s"] = len(rows) / ((to_ns - from_ns) / 1e9) if to_ns > from_ns else 0.0
        cost |= {f"{name}_p50_ms": p50, f"{name}_p99_ms": p99}
    on_primary = np.zeros(len(reads), bool)
    for primary, since_ns in sorted(primary_since.items(), key=lambda each: each[1]):
        served = (node.iloc[reads] == primary).to_numpy(bool)
        on_primary = np.where(ops.start_ns[reads] >= since_ns, served, on_primary)
    return cost | {"on_primary": float(on_primary.mean()) if len(reads) else None}


def _spans(ops: Operations, node: pd.Series[Any], rows: Numbers, what: Literal["reads", "commits"]) -> Sequence[Served]:
    """When each node served, without a longer pause."""
    found = []
    for name, places in node.iloc[rows].groupby(node.iloc[rows], observed=True).indices.items():
        ended = np.sort(ops.end_ns[rows[places]])
        for span in np.split(ended, np.flatnonzero(np.diff(ended) > PAUSE_NS) + 1):
            found.append(
                Served(node=str(name), what=what, from_ns=int(span[0]), to_ns=int(span[-1]), operations=len(span))
            )
    return found


def _found(anomaly: names.Anomaly, missed: Missed, ops: Operations, node: pd.Series[Any]) -> Found:
    """What was missed, with the read that missed it the longest as a witness."""
    found = Found(anomaly=anomaly, chances=missed.chances, count=len(missed.reads), **_sizes(missed))
    if not found.count:
        return found
    worst = int(np.argmax(missed.for_ns))
    read, first = int(missed.reads[worst]), int(missed.first[worst])
    rows = {read, first}
    if anomaly == "reply-before-original":
        reply = ops.write_of(ops.key[first], ops.version[first])
        rows |= {*reply, *(row for each in reply for row in ops.write_of(ops.key[read], ops.reply_to[each]))}
    return found.changed(witness=[moment.as_json() for moment in _moments(rows, ops, node)])


def _sizes(missed: Missed) -> dict[str, Any]:
    """By how many versions, and for how long: the fields of `Found`."""
    if not len(missed.reads):
        return {"versions": {}, "ms": {}, "worst_ms": None}
    ms = missed.for_ns / 1e6
    whole = np.unique(np.ceil([size for size in _SIZES if size >= 1])).astype(np.int64)
    return {
        "versions": {int(size): many for size, many in _up_to(missed.versions, whole)},
        "ms": dict(_up_to(ms, np.asarray(_SIZES))),
        "worst_ms": float(ms.max()),
    }


def _up_to(values: np.ndarray[Any, Any], bounds: np.ndarray[Any, Any]) -> list[tuple[float, int]]:
    """How many values lie up to each bound and above the one before it; those above all count for the last."""
    at, many = np.unique(np.minimum(np.searchsorted(bounds, values), len(bounds) - 1), return_counts=True)
    return [(float(bounds[place]), int(count)) for place, count in zip(at, many, strict=True)]


def _moments(rows: set[int], ops: Operations, node: pd.Series[Any]) -> list[Moment]:
    """Operations of sessions, in order of time."""
    return [
        Moment(
            who=f"session {ops.session[row]}",
            did="wrote" if ops.is_write[row] else "read",
            node=str(node.iloc[row]),
            versions={int(ops.key[row]): int(ops.version[row])},
            start_ns=int(ops.start_ns[row]),
            end_ns=int(ops.end_ns[row]),
        )
        for row in sorted(rows, key=lambda row: (ops.start_ns[row], ops.end_ns[row]))
    ]


def _forked(snapshots: pd.DataFrame | None, ops: Operations, node: pd.Series[Any]) -> Found:
    """Long forks, with the two snapshots that were taken closest to each other as a witness."""
    if snapshots is None or len(snapshots) < 2:
        return Found(anomaly="long-fork", chances=0, count=0)
    versions = np.stack(snapshots["versions"].to_list()).astype(np.int32, copy=False)
    where = snapshots["node"].astype("category")
    forked = long_fork.contradicted(versions, np.asarray(where.cat.codes, np.int64))
    found = Found(anomaly="long-fork", chances=len(snapshots), count=len(forked.snapshots))
    if not found.count:
        return found
    start_ns, end_ns = (snapshots[column].to_numpy(np.int64) for column in ("start_ns", "end_ns"))
    closest = int(np.argmin(np.abs(start_ns[forked.snapshots] - start_ns[forked.by])))
    pair = [int(forked.snapshots[closest]), int(forked.by[closest])]
    ahead = versions[pair[0]].astype(np.int64) - versions[pair[1]]
    registers = [int(np.argmax(ahead)), int(np.argmin(ahead))]
    commits = {
        row
        for snapshot, register in zip(pair, registers, strict=True)
        for row in ops.write_of(register, versions[snapshot][register])
    }
    reads = [
        Moment(
            who=f"observer {snapshots['observer'].iloc[snapshot]}",
            did="read",
            node=str(where.iloc[snapshot]),
            versions={register: int(versions[snapshot][register]) for register in sorted(registers)},
            start_ns=int(start_ns[snapshot]),
            end_ns=int(end_ns[snapshot]),
        )
        for snapshot in pair
    ]
    witness = [*_moments(commits, ops, node), *reads]
    return found.changed(witness=[moment.as_json() for moment in witness])

"""Bounds on the rows that promoting a replica at a given moment would lose.

A row counts as lost if it was acknowledged by that moment but is missing in the replica's next sample. This matches a
real failover, in which the primary stops before the replicas are queried. Three sources narrow the bounds:

- The samples of WAL positions bound the LSN of each row.
- The audit of a node shows exactly which rows are missing at that node's last LSN.
- Commits that wait for k synchronous replicas are on the k most advanced replicas.

The bounds on LSNs are computed separately for each primary, over the rows that it acknowledged.
"""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from labkit.analysis.failover_playback.failover_record import (
    NEVER_NS,
    NS_PER_MS,
    NS_PER_SECOND,
    AcknowledgedRows,
    FailoverRecord,
    NodeSample,
    int_array,
)

UNRESPONSIVE_NS = NS_PER_SECOND
"""A node without a response for this long counts as unresponsive."""
_FRESH_NS = 100 * NS_PER_MS

_MIN_COMMIT_BYTES = 40
"""The minimum size of a commit record: a 24-byte header, a 2-byte data header and a timestamp, aligned to 8."""


class PrimaryTenure:
    """A node's period as primary, from `from_ns` on. `until_ns` is the start of the same node's next tenure.

    Commit LSNs are not recorded, but each sample of the primary bounds them. A row acknowledged before the sample was
    requested precedes the sampled LSN, and a row sent after the sample's response follows it.
    """

    def __init__(self, record: FailoverRecord, node: str, from_ns: int, until_ns: int, *, first: bool) -> None:
        self.node, self.from_ns, self._rows_per_tx = node, from_ns, record.rows_per_tx
        since_ns = -NEVER_NS if first else from_ns
        self.confirmed = record.confirmed.get(node, AcknowledgedRows()).between(since_ns - 1, until_ns - 1)
        samples = [s for s in record.samples.get(node, ()) if s.role == "primary" and since_ns <= s.t_ns < until_ns]
        self.timelines = {sample.timeline for sample in samples}
        self.fork_lsns: tuple[int, int] | None = None
        """The replayed and the received LSN at promotion. There is no commit between the two."""
        if samples and not first and samples[0].replayed > 0:
            self.fork_lsns = samples[0].replayed, samples[0].wal_end
        flushes = record.replication is not None and record.replication.level != "off"
        self._requested_ns, self._responded_ns = (
            int_array([s.asked_ns for s in samples]),
            int_array([s.t_ns for s in samples]),
        )
        self._waits_for = [sample.waits_for for sample in samples]
        # After a crash the WAL resumes from an earlier LSN. Make both series monotonic, erring towards wider bounds.
        self._acknowledged_lsn = np.maximum.accumulate(
            int_array([s.flushed if flushes else s.inserted for s in samples])
        )
        self._insert_lsn = np.minimum.accumulate(int_array([s.inserted for s in reversed(samples)]))[::-1]

    def min_rows_after(self, lsn: int, at_ns: int) -> int:
        """Return a lower bound on the number of rows acknowledged by `at_ns` whose commit follows `lsn`."""
        rows = self.confirmed.count_until(at_ns)
        if self.fork_lsns and lsn <= self.fork_lsns[0]:
            return rows
        reached = int(np.searchsorted(self._insert_lsn, lsn))
        if reached == len(self._insert_lsn):
            return 0
        since_ns = int(self._responded_ns[reached])
        return int((self.confirmed.sent_ns[self.confirmed.count_until(since_ns) : rows] > since_ns).sum())

    def max_rows_after(self, lsn: int, at_ns: int) -> int:
        """Return an upper bound on the number of rows acknowledged by `at_ns` whose commit follows `lsn`.

        These are the rows that no sample places before `lsn`, capped by the number of commits that fit in the WAL.
        """
        rows = self.confirmed.count_until(at_ns)
        if within := int(np.searchsorted(self._acknowledged_lsn, lsn, side="right")):
            rows = max(0, rows - self.confirmed.count_until(int(self._requested_ns[within - 1]) - 1))
        after = int(np.searchsorted(self._requested_ns, at_ns))
        if after < len(self._requested_ns):
            commits = -((lsn - int(self._acknowledged_lsn[after])) // _MIN_COMMIT_BYTES)
            rows = min(rows, max(0, commits) * self._rows_per_tx)
        return rows

    def sync_replica_count(self, at_ns: int) -> int:
        """Return how many replicas the primary reported waiting for around `at_ns`. An HA manager may change it."""
        after = int(np.searchsorted(self._requested_ns, at_ns))
        return min(self._waits_for[max(0, after - 1) : after + 1], default=0)

    def is_followed_by(self, sample: NodeSample) -> bool:
        """Return whether the sampled node is on one of this primary's timelines. An unknown timeline matches."""
        return sample.timeline is None or sample.timeline in self.timelines or not self.timelines


def find_primary_tenures(record: FailoverRecord) -> list[PrimaryTenure]:
    """Return the old primary's tenure, followed by one for each promotion of a different node."""
    starts = [(claim.from_ns, claim.node) for claim in record.claims]
    for node, samples in record.samples.items():
        starts += [(at_ns, node) for at_ns in _find_promotion_times(samples)]
    starts += [(int(rows.done_ns[0]), node) for node, rows in record.confirmed.items() if len(rows.done_ns)]
    if record.new and record.promoted_ns is not None:
        starts.append((record.promoted_ns, record.new))
    if record.by_steps:  # the built-in failover records the exact time of the promotion
        starts = starts[-1:]
    later = sorted(
        (at_ns, node) for at_ns, node in starts if at_ns > record.fault_ns and _was_promoted(record, node, at_ns)
    )
    changes = [
        next(same) for _, same in itertools.groupby([(record.from_ns, record.old), *later], key=lambda start: start[1])
    ]
    ends = [
        next((at for at, other in changes[i + 1 :] if other == node), NEVER_NS) for i, (_, node) in enumerate(changes)
    ]
    return [PrimaryTenure(record, node, at_ns, ends[i], first=not i) for i, (at_ns, node) in enumerate(changes)]


def _was_promoted(record: FailoverRecord, node: str, at_ns: int) -> bool:
    """Return whether the node was promoted. An old primary that resumes on its original timeline was not."""
    if node != record.old:
        return True
    samples = [sample for sample in record.samples.get(node, ()) if sample.role == "primary"]
    after = next((sample for sample in samples if sample.t_ns >= at_ns), None)
    return after.timeline != samples[0].timeline if after else record.new == record.old


def _find_promotion_times(samples: Sequence[NodeSample]) -> list[int]:
    """Return the time at which the node was first sampled as the primary of each timeline."""
    first: dict[int | None, int] = {}
    for sample in samples:
        if sample.role == "primary":
            first.setdefault(sample.timeline, sample.t_ns)
    return list(first.values())


@dataclass(frozen=True, slots=True)
class RowCountBounds:
    """The lower and upper bound of a row count. `most` is None if only a lower bound is known."""

    least: int
    most: int | None

    @property
    def is_exact(self) -> bool:
        return self.least == self.most


@dataclass(frozen=True, slots=True)
class NodeObservation:
    """A node's state at one moment. `surely` is a lower bound on its last LSN, and `sample` gives the upper bound."""

    sample: NodeSample
    surely: int


class LossEstimator:
    """An estimator of the acknowledged rows that each node was missing at any moment of one failover."""

    def __init__(self, record: FailoverRecord) -> None:
        self.record, self.tenures = record, find_primary_tenures(record)
        # Rely on synchronous replication for the bounds only if the audit found no lost rows.
        self.trusts_sync = (
            record.replication is not None and record.replication.guaranteed_replicas > 0 and not record.lost
        )

    def tenure_at(self, at_ns: int) -> PrimaryTenure:
        """Return the tenure of the most recently promoted primary at `at_ns`."""
        return next((tenure for tenure in reversed(self.tenures) if tenure.from_ns <= at_ns), self.tenures[0])

    def previous_tenure(self, tenure: PrimaryTenure) -> PrimaryTenure | None:
        place = self.tenures.index(tenure)
        return self.tenures[place - 1] if place else None

    def acknowledged_count(self, at_ns: int) -> int:
        return sum(rows.count_until(at_ns) for rows in self.record.confirmed.values())

    def last_sample(self, node: str, at_ns: int) -> NodeSample | None:
        """Return the node's last sample that was requested at or before `at_ns`."""
        samples = self.record.samples.get(node, ())
        place = bisect.bisect_right(samples, at_ns, key=lambda sample: sample.asked_ns)
        return samples[place - 1] if place else None

    def observe(self, node: str, at_ns: int) -> NodeObservation | None:
        """Return the node's state at `at_ns`, or None if it did not respond around that time."""
        samples, last = self.record.samples.get(node, ()), self.last_sample(node, at_ns)
        place = bisect.bisect_left(samples, at_ns, key=lambda sample: sample.asked_ns)
        following = samples[place] if place < len(samples) and samples[place].t_ns - at_ns < UNRESPONSIVE_NS else None
        fresh = last if last and at_ns - last.asked_ns < (UNRESPONSIVE_NS if following else _FRESH_NS) else None
        if fresh and (following is None or self.acknowledged_count(fresh.asked_ns) == self.acknowledged_count(at_ns)):
            late = fresh.t_ns - at_ns >= UNRESPONSIVE_NS
            return None if late else NodeObservation(fresh, fresh.wal_end)
        if following is None:
            return None
        prompt = following.t_ns - at_ns <= _FRESH_NS
        if not prompt and last and at_ns - last.asked_ns >= UNRESPONSIVE_NS:
            return None
        earlier = samples[place - 1].wal_end if place and samples[place - 1].role == "replica" else 0
        return NodeObservation(following, following.wal_end if prompt else min(earlier, following.wal_end))

    def potential_losses(self, at_ns: int) -> dict[str, RowCountBounds]:
        """Bound the number of the newest primary's rows that each other node is missing. Omit nodes without data."""
        tenure = self.tenure_at(at_ns)
        others = [node for node in self.record.nodes if node != tenure.node]
        states = {node: sighting for node in others if (sighting := self.observe(node, at_ns))}
        safe = self._find_synchronous_replicas(tenure, states, at_ns)
        by_node = {
            node: self._bound_loss_from_audit(tenure, node, at_ns) for node in others if node not in self.record.samples
        }
        by_node |= {
            node: self._bound_loss_from_sample(tenure, state, at_ns, safe=node in safe)
            for node, state in states.items()
        }
        return {node: bounds for node, bounds in by_node.items() if bounds}

    def lost_rows(self, tenure: PrimaryTenure, at_ns: int) -> RowCountBounds | None:
        """Bound the number of rows that other primaries acknowledged by `at_ns` and that this primary is missing."""
        before = self.previous_tenure(tenure)
        if before is None:
            return RowCountBounds(0, 0)
        if tenure.node == self.record.new and (missed := self.record.missed.get(tenure.node)):
            rows = sum(missed.count_until(at_ns, node) for node in missed.rows if node != tenure.node)
            return RowCountBounds(rows, rows)
        return (
            self._bound_missing_rows(before, tenure.fork_lsns[1], tenure.fork_lsns[0], at_ns)
            if tenure.fork_lsns
            else None
        )

    def _bound_loss_from_sample(
        self, tenure: PrimaryTenure, state: NodeObservation, at_ns: int, *, safe: bool
    ) -> RowCountBounds | None:
        sample, before = state.sample, self.previous_tenure(tenure)
        if sample.role == "primary" and before is not None and not tenure.is_followed_by(sample):
            return RowCountBounds(rows := tenure.confirmed.count_until(at_ns), rows)
        if sample.wal_end < 0:
            return None
        if sample.role == "primary" or tenure.is_followed_by(sample):
            if before and sample.timeline is None and sample.streams and self._is_primary(before.node, at_ns):
                return None  # there are two primaries, and the sample does not show which one the replica follows
            own = self._bound_missing_rows(tenure, sample.wal_end, state.surely, at_ns)
            own = RowCountBounds(0, 0) if safe and not own.least else own
        elif before is not None and any(
            earlier.is_followed_by(sample) for earlier in self.tenures[: self.tenures.index(tenure)]
        ):
            own = RowCountBounds(rows := tenure.confirmed.count_until(at_ns), rows)
        else:
            return None
        lost = self.lost_rows(tenure, at_ns)
        if before is None or tenure.fork_lsns is None or lost is None or sample.wal_end >= tenure.fork_lsns[0]:
            return own
        older = self._bound_missing_rows(before, sample.wal_end, state.surely, at_ns)
        assert own.most is not None
        assert older.most is not None
        assert lost.most is not None
        return RowCountBounds(own.least + max(0, older.least - lost.most), own.most + max(0, older.most - lost.least))

    def _is_primary(self, node: str, at_ns: int) -> bool:
        state = self.observe(node, at_ns)
        return state is not None and state.sample.role == "primary"

    def _bound_missing_rows(self, tenure: PrimaryTenure, at_most: int, at_least: int, at_ns: int) -> RowCountBounds:
        """Bound the number of a primary's rows missing on a node whose WAL ends between `at_least` and `at_most`."""
        least, most = tenure.min_rows_after(at_most, at_ns), tenure.max_rows_after(at_least, at_ns)
        if tenure is self.tenures[0] and len(self.tenures) == 2:
            successor = self.tenures[1]
            for node, missed in self.record.missed.items():
                ends = [] if missed.lsn is None else [missed.lsn]
                ends += successor.fork_lsns if node == successor.node and successor.fork_lsns else ()
                rows = missed.count_until(at_ns, tenure.node)
                if ends and at_most <= max(ends):
                    least = max(least, rows)
                if ends and at_least >= min(ends):
                    most = min(most, rows)
        return RowCountBounds(least, max(least, most))

    def _find_synchronous_replicas(
        self, tenure: PrimaryTenure, states: Mapping[str, NodeObservation], at_ns: int
    ) -> set[str]:
        """Return the replicas that must have every row because of synchronous replication.

        An unresponsive replica may be the one that acknowledged the commits, so each reduces the guarantee by one.
        """
        following = {
            node: state.sample.wal_end
            for node, state in states.items()
            if state.sample.role == "replica" and tenure.is_followed_by(state.sample)
        }
        unresponsive = [
            self.last_sample(node, at_ns) for node in self.record.nodes if node != tenure.node and node not in states
        ]
        unknown = sum(last is None or (last.role == "replica" and tenure.is_followed_by(last)) for last in unresponsive)
        top_lsns = sorted(following.values(), reverse=True)[
            : max(0, tenure.sync_replica_count(at_ns) - unknown) * self.trusts_sync
        ]
        return {node for node, lsn in following.items() if top_lsns and lsn >= top_lsns[-1]}

    def _bound_loss_from_audit(self, tenure: PrimaryTenure, node: str, at_ns: int) -> RowCountBounds | None:
        """Bound a node's missing rows from the audit alone, without WAL positions.

        A row that was missing at the end had been missing ever since it was acknowledged.
        """
        if tenure is not self.tenures[0]:
            return None
        if (
            self.trusts_sync
            and self.record.replication
            and self.record.replication.guaranteed_replicas >= len(self.record.nodes) - 1
        ):
            return RowCountBounds(0, 0)
        if (missed := self.record.missed.get(node)) is None:
            return None
        rows = missed.count_until(at_ns, tenure.node)
        promoted_ns = next((later.from_ns for later in self.tenures[1:2] if later.node == node), NEVER_NS)
        return RowCountBounds(rows, rows if at_ns >= min(missed.since_ns, promoted_ns - NS_PER_MS) else None)

"""Bounds on the rows that promoting a replica at a given moment would lose.

A row counts as lost if it was acknowledged by that moment but is missing in the replica's next sample. This matches a
real failover, in which the primary stops before the replicas are queried. Three sources narrow the bounds:

- The samples of WAL positions bound the LSN of each row.
- The audit, which reads a node's rows back after the failover, shows exactly which rows that node never received.
- A commit that waited for k synchronous replicas is present on the k most advanced replicas.

The bounds on LSNs are computed separately for each primary, over the rows that it acknowledged.
"""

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
    to_int_array,
)

UNRESPONSIVE_NS = NS_PER_SECOND
"""A node without a response for this long counts as unresponsive."""
_MAX_SAMPLE_AGE_NS = 100 * NS_PER_MS

_MIN_COMMIT_BYTES = 40
"""The minimum size of a commit record: a 24-byte header, a 2-byte data header and a timestamp, aligned to 8."""


class PrimaryTenure:
    """A period in which one node was the primary, with the rows that it acknowledged in that period.

    The period starts at `from_ns` and ends only if the same node is promoted again, at `until_ns`. Promoting another
    node does not end the period, because in a split brain the old primary keeps acknowledging rows.

    The LSN of each commit is not recorded, but labkit queries the primary's LSN regularly, which gives bounds:
    - A row that was acknowledged before such a query was sent has a lower LSN than the query's result.
    - A row that was sent after the query returned has a higher LSN.
    """

    def __init__(self, record: FailoverRecord, node: str, from_ns: int, until_ns: int, *, first: bool) -> None:
        self.node, self.from_ns, self._rows_per_tx = node, from_ns, record.rows_per_tx
        since_ns = -NEVER_NS if first else from_ns
        self.acknowledged = record.acknowledged.get(node, AcknowledgedRows()).between(since_ns - 1, until_ns - 1)
        samples = [s for s in record.samples.get(node, ()) if s.role == "primary" and since_ns <= s.t_ns < until_ns]
        self.timelines = {sample.timeline for sample in samples}
        self.fork_lsns: tuple[int, int] | None = None
        """The node's (replayed, received) LSNs when it was promoted, which is where its new timeline forks.

        The WAL between these two LSNs holds no commit record.
        """
        if samples and not first and samples[0].replayed > 0:
            self.fork_lsns = samples[0].replayed, samples[0].wal_end
        commits_are_flushed = record.replication is not None and record.replication.level != "off"
        self._requested_ns = to_int_array([s.asked_ns for s in samples])
        self._responded_ns = to_int_array([s.t_ns for s in samples])
        self._sync_replica_counts = [sample.waits_for for sample in samples]
        # Binary search needs ascending LSNs, but after a crash the WAL resumes from an earlier LSN. So replace
        # `_acknowledged_lsn` by its running maximum, and `_insert_lsn` by its running minimum taken from the last
        # sample backwards. Both corrections can only widen the bounds on the number of rows.
        self._acknowledged_lsn = np.maximum.accumulate(
            to_int_array([s.flushed if commits_are_flushed else s.inserted for s in samples])
        )
        self._insert_lsn = np.minimum.accumulate(to_int_array([s.inserted for s in reversed(samples)]))[::-1]

    def min_rows_after_lsn(self, lsn: int, at_ns: int) -> int:
        """Return a lower bound on the number of rows acknowledged by `at_ns` whose commit follows `lsn`."""
        rows = self.acknowledged.count_until(at_ns)
        if self.fork_lsns and lsn <= self.fork_lsns[0]:
            return rows
        sample_index = int(np.searchsorted(self._insert_lsn, lsn))
        if sample_index == len(self._insert_lsn):
            return 0
        since_ns = int(self._responded_ns[sample_index])
        return int((self.acknowledged.sent_ns[self.acknowledged.count_until(since_ns) : rows] > since_ns).sum())

    def max_rows_after_lsn(self, lsn: int, at_ns: int) -> int:
        """Return an upper bound on the number of rows acknowledged by `at_ns` whose commit follows `lsn`.

        Start with all acknowledged rows, and subtract those that a sample shows to be before `lsn`. Then cap the result
        at the number of commits that fit into the WAL written since `lsn`.
        """
        rows = self.acknowledged.count_until(at_ns)
        if samples_up_to_lsn := int(np.searchsorted(self._acknowledged_lsn, lsn, side="right")):
            rows = max(0, rows - self.acknowledged.count_until(int(self._requested_ns[samples_up_to_lsn - 1]) - 1))
        next_sample = int(np.searchsorted(self._requested_ns, at_ns))
        if next_sample < len(self._requested_ns):
            commits = -((lsn - int(self._acknowledged_lsn[next_sample])) // _MIN_COMMIT_BYTES)
            rows = min(rows, max(0, commits) * self._rows_per_tx)
        return rows

    def sync_replica_count(self, at_ns: int) -> int:
        """Return how many synchronous replicas a commit waited for around `at_ns`; an HA manager may vary the count."""
        next_sample = int(np.searchsorted(self._requested_ns, at_ns))
        return min(self._sync_replica_counts[max(0, next_sample - 1) : next_sample + 1], default=0)

    def is_followed_by(self, sample: NodeSample) -> bool:
        """Return whether the sampled node is on one of this primary's timelines; True if the timelines are unknown."""
        return sample.timeline is None or sample.timeline in self.timelines or not self.timelines


def find_primary_tenures(record: FailoverRecord) -> list[PrimaryTenure]:
    """Return the periods in which a node was primary: first the old primary's, then one for each change of primary."""
    starts = [(claim.from_ns, claim.node) for claim in record.claims]
    for node, samples in record.samples.items():
        starts += [(at_ns, node) for at_ns in _find_promotion_times(samples)]
    starts += [(int(rows.done_ns[0]), node) for node, rows in record.acknowledged.items() if len(rows.done_ns)]
    if record.new and record.promoted_ns is not None:
        starts.append((record.promoted_ns, record.new))
    if record.is_builtin_failover:  # use only `promoted_ns`, which the built-in failover records exactly
        starts = starts[-1:]
    promotions = sorted(
        (at_ns, node) for at_ns, node in starts if at_ns > record.fault_ns and _was_promoted(record, node, at_ns)
    )
    tenure_starts = [
        next(node_starts)
        for _, node_starts in itertools.groupby([(record.from_ns, record.old), *promotions], key=lambda start: start[1])
    ]
    tenure_ends = [
        next((at for at, other in tenure_starts[i + 1 :] if other == node), NEVER_NS)
        for i, (_, node) in enumerate(tenure_starts)
    ]
    return [
        PrimaryTenure(record, node, at_ns, tenure_ends[i], first=not i) for i, (at_ns, node) in enumerate(tenure_starts)
    ]


def _was_promoted(record: FailoverRecord, node: str, at_ns: int) -> bool:
    """Return whether the node was promoted; False for an old primary that merely restarted on the same timeline."""
    if node != record.old:
        return True
    samples = [sample for sample in record.samples.get(node, ()) if sample.role == "primary"]
    next_sample = next((sample for sample in samples if sample.t_ns >= at_ns), None)
    return next_sample.timeline != samples[0].timeline if next_sample else record.new == record.old


def _find_promotion_times(samples: Sequence[NodeSample]) -> list[int]:
    """Return the time at which the node was first sampled as the primary of each timeline."""
    first_time_by_timeline: dict[int | None, int] = {}
    for sample in samples:
        if sample.role == "primary":
            first_time_by_timeline.setdefault(sample.timeline, sample.t_ns)
    return list(first_time_by_timeline.values())


@dataclass(frozen=True, slots=True)
class RowCountBounds:
    """The lower and upper bound of a row count. `high` is None if only a lower bound is known."""

    low: int
    high: int | None

    @property
    def is_exact(self) -> bool:
        return self.low == self.high


@dataclass(frozen=True, slots=True)
class EstimatedNodeState:
    """A node's state at one moment. Its WAL ends between `min_lsn` and `sample.wal_end`."""

    sample: NodeSample
    min_lsn: int


class LossEstimator:
    """An estimator of the acknowledged rows that each node was missing at any moment of one failover."""

    def __init__(self, record: FailoverRecord) -> None:
        self.record, self.tenures = record, find_primary_tenures(record)
        # Assume that synchronous replicas have every acknowledged row, unless the audit found lost rows.
        self.trusts_sync = (
            record.replication is not None and record.replication.guaranteed_replicas > 0 and not record.lost
        )

    def tenure_at(self, at_ns: int) -> PrimaryTenure:
        """Return the tenure of the primary at `at_ns`. In a split brain, choose the primary that was promoted last."""
        return next((tenure for tenure in reversed(self.tenures) if tenure.from_ns <= at_ns), self.tenures[0])

    def previous_tenure(self, tenure: PrimaryTenure) -> PrimaryTenure | None:
        index = self.tenures.index(tenure)
        return self.tenures[index - 1] if index else None

    def acknowledged_count(self, at_ns: int) -> int:
        return sum(rows.count_until(at_ns) for rows in self.record.acknowledged.values())

    def last_sample(self, node: str, at_ns: int) -> NodeSample | None:
        """Return the node's last sample that was requested at or before `at_ns`."""
        samples = self.record.samples.get(node, ())
        index = bisect.bisect_right(samples, at_ns, key=lambda sample: sample.asked_ns)
        return samples[index - 1] if index else None

    def estimate_node_state(self, node: str, at_ns: int) -> EstimatedNodeState | None:
        """Return the node's state at `at_ns`, or None if it did not respond around that time."""
        samples, last = self.record.samples.get(node, ()), self.last_sample(node, at_ns)
        index = bisect.bisect_left(samples, at_ns, key=lambda sample: sample.asked_ns)
        next_sample = samples[index] if index < len(samples) and samples[index].t_ns - at_ns < UNRESPONSIVE_NS else None
        recent_sample = (
            last if last and at_ns - last.asked_ns < (UNRESPONSIVE_NS if next_sample else _MAX_SAMPLE_AGE_NS) else None
        )
        if recent_sample and (
            next_sample is None or self.acknowledged_count(recent_sample.asked_ns) == self.acknowledged_count(at_ns)
        ):
            is_late = recent_sample.t_ns - at_ns >= UNRESPONSIVE_NS
            return None if is_late else EstimatedNodeState(recent_sample, recent_sample.wal_end)
        if next_sample is None:
            return None
        is_timely = next_sample.t_ns - at_ns <= _MAX_SAMPLE_AGE_NS
        if not is_timely and last and at_ns - last.asked_ns >= UNRESPONSIVE_NS:
            return None
        earlier_lsn = samples[index - 1].wal_end if index and samples[index - 1].role == "replica" else 0
        return EstimatedNodeState(
            next_sample, next_sample.wal_end if is_timely else min(earlier_lsn, next_sample.wal_end)
        )

    def estimate_promotion_losses(self, at_ns: int) -> dict[str, RowCountBounds]:
        """Return bounds on the rows that promoting each non-primary node at `at_ns` would lose, if it has data."""
        tenure = self.tenure_at(at_ns)
        others = [node for node in self.record.nodes if node != tenure.node]
        observations = {node: observation for node in others if (observation := self.estimate_node_state(node, at_ns))}
        synchronous = self._find_synchronous_replicas(tenure, observations, at_ns)
        by_node = {
            node: self._bound_loss_from_audit(tenure, node, at_ns) for node in others if node not in self.record.samples
        }
        by_node |= {
            node: self._bound_loss_from_sample(tenure, observation, at_ns, safe=node in synchronous)
            for node, observation in observations.items()
        }
        return {node: bounds for node, bounds in by_node.items() if bounds}

    def estimate_lost_row_count(self, tenure: PrimaryTenure, at_ns: int) -> RowCountBounds | None:
        """Return bounds on the number of rows lost up to `at_ns` because `tenure.node` was promoted.

        These are the rows that other primaries acknowledged, but that this node does not have.
        """
        previous = self.previous_tenure(tenure)
        if previous is None:
            return RowCountBounds(0, 0)
        if tenure.node == self.record.new and (missed := self.record.missing_rows.get(tenure.node)):
            rows = sum(missed.count_until(at_ns, node) for node in missed.rows if node != tenure.node)
            return RowCountBounds(rows, rows)
        if not tenure.fork_lsns:
            return None
        return self._bound_missing_rows(previous, tenure.fork_lsns[1], tenure.fork_lsns[0], at_ns)

    def _bound_loss_from_sample(
        self, tenure: PrimaryTenure, observation: EstimatedNodeState, at_ns: int, *, safe: bool
    ) -> RowCountBounds | None:
        sample, previous = observation.sample, self.previous_tenure(tenure)
        if sample.role == "primary" and previous is not None and not tenure.is_followed_by(sample):
            return RowCountBounds(rows := tenure.acknowledged.count_until(at_ns), rows)
        if sample.wal_end < 0:
            return None
        if sample.role == "primary" or tenure.is_followed_by(sample):
            if previous and sample.timeline is None and sample.streams and self._is_primary(previous.node, at_ns):
                return None  # there are two primaries, and the sample does not show which one the replica follows
            missing_new_rows = self._bound_missing_rows(tenure, sample.wal_end, observation.min_lsn, at_ns)
            missing_new_rows = RowCountBounds(0, 0) if safe and not missing_new_rows.low else missing_new_rows
        elif previous is not None and any(
            earlier.is_followed_by(sample) for earlier in self.tenures[: self.tenures.index(tenure)]
        ):
            missing_new_rows = RowCountBounds(rows := tenure.acknowledged.count_until(at_ns), rows)
        else:
            return None
        lost = self.estimate_lost_row_count(tenure, at_ns)
        if previous is None or tenure.fork_lsns is None or lost is None or sample.wal_end >= tenure.fork_lsns[0]:
            return missing_new_rows
        missing_old_rows = self._bound_missing_rows(previous, sample.wal_end, observation.min_lsn, at_ns)
        assert missing_new_rows.high is not None
        assert missing_old_rows.high is not None
        assert lost.high is not None
        return RowCountBounds(
            missing_new_rows.low + max(0, missing_old_rows.low - lost.high),
            missing_new_rows.high + max(0, missing_old_rows.high - lost.low),
        )

    def _is_primary(self, node: str, at_ns: int) -> bool:
        observation = self.estimate_node_state(node, at_ns)
        return observation is not None and observation.sample.role == "primary"

    def _bound_missing_rows(self, tenure: PrimaryTenure, max_lsn: int, min_lsn: int, at_ns: int) -> RowCountBounds:
        """Return bounds on how many of one primary's acknowledged rows are missing on another node.

        `tenure` identifies the primary. The other node's WAL ends somewhere between `min_lsn` and `max_lsn`.
        """
        min_rows, max_rows = tenure.min_rows_after_lsn(max_lsn, at_ns), tenure.max_rows_after_lsn(min_lsn, at_ns)
        if tenure is self.tenures[0] and len(self.tenures) == 2:
            successor = self.tenures[1]
            for node, missed in self.record.missing_rows.items():
                audited_lsns = [] if missed.lsn is None else [missed.lsn]
                audited_lsns += successor.fork_lsns if node == successor.node and successor.fork_lsns else ()
                rows = missed.count_until(at_ns, tenure.node)
                if audited_lsns and max_lsn <= max(audited_lsns):
                    min_rows = max(min_rows, rows)
                if audited_lsns and min_lsn >= min(audited_lsns):
                    max_rows = min(max_rows, rows)
        return RowCountBounds(min_rows, max(min_rows, max_rows))

    def _find_synchronous_replicas(
        self, tenure: PrimaryTenure, observations: Mapping[str, EstimatedNodeState], at_ns: int
    ) -> set[str]:
        """Return the replicas that must have every row because of synchronous replication.

        If commits wait for k replicas, those are the k most advanced ones. An unresponsive replica may be among them,
        so k is reduced by one for each unresponsive replica.
        """
        lsn_by_follower = {
            node: observation.sample.wal_end
            for node, observation in observations.items()
            if observation.sample.role == "replica" and tenure.is_followed_by(observation.sample)
        }
        unresponsive = [
            self.last_sample(node, at_ns)
            for node in self.record.nodes
            if node != tenure.node and node not in observations
        ]
        unknown_count = sum(
            last is None or (last.role == "replica" and tenure.is_followed_by(last)) for last in unresponsive
        )
        guaranteed = max(0, tenure.sync_replica_count(at_ns) - unknown_count) if self.trusts_sync else 0
        top_lsns = sorted(lsn_by_follower.values(), reverse=True)[:guaranteed]
        return {node for node, lsn in lsn_by_follower.items() if top_lsns and lsn >= top_lsns[-1]}

    def _bound_loss_from_audit(self, tenure: PrimaryTenure, node: str, at_ns: int) -> RowCountBounds | None:
        """Bound a node's missing rows from the audit alone, without WAL positions.

        If the final audit did not find a row on the node, the node did not have it at any earlier time either.
        """
        if tenure is not self.tenures[0]:
            return None
        replication = self.record.replication
        if self.trusts_sync and replication and replication.guaranteed_replicas >= len(self.record.nodes) - 1:
            return RowCountBounds(0, 0)
        if (missed := self.record.missing_rows.get(node)) is None:
            return None
        rows = missed.count_until(at_ns, tenure.node)
        promoted_ns = next((later.from_ns for later in self.tenures[1:2] if later.node == node), NEVER_NS)
        return RowCountBounds(rows, rows if at_ns >= min(missed.since_ns, promoted_ns - NS_PER_MS) else None)

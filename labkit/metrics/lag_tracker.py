"""Replica lag from successive samples of WAL positions, which also covers replicas that send no feedback.

pg_stat_replication.replay_lag changes only when a replica reports its position. For a partitioned, frozen or stopped
replica it keeps its last value, and after wal_sender_timeout the row disappears. The primary's earlier samples still
show how long the WAL that the replica lacks has existed. Cascaded replicas and logical subscribers are measured against
the same samples. The age of WAL from before the first sample comes from `Cluster.lag`. A replica that has diverged
from the primary has no lag.
"""

import bisect
import contextlib
import time
from collections.abc import Collection, Container, Iterator, Mapping
from typing import NamedTuple

from labkit.clusters.cluster import Cluster
from labkit.clusters.replication.subscriptions import LogicalSlot, select_external_slots
from labkit.clusters.replication.timeline_history import is_outside_history
from labkit.clusters.replication.wal import PAGE_BYTES
from labkit.errors import ClusterError
from labkit.metrics.probe import Reading


class ReplicaFeedback(NamedTuple):
    """A replica's row of pg_stat_replication."""

    flush_lsn: int
    replay_lsn: int
    replay_lag_s: float | None
    flush_lag_s: float | None = None


class PrimarySample(NamedTuple):
    """A primary's WAL positions at the monotonic time `at_s`."""

    at_s: float
    written_lsn: int
    flushed_lsn: int
    timeline: int = 1
    recovery_end_lsn: int | None = None  # pg_last_wal_replay_lsn(); after a promotion, where the timeline forked


class ReplicationState(NamedTuple):
    """A member's WAL senders and replication slots."""

    feedback: Mapping[str, ReplicaFeedback]  # by node
    restart_lsns: Mapping[str, int | None]  # by slot
    logical_slots: Collection[LogicalSlot] = ()


class InitialLag(NamedTuple):
    """A node's lag at the monotonic time `at_s`, before sampling began, when the primary was at `written_lsn`."""

    at_s: float
    written_lsn: int
    lag_bytes: int
    lag_s: float

    def estimate_lag_s(self, replica: ReplicaFeedback, now_s: float) -> float:
        """Return the age of the oldest WAL from before `at_s` that the node still lacks; 0 if there is none.

        The age is exact until the node advances. From then on, its replay_lag applies if it reports one, and otherwise
        the age is interpolated by LSN.
        """
        missing_share = min(1.0, (self.written_lsn - replica.replay_lsn) / self.lag_bytes)
        if missing_share <= 0 or (missing_share < 1 and replica.replay_lag_s):
            return 0.0
        return now_s - self.at_s + missing_share * self.lag_s


def read_initial_lags(cluster: Cluster) -> dict[str, InitialLag]:
    """Return the lag of each node that is already behind; none if the primary is down."""
    with contextlib.suppress(ClusterError):
        if behind := {lag.name: (lag.lag_bytes, lag.lag_s) for lag in cluster.lag() if lag.lag_bytes and lag.lag_s}:
            at_s, written_lsn = time.monotonic(), cluster.primary().lsn().written or 0
            return {name: InitialLag(at_s, written_lsn, *lag) for name, lag in behind.items()}
    return {}


class LagTracker:
    """The WAL positions that the probes of one cluster have sampled, from which it computes each node's lag.

    A direct standby's lag is known from the primary's sample alone. That of any other node needs the samples of several
    nodes, so `finish_tick` computes it.
    """

    def __init__(self, initial_lags: Mapping[str, InitialLag] | None = None) -> None:
        self._initial_lags = initial_lags or {}
        self.latest_lags_s = {node: lag.lag_s for node, lag in self._initial_lags.items()}
        self.diverged_nodes: set[str] = set()
        self._is_copying: dict[str, bool] = {}
        self._histories: dict[str, list[PrimarySample]] = {}  # for each primary, the first sample of each flushed LSN
        self._responsive_primaries: set[str] = set()
        self._replay_lsns: dict[str, int] = {}
        self._own_positions: dict[str, tuple[int | None, int]] = {}  # each replica's timeline and replay LSN
        self._subscribed_slots: dict[str, Container[str]] = {}
        self._tick_primary: tuple[str, PrimarySample, Collection[str]] | None = None
        self._tick_states: dict[str, ReplicationState] = {}

    def record_replica(
        self, node: str, replay_lsn: int, state: ReplicationState | None = None, timeline: int | None = None
    ) -> None:
        """Record a replica's own pg_last_wal_replay_lsn(), and the state of the nodes that replicate from it."""
        self._histories.pop(node, None)
        self._responsive_primaries.discard(node)
        self._subscribed_slots.pop(node, None)
        self._replay_lsns[node] = replay_lsn
        self._own_positions[node] = timeline, replay_lsn
        self._tick_states[node] = state or ReplicationState({}, {})

    def record_subscriber(self, node: str, slots: Container[str], *, is_copying: bool = False) -> None:
        """Record the slots of a standalone node's subscriptions. Its lag is unknown while it `is_copying` a table."""
        self._subscribed_slots[node], self._is_copying[node] = slots, is_copying

    def record_failure(self, node: str) -> None:
        """Record that a node could not be queried."""
        self._responsive_primaries.discard(node)

    def record_primary(
        self, node: str, sample: PrimarySample, state: ReplicationState, replicas: Collection[str]
    ) -> list[Reading]:
        """Record a sample of a primary, and return the lag of its direct standbys. `replicas` are all other members."""
        self._responsive_primaries.add(node)
        if node not in self._histories:  # A promoted replica continues the WAL of the old primary.
            inherited = next(reversed(self._histories.values()), [])
            fork_lsn = sample.recovery_end_lsn or sample.flushed_lsn
            self._histories[node] = [earlier for earlier in inherited if earlier.flushed_lsn <= fork_lsn]
            if inherited:
                self._initial_lags = {
                    name: lag for name, lag in self._initial_lags.items() if lag.written_lsn <= fork_lsn
                }
        history = self._histories[node]
        if not history or sample.flushed_lsn > history[-1].flushed_lsn:
            history.append(sample)
        self._tick_primary, self._tick_states[node] = (node, sample, replicas), state
        self._replay_lsns |= {replica: row.replay_lsn for replica, row in state.feedback.items()}
        return [reading for item in state.feedback.items() for reading in self._compute_lag(*item, sample, history)]

    def finish_tick(self) -> tuple[float, list[Reading]]:
        """Return the time of the primary's sample, and the lag of the nodes that are not its direct standbys."""
        sampled, states = self._tick_primary, self._tick_states
        self._tick_primary, self._tick_states = None, {}
        if sampled is None or self._responsive_primaries != {sampled[0]}:
            return 0.0, []
        primary, sample, replicas = sampled
        indirect = [name for name in replicas if name not in states[primary].feedback and name not in self._histories]
        rows = [*self._locate_replicas(indirect, primary, states), *self._locate_subscribers(primary, states)]
        history = self._histories[primary]
        return sample.at_s, [reading for item in rows for reading in self._compute_lag(*item, sample, history)]

    def _locate_replicas(
        self, replicas: Collection[str], primary: str, states: Mapping[str, ReplicationState]
    ) -> Iterator[tuple[str, ReplicaFeedback]]:
        """Yield the position of each cascaded or disconnected replica: the last one known, or else its slot's."""
        links = {name: (upstream, row) for upstream, state in states.items() for name, row in state.feedback.items()}
        for replica in replicas:
            upstream, row = links.get(replica, (primary, None))
            if row and replica not in states:
                self._replay_lsns[replica] = row.replay_lsn
            slot_lsns = [lsn for state in states.values() if (lsn := state.restart_lsns.get(replica)) is not None]
            if (lsn := self._replay_lsns.get(replica, max(slot_lsns, default=None))) is None:
                continue
            # A replica measures replay_lag only from itself, so add the flush_lag of each link up to the primary.
            lag_s, unvisited = (row.replay_lag_s or 0.0) if row else 0.0, dict(links)
            while upstream in unvisited:
                upstream, link = unvisited.pop(upstream)
                lag_s += link.flush_lag_s or 0.0
            is_connected = row is not None and upstream == primary
            yield replica, ReplicaFeedback(row.flush_lsn if row else lsn, lsn, lag_s if is_connected else None)

    def _locate_subscribers(
        self, primary: str, states: Mapping[str, ReplicationState]
    ) -> Iterator[tuple[str, ReplicaFeedback]]:
        """Yield the position of each subscriber's slowest subscription. An external subscriber is `slot NAME`."""
        # The primary comes last, because a replica may hold a synchronized copy of its slot.
        slots = {slot.slot_name: slot for state in (*states.values(), states[primary]) for slot in state.logical_slots}
        external = select_external_slots(slots.values(), self._subscribed_slots.values())
        subscribers = self._subscribed_slots | {name: {slot.slot_name} for name, slot in external.items()}
        for node, names in subscribers.items():
            own = [slot for name, slot in slots.items() if name in names]
            if own and not self._is_copying.get(node):
                lsn = min(slot.lsn for slot in own)
                yield node, ReplicaFeedback(lsn, lsn, max(slot.replay_lag_s or 0.0 for slot in own))

    def _has_diverged(self, node: str, row: ReplicaFeedback, sample: PrimarySample) -> bool:
        timeline, lsn = self._own_positions.get(node, (None, 0))
        if is_outside_history(timeline, lsn, sample.timeline, sample.recovery_end_lsn or sample.written_lsn):
            return True
        # A streaming replica may be ahead merely because it was sampled after the primary.
        return sample.timeline > 1 and row.replay_lag_s is None and row.replay_lsn > sample.written_lsn

    def _compute_lag(
        self, node: str, row: ReplicaFeedback, sample: PrimarySample, history: list[PrimarySample]
    ) -> list[Reading]:
        if self._has_diverged(node, row, sample):
            self.diverged_nodes.add(node)
            return []
        lag_bytes = max(0, sample.written_lsn - row.replay_lsn)
        # On an idle primary, replay_lag keeps the value of the last write for a while.
        is_writing = history[-1] is sample
        reported_s = (row.replay_lag_s or 0.0) if lag_bytes or is_writing else 0.0
        lag_s = max(reported_s, _compute_missing_wal_age_s(history, row, sample.at_s))
        if lag_bytes and (initial := self._initial_lags.get(node)):
            lag_s = max(lag_s, initial.estimate_lag_s(row, sample.at_s))
        self.latest_lags_s[node] = lag_s
        return [(node, "lag_bytes", float(lag_bytes)), (node, "lag_s", lag_s)]


def _compute_missing_wal_age_s(history: list[PrimarySample], replica: ReplicaFeedback, now_s: float) -> float:
    """Return the seconds since the first sample with WAL that the replica has not replayed; 0 if there is none.

    The true age is higher by up to one sampling interval, or more if that WAL is older than the first sample.
    """
    index = bisect.bisect_right(history, replica.replay_lsn, key=lambda sample: sample.flushed_lsn)
    if index == len(history):
        return 0.0
    # The WAL writer flushes whole pages, so flushed WAL may end inside a record, which no replica can replay yet.
    lsn = history[index].flushed_lsn
    ends_inside_record = lsn == history[-1].flushed_lsn == replica.flush_lsn and lsn % PAGE_BYTES == 0
    return 0.0 if ends_inside_record else now_s - history[index].at_s

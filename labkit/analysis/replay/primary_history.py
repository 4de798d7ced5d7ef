"""The sequence of primaries during a failover, and bounds on the LSNs of the rows that each acknowledged."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import numpy as np

from labkit.analysis.replay.failover_record import NEVER, AcknowledgedRows, FailoverRecord, NodeSample, int_array

_MIN_COMMIT_BYTES = 40
"""The minimum size of a commit record: a 24-byte header, a 2-byte data header and a timestamp, aligned to 8."""


class PrimaryTenure:
    """A node's period as primary, from `from_ns` on. `until_ns` is the start of the same node's next tenure.

    Commit LSNs are not recorded, but each sample of the primary bounds them. A row acknowledged before the sample was
    requested precedes the sampled LSN, and a row sent after the sample's response follows it.
    """

    def __init__(self, record: FailoverRecord, node: str, from_ns: int, until_ns: int, *, first: bool) -> None:
        self.node, self.from_ns, self._rows_per_tx = node, from_ns, record.rows_per_tx
        since_ns = -NEVER if first else from_ns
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
        # After a crash the WAL resumes from an earlier LSN. Make both series monotonic, each conservatively.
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


def find_tenures(record: FailoverRecord) -> list[PrimaryTenure]:
    """Return the old primary's tenure, followed by one for each promotion of a different node."""
    starts = [(claim.from_ns, claim.node) for claim in record.claims]
    for node, samples in record.samples.items():
        starts += [(at_ns, node) for at_ns in _promotion_times(samples)]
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
    ends = [next((at for at, other in changes[i + 1 :] if other == node), NEVER) for i, (_, node) in enumerate(changes)]
    return [PrimaryTenure(record, node, at_ns, ends[i], first=not i) for i, (at_ns, node) in enumerate(changes)]


def _was_promoted(record: FailoverRecord, node: str, at_ns: int) -> bool:
    """Return whether the node was promoted. An old primary that resumes on its original timeline was not."""
    if node != record.old:
        return True
    samples = [sample for sample in record.samples.get(node, ()) if sample.role == "primary"]
    after = next((sample for sample in samples if sample.t_ns >= at_ns), None)
    return after.timeline != samples[0].timeline if after else record.new == record.old


def _promotion_times(samples: Sequence[NodeSample]) -> list[int]:
    """Return the time at which the node was first sampled as the primary of each timeline."""
    first: dict[int | None, int] = {}
    for sample in samples:
        if sample.role == "primary":
            first.setdefault(sample.timeline, sample.t_ns)
    return list(first.values())

"""Who was the primary when, and where in its WAL the rows lie that it confirmed."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import numpy as np

from labkit.analysis.replay.facts import NEVER, Confirmed, NodeSample, Takeover, numbers

_COMMIT_BYTES = 40
"""The least that a commit takes in the WAL: a header of 24 bytes, 2 before its data and 8 of time, aligned to 8."""


class Tenure:
    """A node as the newest primary, from `from_ns` on. `until_ns`: when it became that again, after another one.

    No commit's LSN is recorded, but each sample of the primary bounds it. A row that was confirmed before the question
    lies before the LSN of the answer, and a row that was sent after the answer lies behind it.
    """

    def __init__(self, of: Takeover, node: str, from_ns: int, until_ns: int, *, first: bool) -> None:
        self.node, self.from_ns, self._rows_per_tx = node, from_ns, of.rows_per_tx
        since_ns = -NEVER if first else from_ns
        self.confirmed = of.confirmed.get(node, Confirmed()).between(since_ns - 1, until_ns - 1)
        mine = [s for s in of.samples.get(node, ()) if s.role == "primary" and since_ns <= s.t_ns < until_ns]
        self.timelines = {sample.timeline for sample in mine}
        self.forked: tuple[int, int] | None = None
        """What it had replayed and received when it was promoted; no commit lies between the two."""
        if mine and not first and mine[0].replayed > 0:
            self.forked = mine[0].replayed, mine[0].has
        flushes = of.replication is not None and of.replication.level != "off"
        self._asked, self._answered = numbers([s.asked_ns for s in mine]), numbers([s.t_ns for s in mine])
        self._waits_for = [sample.waits_for for sample in mine]
        # After a crash the WAL goes on from an earlier place. Both are made to rise, each to its safe side.
        self._confirmed_to = np.maximum.accumulate(numbers([s.flushed if flushes else s.inserted for s in mine]))
        self._sent_from = np.minimum.accumulate(numbers([s.inserted for s in reversed(mine)]))[::-1]

    def least_behind(self, lsn: int, at_ns: int) -> int:
        """How many of the rows that were confirmed by then lie behind that LSN for certain."""
        rows = self.confirmed.by(at_ns)
        if self.forked and lsn <= self.forked[0]:
            return rows
        reached = int(np.searchsorted(self._sent_from, lsn))
        if reached == len(self._sent_from):
            return 0
        since_ns = int(self._answered[reached])
        return int((self.confirmed.sent_ns[self.confirmed.by(since_ns) : rows] > since_ns).sum())

    def most_behind(self, lsn: int, at_ns: int) -> int:
        """How many may lie behind it: those that no sample puts before it, and no more than there is room for."""
        rows = self.confirmed.by(at_ns)
        if within := int(np.searchsorted(self._confirmed_to, lsn, side="right")):
            rows = max(0, rows - self.confirmed.by(int(self._asked[within - 1]) - 1))
        after = int(np.searchsorted(self._asked, at_ns))
        if after < len(self._asked):
            commits = -((lsn - int(self._confirmed_to[after])) // _COMMIT_BYTES)
            rows = min(rows, max(0, commits) * self._rows_per_tx)
        return rows

    def waits_for(self, at_ns: int) -> int:
        """For how many replicas its commits waited around that moment, by its own word. A manager may change that."""
        after = int(np.searchsorted(self._asked, at_ns))
        return min(self._waits_for[max(0, after - 1) : after + 1], default=0)

    def is_followed(self, sample: NodeSample) -> bool:
        """Whether a node's WAL is of this history, as far as the node says."""
        return sample.timeline is None or sample.timeline in self.timelines or not self.timelines


def tenures(of: Takeover) -> list[Tenure]:
    """The old primary's, and one for every promotion of another node."""
    begins = [(claim.from_ns, claim.node) for claim in of.claims]
    for node, mine in of.samples.items():
        begins += [(at_ns, node) for at_ns in _promotions(mine)]
    begins += [(int(rows.done_ns[0]), node) for node, rows in of.confirmed.items() if len(rows.done_ns)]
    if of.new and of.promoted_ns is not None:
        begins.append((of.promoted_ns, of.new))
    if of.by_steps:  # its steps know better
        begins = begins[-1:]
    later = sorted((at_ns, node) for at_ns, node in begins if at_ns > of.fault_ns and _is_new(of, node, at_ns))
    changes = [next(same) for _, same in itertools.groupby([(of.from_ns, of.old), *later], key=lambda each: each[1])]
    again = [
        next((at for at, other in changes[i + 1 :] if other == node), NEVER) for i, (_, node) in enumerate(changes)
    ]
    return [Tenure(of, node, at_ns, again[i], first=not i) for i, (at_ns, node) in enumerate(changes)]


def _is_new(of: Takeover, node: str, at_ns: int) -> bool:
    """An old primary that wakes up beside its successor was not promoted: it is on its timeline still."""
    if node != of.old:
        return True
    mine = [sample for sample in of.samples.get(node, ()) if sample.role == "primary"]
    after = next((sample for sample in mine if sample.t_ns >= at_ns), None)
    return after.timeline != mine[0].timeline if after else of.new == of.old


def _promotions(samples: Sequence[NodeSample]) -> list[int]:
    """When it was first seen as the primary of each timeline."""
    first: dict[int | None, int] = {}
    for sample in samples:
        if sample.role == "primary":
            first.setdefault(sample.timeline, sample.t_ns)
    return list(first.values())

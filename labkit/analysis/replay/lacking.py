"""What a promotion would cost at a moment: the rows confirmed by then that a replica lacked when it was asked next.

That is the order of a failover too: the primary stops, and then the replicas are asked. Three things are known, and
each narrows the bounds. The samples bound where in the WAL a row lies. Rows that were looked up on a node say exactly
what is lacking at that node's last LSN. And commits that wait for k replicas are on the k that have come furthest.
"""

from __future__ import annotations

import bisect
from collections.abc import Mapping
from dataclasses import dataclass

from labkit.analysis.replay.facts import MS, NEVER, SECOND, NodeSample, Takeover
from labkit.analysis.replay.reigns import Tenure, tenures

SILENT_NS = SECOND
"""A node that has given no answer for so long does not answer."""
_PROMPT_NS = 100 * MS


@dataclass(frozen=True, slots=True)
class Bounds:
    """A number of rows; `most` is None where only a lower bound is known."""

    least: int
    most: int | None

    @property
    def is_exact(self) -> bool:
        return self.least == self.most


@dataclass(frozen=True, slots=True)
class Sighting:
    """A node at a moment. Its WAL had come at most as far as `sample` says, and at least to `surely`."""

    sample: NodeSample
    surely: int


class Lacking:
    """What each node lacked, at any moment of one failover."""

    def __init__(self, of: Takeover) -> None:
        self.of, self.tenures = of, tenures(of)
        # A promise that the audit found broken proves nothing.
        self.trusts = of.replication is not None and of.replication.promises > 0 and not of.lost

    def tenure(self, at_ns: int) -> Tenure:
        """That of the newest primary."""
        return next((each for each in reversed(self.tenures) if each.from_ns <= at_ns), self.tenures[0])

    def before(self, tenure: Tenure) -> Tenure | None:
        place = self.tenures.index(tenure)
        return self.tenures[place - 1] if place else None

    def confirmed(self, at_ns: int) -> int:
        return sum(rows.by(at_ns) for rows in self.of.confirmed.values())

    def last(self, node: str, at_ns: int) -> NodeSample | None:
        """Its last answer to a question that was asked by then."""
        mine = self.of.samples.get(node, ())
        place = bisect.bisect_right(mine, at_ns, key=lambda sample: sample.asked_ns)
        return mine[place - 1] if place else None

    def sighting(self, node: str, at_ns: int) -> Sighting | None:
        """None if it gave no answer around that moment."""
        mine, last = self.of.samples.get(node, ()), self.last(node, at_ns)
        place = bisect.bisect_left(mine, at_ns, key=lambda sample: sample.asked_ns)
        following = mine[place] if place < len(mine) and mine[place].t_ns - at_ns < SILENT_NS else None
        fresh = last if last and at_ns - last.asked_ns < (SILENT_NS if following else _PROMPT_NS) else None
        if fresh and (following is None or self.confirmed(fresh.asked_ns) == self.confirmed(at_ns)):
            late = fresh.t_ns - at_ns >= SILENT_NS
            return None if late else Sighting(fresh, fresh.has)
        if following is None:
            return None
        prompt = following.t_ns - at_ns <= _PROMPT_NS
        if not prompt and last and at_ns - last.asked_ns >= SILENT_NS:
            return None
        earlier = mine[place - 1].has if place and mine[place - 1].role == "replica" else 0
        return Sighting(following, following.has if prompt else min(earlier, following.has))

    def prices(self, at_ns: int) -> dict[str, Bounds]:
        """Of the newest primary's rows, those that each other node lacks; no entry where nothing is known."""
        tenure = self.tenure(at_ns)
        others = [node for node in self.of.nodes if node != tenure.node]
        seen = {node: sighting for node in others if (sighting := self.sighting(node, at_ns))}
        safe = self._safe(tenure, seen, at_ns)
        found = {node: self._looked_up(tenure, node, at_ns) for node in others if node not in self.of.samples}
        found |= {node: self._price(tenure, each, at_ns, safe=node in safe) for node, each in seen.items()}
        return {node: bounds for node, bounds in found.items() if bounds}

    def gone(self, tenure: Tenure, at_ns: int) -> Bounds | None:
        """The rows that others have confirmed by then, and that this primary has not."""
        before = self.before(tenure)
        if before is None:
            return Bounds(0, 0)
        if tenure.node == self.of.new and (missed := self.of.missed.get(tenure.node)):
            rows = sum(missed.by(at_ns, node) for node in missed.rows if node != tenure.node)
            return Bounds(rows, rows)
        return self._behind(before, tenure.forked[1], tenure.forked[0], at_ns) if tenure.forked else None

    def _price(self, tenure: Tenure, seen: Sighting, at_ns: int, *, safe: bool) -> Bounds | None:
        sample, before = seen.sample, self.before(tenure)
        if sample.role == "primary" and before is not None and not tenure.is_followed(sample):
            return Bounds(rows := tenure.confirmed.by(at_ns), rows)
        if sample.has < 0:
            return None
        if sample.role == "primary" or tenure.is_followed(sample):
            if before and sample.timeline is None and sample.streams and self._serves(before.node, at_ns):
                return None  # there are two primaries, and it does not say which it follows
            own = self._behind(tenure, sample.has, seen.surely, at_ns)
            own = Bounds(0, 0) if safe and not own.least else own
        elif before is not None and any(
            each.is_followed(sample) for each in self.tenures[: self.tenures.index(tenure)]
        ):
            own = Bounds(rows := tenure.confirmed.by(at_ns), rows)
        else:
            return None
        gone = self.gone(tenure, at_ns)
        if before is None or tenure.forked is None or gone is None or sample.has >= tenure.forked[0]:
            return own
        older = self._behind(before, sample.has, seen.surely, at_ns)
        assert own.most is not None
        assert older.most is not None
        assert gone.most is not None
        return Bounds(own.least + max(0, older.least - gone.most), own.most + max(0, older.most - gone.least))

    def _serves(self, node: str, at_ns: int) -> bool:
        seen = self.sighting(node, at_ns)
        return seen is not None and seen.sample.role == "primary"

    def _behind(self, tenure: Tenure, at_most: int, at_least: int, at_ns: int) -> Bounds:
        """The rows of a primary that a node lacks whose WAL ends between two LSNs."""
        least, most = tenure.least_behind(at_most, at_ns), tenure.most_behind(at_least, at_ns)
        if tenure is self.tenures[0] and len(self.tenures) == 2:
            successor = self.tenures[1]
            for node, missed in self.of.missed.items():
                ends = [] if missed.lsn is None else [missed.lsn]
                ends += successor.forked if node == successor.node and successor.forked else ()
                rows = missed.by(at_ns, tenure.node)
                if ends and at_most <= max(ends):
                    least = max(least, rows)
                if ends and at_least >= min(ends):
                    most = min(most, rows)
        return Bounds(least, max(least, most))

    def _safe(self, tenure: Tenure, seen: Mapping[str, Sighting], at_ns: int) -> set[str]:
        """The replicas that have every row because commits waited. They may have waited for one that is silent."""
        following = {
            node: each.sample.has
            for node, each in seen.items()
            if each.sample.role == "replica" and tenure.is_followed(each.sample)
        }
        silent = [self.last(node, at_ns) for node in self.of.nodes if node != tenure.node and node not in seen]
        unknown = sum(last is None or (last.role == "replica" and tenure.is_followed(last)) for last in silent)
        enough = sorted(following.values(), reverse=True)[: max(0, tenure.waits_for(at_ns) - unknown) * self.trusts]
        return {node for node, lsn in following.items() if enough and lsn >= enough[-1]}

    def _looked_up(self, tenure: Tenure, node: str, at_ns: int) -> Bounds | None:
        """Without positions: a row that it lacked at the end, it lacked from the moment at which that was confirmed."""
        if tenure is not self.tenures[0]:
            return None
        if self.trusts and self.of.replication and self.of.replication.promises >= len(self.of.nodes) - 1:
            return Bounds(0, 0)
        if (missed := self.of.missed.get(node)) is None:
            return None
        rows = missed.by(at_ns, tenure.node)
        promoted_ns = next((each.from_ns for each in self.tenures[1:2] if each.node == node), NEVER)
        return Bounds(rows, rows if at_ns >= min(missed.since_ns, promoted_ns - MS) else None)

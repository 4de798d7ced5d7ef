"""The servers of a recorded failover at one moment, as the picture draws them."""

from __future__ import annotations

import dataclasses
import itertools

from labkit.analysis.animation import Phrase, Price, ServerView, bad, counted
from labkit.analysis.replay.facts import MS, NEVER, Takeover
from labkit.analysis.replay.lacking import Bounds, Lacking

_DEMOTED = "no longer the primary"
_AWAY_NS = 300 * MS
_ASKED_EVERY_NS = 150 * MS  # by those who note claims


class Tableau:
    """The servers at any moment. `recovered_ns`: when the node that the fault stopped answered again."""

    def __init__(self, lacking: Lacking) -> None:
        self.lacking, self.of = lacking, lacking.of
        self.recovered_ns = _recovered(self.of)

    def servers(self, at_ns: int) -> tuple[ServerView, ...]:
        lacking, tenure = self.lacking, self.lacking.tenure(at_ns)
        views = [self._standing(node, at_ns) for node in self.of.nodes]
        serving = [view.name for view in views if view.role == "primary" and view.state == "up"]
        gone, prices = lacking.gone(tenure, at_ns), lacking.prices(at_ns)
        rows = lacking.confirmed(at_ns) - (gone.least if gone else 0)
        two = len(serving) > 1 and tenure.node in serving
        filled = []
        for view in views:
            if view.name == tenure.node and view.role == "replica":
                view = dataclasses.replace(self._primary(view, rows, 0), caption=view.caption or _DEMOTED)
            elif view.name == tenure.node:
                view = self._primary(view, rows, tenure.confirmed.by(at_ns) * two)
            elif view.role == "primary":
                own = lacking.confirmed(at_ns) - tenure.confirmed.by(at_ns)
                view = self._primary(view, own, gone.least if gone and view.state == "up" else 0)
            else:
                view = self._replica(self._wired(view, serving, at_ns), rows, prices.get(view.name))
            filled.append(view)
        return tuple(_not_behind(view, filled) for view in filled)

    def is_harmed(self, at_ns: int) -> bool:
        return self.of.fault_ns <= at_ns < self.recovered_ns

    def _standing(self, node: str, at_ns: int) -> ServerView:
        """Role, state and positions."""
        of, seen = self.of, self.lacking.sighting(node, at_ns)
        harmed = node == of.victim and self.is_harmed(at_ns)
        stopped = harmed and (of.harm.state != "up" or of.by_steps)
        sample = self.lacking.last(node, of.fault_ns) if stopped else seen.sample if seen else None
        sample = sample or self.lacking.last(node, at_ns)
        if stopped or at_ns < of.fault_ns:
            is_primary = node == of.old
        elif node == self.lacking.tenure(at_ns).node != of.old:
            is_primary = sample is None or sample.role == "primary" or not self._has_served(node, at_ns)
        elif not any(each.node == node and each.from_ns <= at_ns for each in self.lacking.tenures):
            is_primary = False
        else:
            is_primary = sample.role == "primary" if sample else self._claims(node, at_ns)
        view = ServerView(node, "primary" if is_primary else "replica")
        if sample is not None:
            lsn = sample.flushed if is_primary and sample.flushed > 0 else sample.has
            replayed = sample.replayed if not is_primary and sample.replayed > 0 else None
            # Around a promotion the sample may be of its other side.
            agrees = sample if is_primary == (sample.role == "primary") else self.lacking.last(node, of.fault_ns)
            timeline = agrees.timeline if agrees and is_primary == (agrees.role == "primary") else None
            view = dataclasses.replace(view, timeline=timeline, wal_lsn=lsn if lsn > 0 else None, replayed_lsn=replayed)
        if stopped and at_ns >= of.fenced_ns:
            return dataclasses.replace(view, state="dead", caption="dead, and fenced")
        if stopped or (harmed and of.harm.cuts == "everything"):
            return dataclasses.replace(view, state=of.harm.state, cut_off=of.harm.cuts == "everything")
        if sample is not None and (seen is None or (is_primary and self._has_ended(node, at_ns))):
            return dataclasses.replace(view, state="dead", caption="does not answer")
        return view

    def _has_served(self, node: str, at_ns: int) -> bool:
        """Whether the newest primary has answered as one. Until then, an answer as a replica is old news."""
        from_ns = self.lacking.tenure(at_ns).from_ns
        return any(each.role == "primary" and from_ns <= each.t_ns <= at_ns for each in self.of.samples[node])

    def _has_ended(self, node: str, at_ns: int) -> bool:
        """An answer from before a promotion, however recent, does not make an old primary a second one."""
        tenure, last = self.lacking.tenure(at_ns), self.lacking.last(node, at_ns + _AWAY_NS)
        return node != tenure.node and last is not None and last.t_ns < tenure.from_ns

    def _claims(self, node: str, at_ns: int) -> bool:
        """Without positions: whether one that was a primary still is."""
        if not self.of.claims:
            return node == self.lacking.tenure(at_ns).node
        mine = (claim for claim in self.of.claims if claim.node == node)
        return any(claim.from_ns - _ASKED_EVERY_NS <= at_ns <= claim.to_ns + _ASKED_EVERY_NS for claim in mine)

    def _wired(self, view: ServerView, serving: list[str], at_ns: int) -> ServerView:
        """Whom a replica follows, and whether anything arrives."""
        of, tenure = self.of, self.lacking.tenure(at_ns)
        seen, first = self.lacking.sighting(view.name, at_ns), tenure is self.lacking.tenures[0]
        follows: str | None = tenure.node
        if seen is not None:
            whole = seen.sample.streams
            if not first and not (whole and tenure.is_followed(seen.sample)):
                led = (each for each in self.lacking.tenures if each.node in serving and each is not tenure)
                follows = next((each.node for each in led if whole and each.is_followed(seen.sample)), None)
        else:
            whole = not first or at_ns < of.held_ns.get(view.name, NEVER)
            since_ns = of.back_ns if view.name == of.old else of.follow_ns
            if view.name == of.old and at_ns < since_ns and view.state == "up":
                return dataclasses.replace(view, caption=_DEMOTED)
            if len(serving) > 1:
                return dataclasses.replace(view, caption="copy of either: not recorded")
            if not first and at_ns < since_ns < NEVER:
                follows = None
        cut = self.is_harmed(at_ns) and of.harm.cuts and of.victim in (view.name, follows)
        return dataclasses.replace(
            view, follows=follows, wire="whole" if whole and follows in serving and not cut else "cut"
        )

    def _primary(self, view: ServerView, rows: int, alone: int) -> ServerView:
        holds: Phrase = ()
        if self.of.estimated:
            holds = (bad(_about(alone)), " only here") if alone else (f"{_about(rows)} confirmed",)
        return dataclasses.replace(view, has=rows, lacks=0, alone=alone, holds=holds)

    def _replica(self, view: ServerView, rows: int, price: Bounds | None) -> ServerView:
        if price is None or view.state != "up":
            return view
        view = dataclasses.replace(view, has=max(0, rows - price.least), lacks=price.least)
        missed = self.of.missed.get(view.name)
        if self.of.estimated and missed and 0 < price.least < sum(len(each.done_ns) for each in missed.rows.values()):
            # An estimate is no bound, so it is not shown as a price.
            return dataclasses.replace(view, holds=(bad(_about(price.least)), " missing"))
        holds: Phrase = ()
        if price.most and not price.least:
            holds = (f"lacks {counted(price.most, 'row')} at most",)
        at_most = None if price.is_exact else price.most
        return dataclasses.replace(view, price=Price(price.least, not price.is_exact, at_most), holds=holds)


def _not_behind(view: ServerView, every: list[ServerView]) -> ServerView:
    """A primary has come at least as far as its replicas, which may have been asked later."""
    if view.role != "primary" or view.wal_lsn is None:
        return view
    sent = [each.wal_lsn or 0 for each in every if each.follows == view.name and each.timeline == view.timeline]
    return dataclasses.replace(view, wal_lsn=max([view.wal_lsn, *sent]))


def _about(rows: int) -> str:
    return f"about {counted(int(float(f'{rows:.2g}')), 'row')}"


def _recovered(of: Takeover) -> int:
    if of.by_steps:
        return of.back_ns
    if of.harm.state == "up":
        return of.healed_ns
    asked = [sample.t_ns for sample in of.samples.get(of.victim, ())]
    again = [b for a, b in itertools.pairwise(asked) if b > of.fault_ns and b - max(a, of.fault_ns) > _AWAY_NS]
    again += [claim.from_ns for claim in of.claims if claim.node == of.victim and claim.from_ns > of.fault_ns]
    return min([*again, of.back_ns])

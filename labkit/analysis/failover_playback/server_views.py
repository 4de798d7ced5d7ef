"""The state of each server at one moment of a recorded failover, in the form that the animation draws."""

import itertools
from dataclasses import replace

from labkit._internal.number_formatting import format_quantity
from labkit.analysis.animation import PotentialLoss, RichText, ServerView, failure_span
from labkit.analysis.failover_playback.failover_record import NEVER_NS, NS_PER_MS, FailoverRecord
from labkit.analysis.failover_playback.loss_bounds import LossEstimator, RowCountBounds

_DEMOTED_CAPTION = "no longer the primary"
_OUTAGE_GAP_NS = 300 * NS_PER_MS
_CLAIM_INTERVAL_NS = 150 * NS_PER_MS  # how often a trial queries each node for whether it is a primary


class ServerViewBuilder:
    """Computes each server's state at any moment of a failover. `recovered_ns` is when the failed node came back."""

    def __init__(self, losses: LossEstimator) -> None:
        self.losses, self.record = losses, losses.record
        self.recovered_ns = _recovery_time_ns(self.record)

    def build_views(self, at_ns: int) -> tuple[ServerView, ...]:
        losses, tenure = self.losses, self.losses.tenure_at(at_ns)
        views = [self._build_base_view(node, at_ns) for node in self.record.nodes]
        primaries = [view.name for view in views if view.role == "primary" and view.state == "up"]
        lost, missing = losses.estimate_lost_row_count(tenure, at_ns), losses.estimate_promotion_losses(at_ns)
        rows = losses.acknowledged_count(at_ns) - (lost.low if lost else 0)
        is_split = len(primaries) > 1 and tenure.node in primaries
        complete_views = []
        for view in views:
            if view.name == tenure.node and view.role == "replica":
                view = replace(self._with_primary_rows(view, rows, 0), caption=view.caption or _DEMOTED_CAPTION)
            elif view.name == tenure.node:
                view = self._with_primary_rows(view, rows, tenure.acknowledged.count_until(at_ns) * is_split)
            elif view.role == "primary":
                own_rows = losses.acknowledged_count(at_ns) - tenure.acknowledged.count_until(at_ns)
                view = self._with_primary_rows(view, own_rows, lost.low if lost and view.state == "up" else 0)
            else:
                view = self._with_upstream(view, primaries, at_ns)
                view = self._with_replica_rows(view, rows, missing.get(view.name))
            complete_views.append(view)
        return tuple(_with_consistent_lsn(view, complete_views) for view in complete_views)

    def is_fault_active(self, at_ns: int) -> bool:
        return self.record.fault_ns <= at_ns < self.recovered_ns

    def _build_base_view(self, node: str, at_ns: int) -> ServerView:
        """Return a view with the node's role, state and WAL positions."""
        record, observation = self.record, self.losses.estimate_node_state(node, at_ns)
        faulted = node == record.faulted_node and self.is_fault_active(at_ns)
        stopped = faulted and (record.fault_effect.state != "up" or record.is_builtin_failover)
        sample = (
            self.losses.last_sample(node, record.fault_ns) if stopped else observation.sample if observation else None
        )
        sample = sample or self.losses.last_sample(node, at_ns)
        if stopped or at_ns < record.fault_ns:
            is_primary = node == record.old
        elif node == self.losses.tenure_at(at_ns).node != record.old:
            is_primary = sample is None or sample.role == "primary" or not self._was_sampled_as_primary(node, at_ns)
        elif not any(tenure.node == node and tenure.from_ns <= at_ns for tenure in self.losses.tenures):
            is_primary = False
        else:
            is_primary = sample.role == "primary" if sample else self._claims_primary(node, at_ns)
        view = ServerView(node, "primary" if is_primary else "replica")
        if sample is not None:
            lsn = sample.flushed if is_primary and sample.flushed > 0 else sample.wal_end
            replayed = sample.replayed if not is_primary and sample.replayed > 0 else None
            # Around a promotion, the sample may still show the node's old role. Take the timeline only from a sample
            # with the role that this frame shows.
            same_role = (
                sample if is_primary == (sample.role == "primary") else self.losses.last_sample(node, record.fault_ns)
            )
            timeline = same_role.timeline if same_role and is_primary == (same_role.role == "primary") else None
            view = replace(view, timeline=timeline, wal_lsn=lsn if lsn > 0 else None, replayed_lsn=replayed)
        if stopped and at_ns >= record.fenced_ns:
            return replace(view, state="dead", caption="dead and fenced")
        if stopped or (faulted and record.fault_effect.cuts == "everything"):
            return replace(view, state=record.fault_effect.state, cut_off=record.fault_effect.cuts == "everything")
        if sample is not None and (observation is None or (is_primary and self._stopped_before_promotion(node, at_ns))):
            return replace(view, state="dead", caption="unresponsive")
        return view

    def _was_sampled_as_primary(self, node: str, at_ns: int) -> bool:
        """Return whether a sample has shown the newly promoted node as primary yet.

        Until then, samples that still show it as a replica are out of date.
        """
        from_ns = self.losses.tenure_at(at_ns).from_ns
        return any(sample.role == "primary" and from_ns <= sample.t_ns <= at_ns for sample in self.record.samples[node])

    def _stopped_before_promotion(self, node: str, at_ns: int) -> bool:
        """Return whether an old primary stopped responding before the promotion, which rules out a split brain."""
        tenure, last = self.losses.tenure_at(at_ns), self.losses.last_sample(node, at_ns + _OUTAGE_GAP_NS)
        return node != tenure.node and last is not None and last.t_ns < tenure.from_ns

    def _claims_primary(self, node: str, at_ns: int) -> bool:
        """Return whether a former primary still reports itself as primary. Used if the node has no samples."""
        if not self.record.claims:
            return node == self.losses.tenure_at(at_ns).node
        claims = (claim for claim in self.record.claims if claim.node == node)
        return any(claim.from_ns - _CLAIM_INTERVAL_NS <= at_ns <= claim.to_ns + _CLAIM_INTERVAL_NS for claim in claims)

    def _with_upstream(self, view: ServerView, primaries: list[str], at_ns: int) -> ServerView:
        """Add the replica's upstream node, and whether WAL is streaming from it."""
        record, tenure = self.record, self.losses.tenure_at(at_ns)
        observation, is_first_tenure = (
            self.losses.estimate_node_state(view.name, at_ns),
            tenure is self.losses.tenures[0],
        )
        follows: str | None = tenure.node
        if observation is not None:
            streaming = observation.sample.streams
            if not is_first_tenure and not (streaming and tenure.is_followed_by(observation.sample)):
                others = [other for other in self.losses.tenures if other.node in primaries and other is not tenure]
                upstreams = (other.node for other in others if streaming and other.is_followed_by(observation.sample))
                follows = next(upstreams, None)
        else:
            streaming = not is_first_tenure or at_ns < record.held_back_ns.get(view.name, NEVER_NS)
            since_ns = record.back_ns if view.name == record.old else record.follow_ns
            if view.name == record.old and at_ns < since_ns and view.state == "up":
                return replace(view, caption=_DEMOTED_CAPTION)
            if len(primaries) > 1:
                return replace(view, caption="upstream not recorded")
            if not is_first_tenure and at_ns < since_ns < NEVER_NS:
                follows = None
        is_link_cut = (
            self.is_fault_active(at_ns) and record.fault_effect.cuts and record.faulted_node in (view.name, follows)
        )
        return replace(
            view, follows=follows, wire="whole" if streaming and follows in primaries and not is_link_cut else "cut"
        )

    def _with_primary_rows(self, view: ServerView, rows: int, diverged_rows: int) -> ServerView:
        holds: RichText = ()
        if self.record.estimated and diverged_rows:
            holds = (failure_span(_format_approximate_rows(diverged_rows)), " only here")
        elif self.record.estimated:
            holds = (f"{_format_approximate_rows(rows)} acknowledged",)
        return replace(view, has=rows, lacks=0, alone=diverged_rows, holds=holds)

    def _with_replica_rows(self, view: ServerView, rows: int, bounds: RowCountBounds | None) -> ServerView:
        if bounds is None or view.state != "up":
            return view
        view = replace(view, has=max(0, rows - bounds.low), lacks=bounds.low)
        missed = self.record.missing_rows.get(view.name)
        finally_missing = sum(len(part.done_ns) for part in missed.rows.values()) if missed else 0
        if self.record.estimated and 0 < bounds.low < finally_missing:
            # Commit times are only estimates, so show "about N rows missing" instead of an exact loss on promotion.
            return replace(view, holds=(failure_span(_format_approximate_rows(bounds.low)), " missing"))
        holds: RichText = ()
        if bounds.high and not bounds.low:
            holds = (f"at most {format_quantity(bounds.high, 'row')} missing",)
        at_most = None if bounds.is_exact else bounds.high
        return replace(view, price=PotentialLoss(bounds.low, not bounds.is_exact, at_most), holds=holds)


def _with_consistent_lsn(view: ServerView, views: list[ServerView]) -> ServerView:
    """Raise a primary's LSN to the highest LSN of its replicas.

    A replica that was sampled after its primary would otherwise appear to be ahead of the primary.
    """
    if view.role != "primary" or view.wal_lsn is None:
        return view
    replica_lsns = [
        other.wal_lsn or 0 for other in views if other.follows == view.name and other.timeline == view.timeline
    ]
    return replace(view, wal_lsn=max([view.wal_lsn, *replica_lsns]))


def _format_approximate_rows(rows: int) -> str:
    return f"about {format_quantity(int(float(f'{rows:.2g}')), 'row')}"


def _recovery_time_ns(record: FailoverRecord) -> int:
    if record.is_builtin_failover:
        return record.back_ns
    if record.fault_effect.state == "up":
        return record.healed_ns
    responses = [sample.t_ns for sample in record.samples.get(record.faulted_node, ())]
    recovery_times = [
        b
        for a, b in itertools.pairwise(responses)
        if b > record.fault_ns and b - max(a, record.fault_ns) > _OUTAGE_GAP_NS
    ]
    recovery_times += [
        claim.from_ns
        for claim in record.claims
        if claim.node == record.faulted_node and claim.from_ns > record.fault_ns
    ]
    return min([*recovery_times, record.back_ns])

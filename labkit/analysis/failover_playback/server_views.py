"""The state of each server at one moment of a recorded failover, in the form that the animation draws."""

import itertools
from dataclasses import replace

from labkit._internal.number_formatting import format_quantity
from labkit.analysis.animation import PotentialLoss, RichText, ServerView, failure_span
from labkit.analysis.failover_playback.failover_record import NEVER_NS, NS_PER_MS, FailoverRecord, NodeSample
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
                diverged_rows = tenure.acknowledged.count_until(at_ns) if is_split else 0
                view = self._with_primary_rows(view, rows, diverged_rows)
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
        record = self.record
        observation = self.losses.estimate_node_state(node, at_ns)
        is_stopped = self._is_stopped(node, at_ns)
        sample = None
        if is_stopped:
            sample = self.losses.last_sample(node, record.fault_ns)
        elif observation is not None:
            sample = observation.sample
        if sample is None:
            sample = self.losses.last_sample(node, at_ns)

        is_primary = self._is_shown_as_primary(node, sample, at_ns)
        view = ServerView(node, "primary" if is_primary else "replica")
        if sample is not None:
            view = self._with_wal_positions(view, sample)

        if is_stopped and at_ns >= record.fenced_ns:
            return replace(view, state="dead", caption="dead and fenced")
        if self._is_faulted(node, at_ns) and record.fault_effect.cuts == "everything":
            return replace(view, state=record.fault_effect.state, cut_off=True)
        if is_stopped:
            return replace(view, state=record.fault_effect.state)
        if sample is None:  # A node that has never been sampled cannot be called unresponsive.
            return view
        if observation is None or (is_primary and self._stopped_before_promotion(node, at_ns)):
            return replace(view, state="dead", caption="unresponsive")
        return view

    def _is_faulted(self, node: str, at_ns: int) -> bool:
        return node == self.record.faulted_node and self.is_fault_active(at_ns)

    def _is_stopped(self, node: str, at_ns: int) -> bool:
        """Return whether the node is down, through the fault or because the built-in failover keeps it down."""
        if not self._is_faulted(node, at_ns):
            return False
        return self.record.fault_effect.state != "up" or self.record.is_builtin_failover

    def _is_shown_as_primary(self, node: str, sample: NodeSample | None, at_ns: int) -> bool:
        """Return whether the frame at `at_ns` shows the node as a primary. A stopped node keeps its original role."""
        record = self.record
        if at_ns < record.fault_ns or self._is_stopped(node, at_ns):
            return node == record.old
        is_promoted = node == self.losses.tenure_at(at_ns).node and node != record.old
        if is_promoted:
            if sample is None or sample.role == "primary":
                return True
            return not self._was_sampled_as_primary(node, at_ns)
        has_been_primary = any(tenure.node == node and tenure.from_ns <= at_ns for tenure in self.losses.tenures)
        if not has_been_primary:
            return False
        if sample is None:
            return self._claims_primary(node, at_ns)
        return sample.role == "primary"

    def _with_wal_positions(self, view: ServerView, sample: NodeSample) -> ServerView:
        """Add the timeline, and the LSNs that apply to the view's role."""
        view = replace(view, timeline=self._find_timeline(view, sample))
        if view.role == "primary" and sample.flushed > 0:
            view = replace(view, wal_lsn=sample.flushed)
        elif sample.wal_end > 0:
            view = replace(view, wal_lsn=sample.wal_end)
        if view.role == "replica" and sample.replayed > 0:
            view = replace(view, replayed_lsn=sample.replayed)
        return view

    def _find_timeline(self, view: ServerView, sample: NodeSample) -> int | None:
        """Return the timeline from a sample with the view's role; None if there is no such sample.

        Around a promotion, `sample` may show another role than the view does.
        """
        if _has_same_role(view, sample):
            return sample.timeline
        sample_before_fault = self.losses.last_sample(view.name, self.record.fault_ns)
        if sample_before_fault is not None and _has_same_role(view, sample_before_fault):
            return sample_before_fault.timeline
        return None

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
        observation = self.losses.estimate_node_state(view.name, at_ns)
        if observation is None:
            return self._with_inferred_upstream(view, primaries, at_ns)
        upstream = self._find_sampled_upstream(observation.sample, primaries, at_ns)
        return self._with_link(view, upstream, primaries, at_ns, is_streaming=observation.sample.streams)

    def _find_sampled_upstream(self, sample: NodeSample, primaries: list[str], at_ns: int) -> str | None:
        """Return the primary that a sampled replica follows. After a promotion, its timeline identifies the primary."""
        tenure = self.losses.tenure_at(at_ns)
        if tenure is self.losses.tenures[0]:
            return tenure.node
        if not sample.streams:
            return None
        if tenure.is_followed_by(sample):
            return tenure.node
        for other in self.losses.tenures:
            if other.node in primaries and other.is_followed_by(sample):
                return other.node
        return None

    def _with_inferred_upstream(self, view: ServerView, primaries: list[str], at_ns: int) -> ServerView:
        """Infer the upstream node from the failover's events, for a replica that has no sample around `at_ns`."""
        record, tenure = self.record, self.losses.tenure_at(at_ns)
        is_old_primary = view.name == record.old
        repointed_ns = record.back_ns if is_old_primary else record.follow_ns
        if is_old_primary and view.state == "up" and at_ns < repointed_ns:
            return replace(view, caption=_DEMOTED_CAPTION)
        if len(primaries) > 1:
            return replace(view, caption="upstream not recorded")
        if tenure is self.losses.tenures[0]:
            is_streaming = at_ns < record.held_back_ns.get(view.name, NEVER_NS)
            return self._with_link(view, tenure.node, primaries, at_ns, is_streaming=is_streaming)
        if at_ns < repointed_ns < NEVER_NS:
            return replace(view, follows=None, wire="cut")
        return self._with_link(view, tenure.node, primaries, at_ns, is_streaming=True)

    def _with_link(
        self, view: ServerView, upstream: str | None, primaries: list[str], at_ns: int, *, is_streaming: bool
    ) -> ServerView:
        """Add the replication link from `upstream`. The link is intact only if a running primary can stream over it."""
        record = self.record
        is_partitioned = (
            self.is_fault_active(at_ns) and record.fault_effect.cuts and record.faulted_node in (view.name, upstream)
        )
        if is_streaming and upstream in primaries and not is_partitioned:
            return replace(view, follows=upstream, wire="whole")
        return replace(view, follows=upstream, wire="cut")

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


def _has_same_role(view: ServerView, sample: NodeSample) -> bool:
    return (view.role == "primary") == (sample.role == "primary")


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

"""The text of a replay: the sentences for each moment, the event marks, and a note on the data's precision."""

from collections.abc import Sequence

from labkit._internal.number_formatting import format_duration, format_quantity, join_with_and
from labkit.analysis.animation import (
    EventMark,
    RichText,
    ServerView,
    TextSpan,
    bold_span,
    failure_span,
    success_span,
    to_plain_text,
)
from labkit.analysis.failover_playback.failover_record import NEVER_NS, NS_PER_MS, FailoverRecord
from labkit.analysis.failover_playback.loss_bounds import RowCountBounds
from labkit.analysis.failover_playback.server_views import ServerViewBuilder


def narrate_moment(views: ServerViewBuilder, servers: Sequence[ServerView], at_ns: int) -> tuple[RichText, RichText]:
    """Return the headline and the explanatory hint that a failover replay shows at the time `at_ns`."""
    record, tenure = views.record, views.losses.tenure_at(at_ns)
    primaries = [server.name for server in servers if server.role == "primary" and server.state == "up"]
    if at_ns < record.fault_ns:
        return _narrate_before_fault(views, at_ns)
    if len(primaries) > 1:
        return _narrate_split_brain(record, primaries)
    has_old_primary_prevailed = primaries == [record.old] and record.new == record.old
    if has_old_primary_prevailed and tenure.node != record.old:
        return _narrate_reverted_promotion(record, tenure.node)
    if tenure is not views.losses.tenures[0]:
        return _narrate_promotion(views, servers, at_ns)
    if primaries and not views.is_fault_active(at_ns):
        adverb = "still" if record.fault_effect.state == "up" else "again"
        return (f"{record.old} is {adverb} the primary.",), (_describe_state_without_promotion(record),)
    if not primaries or record.fault_effect.cuts == "everything":
        return _narrate_outage(views, at_ns)
    hint = _describe_current_step(record, at_ns) or f"{record.old} is the primary."
    return (bold_span(_describe_fault(record)),), (hint,)


def _narrate_split_brain(record: FailoverRecord, primaries: Sequence[str]) -> tuple[RichText, RichText]:
    headline = failure_span(f"{join_with_and(primaries)} are primaries at the same time.")
    if record.new not in primaries:
        return (headline,), ("",)
    discarded = [name for name in primaries if name != record.new]
    hint = f"{record.new} remains the primary. Rows that are only on {join_with_and(discarded)} will be lost."
    return (headline,), (hint,)


def _narrate_reverted_promotion(record: FailoverRecord, promoted_node: str) -> tuple[RichText, RichText]:
    lost_rows = None if record.lost is None else RowCountBounds(record.lost, record.lost)
    headline = (f"{record.old} is the only primary again. ", _describe_loss(lost_rows))
    return headline, (f"{promoted_node} was a primary for a while.",)


def _narrate_promotion(
    views: ServerViewBuilder, servers: Sequence[ServerView], at_ns: int
) -> tuple[RichText, RichText]:
    record, tenure = views.record, views.losses.tenure_at(at_ns)
    # If the promotion time was not recorded, all we know is that it preceded the new primary's first commit. The text
    # then reads "took over within 2 s" instead of "after 2 s".
    is_time_recorded = record.samples or record.claims or record.promoted_ns
    preposition = "after" if is_time_recorded else "within"
    delay = format_duration((tenure.from_ns - _failure_time_ns(record)) / NS_PER_MS)
    lost = _describe_loss(views.losses.estimate_lost_row_count(tenure, at_ns))
    hint = _describe_state_after_promotion(views, servers, at_ns)
    return (f"{tenure.node} took over {preposition} {delay}. ", lost), (hint,)


def _narrate_outage(views: ServerViewBuilder, at_ns: int) -> tuple[RichText, RichText]:
    record = views.record
    does_fault_stop_writes = record.fault_effect.state != "up" or record.fault_effect.cuts == "everything"
    cause = "There is no primary."
    if does_fault_stop_writes and views.is_fault_active(at_ns):
        cause = _describe_fault(record)
    hint = _describe_current_step(record, at_ns) or "Which replica takes over?"
    return (failure_span(f"{cause} Nothing can be written."),), (hint,)


def _describe_fault(record: FailoverRecord) -> str:
    return f"{record.fault_effect.description.format(record.faulted_node)}."


def _describe_current_step(record: FailoverRecord, at_ns: int) -> str:
    """Return the sentence for the last step of the failover that had started by `at_ns`; empty if none had."""
    for since_ns, text in reversed(record.steps):
        if since_ns <= at_ns:
            return text
    return ""


def _narrate_before_fault(views: ServerViewBuilder, at_ns: int) -> tuple[RichText, RichText]:
    record = views.record
    replicas = [node for node in record.nodes if node != record.old]
    sync_replicas = record.replication.guaranteed_replicas if record.replication else None
    if held_back := [node for node, since_ns in record.held_back_ns.items() if since_ns <= at_ns]:
        headline: RichText = (
            bold_span(f"{join_with_and(held_back)} receive{'s' if len(held_back) == 1 else ''} no more WAL."),
        )
        if sync_replicas and sync_replicas > len(replicas) - len(held_back):
            return headline, ("Commits wait for these replicas, so no more rows are acknowledged.",)
        return headline, (f"{record.old} keeps acknowledging rows.",)
    verb = "replicate" if len(replicas) > 1 else "replicates"
    headline = (f"{record.old} takes the writes. {join_with_and(replicas or ['No node'])} {verb} them.",)
    if sync_replicas:
        required_replicas = "one replica" if sync_replicas == 1 else f"{sync_replicas} replicas"
        return headline, (f"A row is acknowledged once it is also on {required_replicas} ({record.replication}).",)
    return headline, (
        ("Commits do not wait for a replica. " if sync_replicas == 0 else "") + f"What if {record.old} dies now?",
    )


def _failure_time_ns(record: FailoverRecord) -> int:
    """Return when the primary failed: normally the time at which the fault was injected.

    If an operator stopped the primary at an unrecorded time, return the time of its last acknowledged commit.
    """
    if record.fault_effect.icon != "switch" or record.steps or record.old not in record.acknowledged:
        return record.fault_ns
    other_first_commits_ns = [
        int(rows.done_ns[0]) for node, rows in record.acknowledged.items() if node != record.old and len(rows.done_ns)
    ]
    promotions_ns = [claim.from_ns for claim in record.claims if claim.node != record.old]
    takeover_ns = min(other_first_commits_ns + promotions_ns, default=NEVER_NS)
    last_commits_ns = record.acknowledged[record.old].between(record.fault_ns, takeover_ns - 100 * NS_PER_MS).done_ns
    return int(last_commits_ns[-1]) if len(last_commits_ns) else record.fault_ns


def _describe_loss(lost_rows: RowCountBounds | None) -> TextSpan | str:
    if lost_rows is None or lost_rows.high is None:
        return "The number of lost rows is not known."
    if not lost_rows.high:
        return success_span("No acknowledged row is lost.")
    upper_bound = format_quantity(lost_rows.high, "acknowledged row is", "acknowledged rows are")
    if not lost_rows.low:
        return f"At most {upper_bound} lost."
    lower_bound = "" if lost_rows.is_exact else f"{lost_rows.low:,} to "
    return failure_span(f"{lower_bound}{upper_bound} lost.")


def _describe_state_after_promotion(views: ServerViewBuilder, servers: Sequence[ServerView], at_ns: int) -> str:
    record, tenure = views.record, views.losses.tenure_at(at_ns)
    if any(
        server.name == record.old and server.follows == tenure.node and server.wire == "whole" for server in servers
    ):
        return f"{record.old} is back, as a replica of {tenure.node}."
    if at_ns >= record.to_ns:
        return "The writers have stopped."
    if not tenure.acknowledged.count_until(at_ns):
        return f"{tenure.node} has not acknowledged a row yet."
    return f"The writers continue on {tenure.node}."


def _describe_state_without_promotion(record: FailoverRecord) -> str:
    if record.new not in (None, record.old) or record.lost is None:
        return "No replica has taken over."
    return f"No replica took over. {to_plain_text((_describe_loss(RowCountBounds(record.lost, record.lost)),))}"


def build_event_marks(views: ServerViewBuilder, zero_ns: int) -> list[EventMark]:
    """Return the event marks for the time slider, in seconds since `zero_ns`."""
    record = views.record
    events = [
        EventMark(
            record.fault_ns, record.fault_effect.icon, record.fault_effect.description.format(record.faulted_node)
        )
    ]
    if record.held_back_ns:
        events.append(
            EventMark(min(record.held_back_ns.values()), "cut", f"{join_with_and(record.held_back_ns)} held back")
        )
    events += [EventMark(item.from_ns, "crown", f"{item.node} takes over") for item in views.losses.tenures[1:]]
    if record.healed_ns < NEVER_NS:
        events.append(EventMark(record.healed_ns, "start", "The fault is removed"))
    if record.back_ns < NEVER_NS:
        events.append(EventMark(record.back_ns, "copy", f"{record.old} is a replica"))
    marks = (EventMark((item.time_s - zero_ns) / 1e9, item.sign, item.words) for item in events)
    return sorted(marks, key=lambda mark: mark.time_s)


def explain_row_count_precision(views: ServerViewBuilder) -> str:
    """Return the note below the time slider, which explains how the row counts were obtained."""
    record = views.record
    if record.samples:
        note = "WAL positions were sampled 20 times a second, so some row counts are known only within bounds."
    elif record.missing_rows:
        note = "This run did not record WAL positions. While a replica is streaming, its count is a lower bound: "
        note += "the number of rows later found missing on that replica."
    else:
        note = "This run did not record WAL positions, so the rows missing on each replica are not known."
    note += " Commits were synchronous, so the most advanced replica has every row." if views.losses.trusts_sync else ""
    if record.estimated:
        note += " The run stores counts, not individual rows, so rates are averages."
    elif record.lost is not None and record.samples:
        note += " The loss was audited row by row."
    return note

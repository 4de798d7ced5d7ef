"""Puts the result of a load's stored audits at the start of its summary."""

from collections.abc import Sequence

from labkit._internal.number_formatting import format_quantity
from labkit.results import stored_audits
from labkit.results.schema.answer import Answer, FollowUp
from labkit.results.store import Run
from labkit.results.stored_audits import StoredAudit


def select_decisive_audits(audits: Sequence[StoredAudit]) -> list[StoredAudit]:
    """Return the leading audit, and for each request the conclusive audit with the greatest loss, if that is greater.

    The list is empty if no audit leads.
    """
    if (leading := stored_audits.find_leading_audit(audits)) is None:
        return []
    worst = {leading.request: leading}
    for audit in audits:
        if audit.is_conclusive and audit.lost > (worst[audit.request].lost if audit.request in worst else 0):
            worst[audit.request] = audit
    return [leading, *(audit for audit in worst.values() if audit is not leading)]


def add_audit_result(run: Run, answer: Answer) -> Answer:
    """Return the summary with the leading audit first, followed by any audit that found a greater loss."""
    if not (audits := stored_audits.read_audits(run.path)):
        return answer
    if shown := select_decisive_audits(audits):
        says = " Another audit: ".join(audit.describe() for audit in shown)
        lost_by_request = {audit.request: audit.lost for audit in shown}  # a greater loss follows the leading audit
        short = f"{format_quantity(sum(lost_by_request.values()), 'row')} lost"
        adds = answer.heading
    else:
        shown = [max(audits, key=lambda audit: (audit.valid, not audit.corrected, audit.lost))]
        says, short = "Whether rows were lost is unknown.", "audit inconclusive"
        adds = f"No valid audit was made on the primary or the freshest replica. {shown[0].describe()} {answer.heading}"
    follow_ups = list(answer.next)
    if others := [audit for audit in audits if all(audit is not other for other in shown)]:
        missing, invalid = sum(audit.valid and audit.lost > 0 for audit in others), sum(not a.valid for a in others)
        counts = {"found missing rows": missing, "found every row": len(others) - missing - invalid}
        counts[f"{'is' if invalid == 1 else 'are'} not valid"] = invalid
        text = "; ".join(f"{count:,} {result}" for result, count in counts.items() if count)
        question = "What did the other audits find?"
        follow_ups.insert(0, FollowUp(question=question, answer=f"{text}. `run.audits()` lists all.", section="Audits"))
    return answer.with_changes(says=says, adds=adds, short=f"{short}; {answer.short}", next=follow_ups)

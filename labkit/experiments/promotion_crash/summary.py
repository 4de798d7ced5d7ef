"""The summary of a `promotion-crash` run: why pg_promote() crashes, and in which set-ups."""

from labkit._internal.number_formatting import UNKNOWN, format_quantity
from labkit.analysis.html_charts import Chart, GridCell, GridChart, Tone
from labkit.experiments.promotion_crash import findings
from labkit.results.schema import PromotionAttemptBlock, TamperingCause
from labkit.results.schema.answer import Answer, Caveat, FollowUp, KeyFigure
from labkit.results.store import Run

QUESTION = "Why does pg_promote() say that another server process crashed?"
_CAUSE_LABELS: dict[TamperingCause, str] = {
    "deleted": "file deleted by hand",
    "mounted": "file bind-mounted",
    "immutable": "file immutable",
    "sticky": "file of another user, sticky directory",
    "unwritable": "directory not writable",
    "foreign": "file of another user",
}
_AVOIDANCE_FOLLOW_UP = FollowUp(
    question="How do I avoid it?",
    answer="Mount whole directories, never a single file. Do not delete `standby.signal` by hand.",
    section="How to avoid it",
)


def summarize_run(run: Run) -> Answer:
    """Summarize the crashes. Blame standby.signal only if the server log names it for every crash."""
    attempts, tried = run._blocks_of(PromotionAttemptBlock), findings.list_promotion_attempts(run)
    crashed, untried = [block for block in tried if block.crashed], [block for block in attempts if not block.tried]
    crash_count_text = f"crashed in {len(crashed) or 'none'} of {format_quantity(len(tried), 'set-up')}"
    says, adds, short = f"pg_promote() {crash_count_text}.", "", crash_count_text
    if not tried:
        says, adds, short = "Unknown.", "No set-up could be tried with this machine and user.", "no set-up was tried"
    elif crashed and all("standby.signal" in "".join(block.log) for block in crashed):
        says, adds = "The server cannot delete standby.signal.", f"The promotion {crash_count_text}."
        short = f"cannot delete standby.signal: {crash_count_text}"
    elif crashed:
        adds = "The log does not always name the cause."
    skipped = f"{len(untried)} of {format_quantity(len(attempts), 'set-up')} could not be tried here"
    follow_ups = [_build_client_message_follow_up(crashed), _build_preflight_follow_up(tried)] if tried else []
    return Answer(
        question=QUESTION,
        says=says,
        adds=adds,
        short=short,
        setup=format_quantity(len(attempts), "state of standby.signal", "states of standby.signal"),
        rows=tuple(_build_attempt_row(block) for block in attempts),
        doubts=(Caveat(phrase=skipped, tag=f"{len(untried)} not tried"),) if untried else (),
        next=(*follow_ups, _AVOIDANCE_FOLLOW_UP),
        notes=tuple(f"Not tried, {_CAUSE_LABELS[block.cause]}: {block.reason}." for block in untried),
    )


def _build_attempt_row(block: PromotionAttemptBlock) -> KeyFigure:
    crashes, remark = (int(block.crashed), findings.describe_outcome(block)) if block.tried else (None, "not tried")
    return KeyFigure(label=_CAUSE_LABELS[block.cause], measure="crashes", value=crashes, remark=remark)


def _build_client_message_follow_up(crashed: list[PromotionAttemptBlock]) -> FollowUp:
    matching = sum(findings.REFERENCE_REPORT_ERROR in block.client for block in crashed)
    text = f"In {matching} of {format_quantity(len(crashed), 'crash', 'crashes')}: “{findings.REFERENCE_REPORT_ERROR}”."
    return FollowUp(
        question="What does the client see?",
        answer=text if matching else "The error from the reference report did not appear.",
        section="What the client sees, and what the log says",
    )


def _build_preflight_follow_up(tried: list[PromotionAttemptBlock]) -> FollowUp:
    failed = [block for block in tried if not block.promoted]
    warned, repaired = sum(bool(b.preflight) for b in failed), sum(b.repaired == "primary" for b in failed)
    text = (
        f"labkit's preflight warned of {warned} of {format_quantity(len(failed), 'failure')}. "
        f"After a repair, {format_quantity(repaired, 'replica was', 'replicas were')} promoted."
    )
    return FollowUp(
        question="Can I know beforehand?",
        answer=text if failed else "No promotion failed here, so there was nothing to predict.",
        section="How to know beforehand",
    )


def build_summary_chart(run: Run) -> Chart | None:
    """Return a grid with the outcome of pg_promote() for each tested state of standby.signal."""
    attempts = run._blocks_of(PromotionAttemptBlock)
    rows = {_CAUSE_LABELS[block.cause]: _build_outcome_grid_cells(block) for block in attempts}
    columns = ["pg_promote()", "preflight", "after a repair"]
    return GridChart("What was done to standby.signal, and what happened", columns, rows)


def _build_outcome_grid_cells(block: PromotionAttemptBlock) -> list[GridCell]:
    if not block.tried:
        return [GridCell("not tried"), GridCell(UNKNOWN), GridCell(UNKNOWN)]
    tone: Tone = "green" if block.promoted else "red" if block.crashed else "yellow"
    warned = "warned" if block.preflight else "no objection"
    return [
        GridCell(findings.describe_outcome(block), tone=tone),
        GridCell(warned),
        GridCell(block.repaired or UNKNOWN),
    ]

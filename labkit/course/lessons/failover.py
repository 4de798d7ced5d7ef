"""Lesson 11: a failover, step by step."""

from labkit._internal.number_formatting import format_duration, format_quantity
from labkit.course.runtime.lesson_spec import Lesson, MeasuredAnswer, Question
from labkit.experiments.failover import findings
from labkit.results.store import Run


def answer_outage_duration(run: Run) -> MeasuredAnswer:
    """Return the outage in milliseconds. For a manual failover, the time between the steps is excluded."""
    rto_ms = findings.read_failover_result(run).rto_ms
    if rto_ms is None:
        return MeasuredAnswer(
            None, "The outage cannot be measured: it needs acknowledged rows before and after the fault."
        )
    if run.parameters.get("by_hand"):
        steps_ms = float(findings.load_step_times(run)["took_ms"].sum())
        return MeasuredAnswer(
            steps_ms,
            "This covers only the failover steps, not failure detection or reconnection. Including your own time, "
            f"nobody could write for {format_duration(rto_ms)}.",
        )
    return MeasuredAnswer(
        rto_ms,
        "The outage lasts from the old primary's last row to the new one's first. In production it is longer: "
        "the HA manager must first be sure that the primary is dead (lesson 14).",
    )


def answer_lost_row_count(run: Run) -> MeasuredAnswer:
    """Return the number of acknowledged rows that the new primary lacks."""
    trial, audit = findings.read_failover_result(run), findings.audit_all_servers(run)["promoted"]
    if audit.verdict == "unknown":
        return MeasuredAnswer(None, f"The number of lost rows is unknown, because {audit.reason}.")
    waited, lost_rows = trial.replication.guaranteed_replicas, len(audit.lost)
    rows_were = format_quantity(audit.acknowledged or 0, "acknowledged row was", "acknowledged rows were")
    text = f"{rows_were} looked up on {trial.new}. "
    if lost_rows and (better_replica := findings.find_skipped_better_replica(trial)):
        text += f"{better_replica} had received more WAL, and {format_quantity(lost_rows, 'row')} "
        text += "never reached the replica you chose."
    elif lost_rows and waited:
        text += f"Commits were configured to wait for a replica, yet {lost_rows:,} never reached {trial.new}."
    elif lost_rows:
        text += f"No commit waited for a replica, and {lost_rows:,} never reached {trial.new}."
    elif waited:
        text += "Each row was on a replica before it was acknowledged."
    elif run.parameters.get("fault") == "switchover":
        text += "No commit waited, but a primary that is shut down cleanly first sends all its WAL."
    else:
        text += "That was luck: no commit waited for a replica."
    if indeterminate := len(audit.recovered) + len(audit.gone):
        survived = f"{len(audit.recovered):,}" if len(audit.recovered) else "none"
        text += (
            f" For {format_quantity(indeterminate, 'row')} the writer got no response, and {survived} of them survived."
        )
        text += " Without a response, a writer has to check: the row may be there or not."
    return MeasuredAnswer(lost_rows, text)


def _count_rows_lost_on_best_replica(run: Run) -> MeasuredAnswer:
    """Return the number of acknowledged rows missing on the replica with the most WAL, promoted or not."""
    trial, other = findings.read_failover_result(run), findings.audit_all_servers(run).get("other")
    if not (better_replica := findings.find_skipped_better_replica(trial)):
        return answer_lost_row_count(run)
    if other is None or other.verdict == "unknown":
        return MeasuredAnswer(None, f"You chose {trial.new}, and {better_replica} could not be read.")
    text = f"The better replica was {better_replica}, but you chose {trial.new}."
    return MeasuredAnswer(
        len(other.lost), f"{text} The rows that {trial.old} had acknowledged were looked up on {better_replica} too."
    )


def _count_rows_lost_on_other_replica(run: Run) -> MeasuredAnswer:
    """Return the number of acknowledged rows missing on the replica with less WAL, promoted or not."""
    trial, other = findings.read_failover_result(run), findings.audit_all_servers(run).get("other")
    if findings.find_skipped_better_replica(trial):
        return answer_lost_row_count(run)
    if other is None or other.verdict == "unknown":
        return MeasuredAnswer(None, "No other replica could be read.")
    rows_saved = len(other.lost) - len(findings.audit_all_servers(run)["promoted"].lost)
    if rows_saved > 0:
        text = f"Choosing {trial.new} saved {format_quantity(rows_saved, 'row')}. So compare WAL positions first."
    else:
        text = f"This time the other replica was as good as {trial.new}. Always check both."
    return MeasuredAnswer(len(other.lost), text)


LESSON = Lesson(
    experiment="failover",
    main_parameters={
        "by_hand": "True: you run each failover step; False: labkit runs them all",
        "mode": 'which replicas a commit waits for: "ANY 1" is any one, "async" is none',
        "fault": 'how the primary dies; "kill-all-behind" disconnects both replicas first',
    },
    questions=(
        Question(
            "How many milliseconds does a failover take, not counting your own reading time?",
            answer_outage_duration,
            unit="ms",
            parameter="expect_outage_ms",
        ),
        Question(
            "How many acknowledged rows are lost if you choose the better replica?",
            _count_rows_lost_on_best_replica,
            unit="rows",
        ),
        Question("And how many if you choose the other one?", _count_rows_lost_on_other_replica, unit="rows"),
    ),
    quick_s=15,
    # When the student fails over by hand, the writers run for minutes. Give them a low rate and a long timeout.
    interactive_defaults={"by_hand": True, "fault": "kill-one-behind", "think_s": 0.05, "timeout_s": 600.0},
    sample="422c93",
)

"""Lesson 11: a failover, step by step."""

from __future__ import annotations

from labkit._internal.units import count
from labkit.analysis.answers import digits
from labkit.course.runtime.declared import Lesson, Question, Told
from labkit.experiments.failover import findings
from labkit.results.store import Run


def outage(run: Run) -> Told:
    """In ms. By hand, the time between the steps is left out."""
    rto_ms = findings.facts(run).rto_ms
    if rto_ms is None:
        return Told(None, "No row was confirmed before the fault or after it, so there is no gap to measure.")
    if run.parameters.get("by_hand"):
        took_ms = float(findings.steps(run)["took_ms"].sum())
        return Told(
            took_ms,
            "That is the steps alone, without noticing the fault and the writers' return. With you at the keyboard, "
            f"nobody could write for {digits.duration(rto_ms)}.",
        )
    return Told(
        rto_ms,
        "That is from the old primary's last row to the new one's first. In real life it takes longer: whoever "
        "watches the primary must first be sure that it is dead (lesson 14).",
    )


def lost(run: Run) -> Told:
    """Confirmed rows that the new primary lacks."""
    trial, judged = findings.facts(run), findings.audits(run)["promoted"]
    if judged.verdict == "unknown":
        return Told(None, f"It is unknown, because {judged.reason}.")
    waited, gone = trial.replication.promises, len(judged.lost)
    said = f"{count(judged.acknowledged or 0, 'confirmed row was', 'confirmed rows were')} looked up on {trial.new}. "
    if gone and (better := findings.passed_over(trial)):
        said += f"You chose it although {better} had received more, and {gone:,} had never reached it."
    elif gone:
        said += "Commits were to wait for a replica, yet " if waited else "No commit waited for a replica, and "
        said += f"{gone:,} never reached {trial.new}."
    elif waited:
        said += "Each was on a replica before it was confirmed."
    elif run.parameters.get("fault") == "switchover":
        said += "No commit waited, but a primary that is shut down cleanly first sends all its WAL."
    else:
        said += "That was luck: no commit waited."
    if unanswered := len(judged.recovered) + len(judged.gone):
        there = f"{len(judged.recovered):,}" if len(judged.recovered) else "none"
        said += f" For {count(unanswered, 'row')} the writer got no answer, and {there} of them survived."
        said += " Without an answer, a writer has to look: the row may be there or not."
    return Told(gone, said)


def _lost_with_the_better(run: Run) -> Told:
    """Confirmed rows that the replica with the most WAL lacked, whether it was promoted or not."""
    trial, other = findings.facts(run), findings.audits(run).get("other")
    if not (better := findings.passed_over(trial)):
        return lost(run)
    if other is None or other.verdict == "unknown":
        return Told(None, f"You chose {trial.new}, and {better} could not be read.")
    said = f"That would have been {better}, but you chose {trial.new}."
    return Told(len(other.lost), f"{said} The rows that {trial.old} had confirmed were looked up on {better} too.")


def _lost_with_the_other(run: Run) -> Told:
    """Confirmed rows that the replica with less WAL lacked, whether it was promoted or not."""
    trial, other = findings.facts(run), findings.audits(run).get("other")
    if findings.passed_over(trial):
        return lost(run)
    if other is None or other.verdict == "unknown":
        return Told(None, "No other replica could be read.")
    more = len(other.lost) - len(findings.audits(run)["promoted"].lost)
    if more > 0:
        return Told(len(other.lost), f"Choosing {trial.new} saved {count(more, 'row')}. So ask every replica first.")
    return Told(len(other.lost), f"This time it was as good as {trial.new}. One knows that only after asking both.")


LESSON = Lesson(
    experiment="failover",
    shown={
        "by_hand": "you take the steps; False: a program takes them all at once",
        "mode": 'which replicas a commit waits for: "ANY 1" is any one, "async" is none',
        "fault": 'how the primary dies; also "kill" and "kill-all-behind"',
    },
    questions=(
        Question(
            "How many milliseconds does a failover take, without the time that you need to read?",
            outage,
            unit="ms",
            parameter="expect_outage_ms",
        ),
        Question(
            "How many confirmed rows are lost if you choose the better replica?", _lost_with_the_better, unit="rows"
        ),
        Question("And how many if you choose the other one?", _lost_with_the_other, unit="rows"),
    ),
    quick_s=15,
    # The writers go on while the student reads, so they are slow, and patient.
    in_person={"by_hand": True, "fault": "kill-one-behind", "think_s": 0.05, "timeout_s": 600.0},
    sample="422c93",
)

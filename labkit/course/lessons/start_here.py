"""Lesson 00: an introductory failover, with its outage and lost rows."""

from labkit._internal.number_formatting import format_quantity
from labkit.course.lessons.failover import answer_lost_row_count, answer_outage_duration
from labkit.course.runtime.lesson_spec import Lesson, MeasuredAnswer, Question
from labkit.experiments.failover import findings
from labkit.results.store import Run

_BY_NAME, _MOST_WAL, _LEAST_BUSY = "the first by name", "the one that has received most", "the least busy one"


def _answer_which_replica_is_promoted(run: Run) -> MeasuredAnswer:
    """Explain which replica was promoted, by comparing the WAL that each had received."""
    trial = findings.read_failover_result(run)
    behind = {row.node: row.behind_best_bytes for row in trial.decision if row.node != trial.new and row.answers}
    others = [
        f"{name} had {format_quantity(lag, 'byte')} less" if lag else f"{name} had as much"
        for name, lag in behind.items()
    ]
    detail = f"; {', '.join(others)}" if others else ", the only one that responded"
    return MeasuredAnswer(
        _MOST_WAL, f"WAL that had not reached the new primary is lost. {trial.new} took over{detail}."
    )


LESSON = Lesson(
    experiment="failover",
    main_parameters={
        "mode": 'which replicas a commit waits for: "ANY 1" is any one, "async" is none',
        "fault": 'how the primary dies: "kill" at once; "kill-all-behind" disconnects its replicas first',
    },
    questions=(
        Question(
            "The primary is killed. For how many milliseconds can nobody write?",
            answer_outage_duration,
            unit="ms",
            parameter="expect_outage_ms",
        ),
        Question("How many acknowledged rows are lost?", answer_lost_row_count, unit="rows"),
        Question(
            "Which replica should take over?",
            _answer_which_replica_is_promoted,
            choices=(_BY_NAME, _MOST_WAL, _LEAST_BUSY),
        ),
    ),
    quick_s=10,
    defaults={"writers": 4, "before_s": 1.0, "after_s": 0.5},
    quick={"before_s": 0.6, "after_s": 0.4},
    sample="422c93",
)

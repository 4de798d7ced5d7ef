"""Lesson 15: the benefit of replicas depends on the query, and EXPLAIN on both servers shows why."""

from __future__ import annotations

import functools

from labkit._internal.names import PRIMARY_ONLY, REPLICAS
from labkit.analysis import frames
from labkit.analysis.answers import changes, digits
from labkit.analysis.answers.explained import Explanation, scans
from labkit.course.lessons.read_scaling import picture
from labkit.course.runtime.declared import Lesson, Question, Told
from labkit.experiments.read_scaling.findings import explanations
from labkit.loadgen.workloads.script import examples
from labkit.results.store import Run

_SAME, _OTHER = "the same plan", "another plan"
_UNEXPLAINED = Told(None, "No statement was run with EXPLAIN on both servers.")


def _relative_throughput(run: Run) -> Told:
    if frames.is_open(run):
        return Told(None, "At a fixed rate both arms have the same throughput: compare their latencies.")
    row = changes.of_arms(run, REPLICAS, PRIMARY_ONLY, "requests_per_s")[0]
    if row.change is None or changes.gain([row]).shown == "nothing":
        return Told(None, "The rounds vary too much.")
    rates = f"The primary alone served {digits.figure(row.before)} a second, the replicas"
    rates += "" if row.interleaved else f" {digits.figure(row.value)}"
    return Told(100 * (1 + row.change), f"{rates}: {digits.change(row.change)} (95 % CI: {digits.range_of(row)} %).")


def _slowest_statement(run: Run) -> Explanation | None:
    return max(explanations(run), key=lambda explanation: min(explanation.measured.primary.took_ms), default=None)


def _compare_plans(run: Run) -> Told:
    if (explanation := _slowest_statement(run)) is None:
        return _UNEXPLAINED
    sides = explanation.measured.primary, explanation.measured.replica
    named = zip(("primary", "replica"), sides, strict=True)
    text = " ".join(f"On the {role}: {scans(side)}, {side.hit + side.read:,} pages." for role, side in named)
    if sides[0].plan == sides[1].plan:
        return Told(_SAME, f"{text} A replica has the primary's tables, indexes and statistics.")
    return Told(_OTHER, f"{text} Compare the settings of the two.")


def _execution_time_ratio(run: Run) -> Told:
    if (explanation := _slowest_statement(run)) is None:
        return _UNEXPLAINED
    return Told(explanation.ratio if explanation.is_ratio_known else None, str(explanation))


LESSON = Lesson(
    experiment="read-scaling",
    shown={
        "workload": "the query: an example, or a file such as mine.sql",
        "setup": "its tables: an example, a file of SQL statements, or empty if they are there",
        "vus": "users; each sends its next request as soon as it has a response",
    },
    questions=(
        Question(
            "In the time that the primary serves 100 queries, how many will the replicas?",
            _relative_throughput,
            same=100,
        ),
        Question("Will a replica choose the same query plan as the primary?", _compare_plans, choices=(_SAME, _OTHER)),
        Question(
            "Without other load, how many times as long will the query take on a replica?",
            _execution_time_ratio,
            unit="×",
            same=1,
        ),
    ),
    quick_s=35,
    defaults={
        "workload": "select-only",
        "arms": f"{PRIMARY_ONLY},{REPLICAS}",
        "vus": 50,
        "connections": 16,
        "duration_s": 6.0,
        "interventions_s": 10.0,
    },
    quick={
        "workload": "example:count-orders",
        "setup": examples.TABLE,
        "vus": 8,
        "connections": 8,
        "duration_s": 6,
        "rounds": 8,
        "warmup_s": 0.2,
        "repeat_disturbed": 0,
        "interventions_s": 0,
    },
    picture=functools.partial(picture, promise=False),
    sample="f6a087",
)

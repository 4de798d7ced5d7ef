"""Lesson 15: what replicas do depends on the query, and EXPLAIN on both servers says why."""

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
_UNEXPLAINED = Told(None, "No statement of it was run with EXPLAIN on both servers.")


def _share(run: Run) -> Told:
    if frames.is_open(run):
        return Told(None, "At a fixed rate both sides answer what was asked for: compare their latencies.")
    row = changes.of_arms(run, REPLICAS, PRIMARY_ONLY, "requests_per_s")[0]
    if row.change is None or changes.gain([row]).shown == "nothing":
        return Told(None, "The rounds disagree too much.")
    rates = f"The primary alone answered {digits.figure(row.before)} a second, the replicas"
    rates += "" if row.interleaved else f" {digits.figure(row.value)}"
    return Told(100 * (1 + row.change), f"{rates}: {digits.change(row.change)} (range: {digits.range_of(row)} %).")


def _longest(run: Run) -> Explanation | None:
    return max(explanations(run), key=lambda found: min(found.measured.primary.took_ms), default=None)


def _plan(run: Run) -> Told:
    if (found := _longest(run)) is None:
        return _UNEXPLAINED
    sides = found.measured.primary, found.measured.replica
    named = zip(("primary", "replica"), sides, strict=True)
    said = " ".join(f"On the {role}: {scans(side)}, {side.hit + side.read:,} pages." for role, side in named)
    if sides[0].plan == sides[1].plan:
        return Told(_SAME, f"{said} A replica has the primary's tables, indexes and statistics.")
    return Told(_OTHER, f"{said} Compare the settings of the two.")


def _longer(run: Run) -> Told:
    if (found := _longest(run)) is None:
        return _UNEXPLAINED
    return Told(found.ratio if found.is_ratio_known else None, str(found))


LESSON = Lesson(
    experiment="read-scaling",
    shown={
        "workload": "the query: an example, or a file such as mine.sql",
        "setup": "its tables: an example, a file of SQL statements, or empty if they are there",
        "vus": "users; each asks again as soon as it has its answer",
    },
    questions=(
        Question("In the time that the primary answers 100 queries, how many will the replicas?", _share, same=100),
        Question(
            "A server finds the rows by a plan. Will a replica choose the primary's?", _plan, choices=(_SAME, _OTHER)
        ),
        Question(
            "With nobody else there, how many times as long will the query take on a replica?",
            _longer,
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

"""Exercises on runs that students make for questions of their own."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import get_args

from labkit.analysis import frames
from labkit.analysis.statistics import compare
from labkit.checkers.expectations import expected
from labkit.checkers.points import Point
from labkit.experiments.run_exercises.judging import RunExercise, as_number
from labkit.names import BuiltInScript
from labkit.run.schema import LoadBlock
from labkit.run.scripts import script_text
from labkit.run.store import Run

_ALIKE = ("seed",)
"""Parameters that may differ without counting as a difference: they only change what is random."""


def _one_change(_: Run, answer: Sequence[str]) -> list[Point]:
    a, b = compare.sides(*answer)
    changed = [name for name in compare.parameters(a, b)["parameter"] if name not in _ALIKE]
    rates = compare.runs(a, b, ["requests_per_s"])
    differs = bool(((rates["relative_low"] > 0) | (rates["relative_high"] < 0)).any())
    return [
        Point(
            "each side has three runs or more",
            min(len(a), len(b)) >= compare.FEWEST,
            "One run is one value, however long it is. Name several, separated by commas.",
        ),
        Point(
            "exactly one parameter differs between the sides",
            len(changed) == 1,
            "If two things change, which of them made the difference?"
            if changed
            else "All runs were asked to do the same.",
        ),
        Point(
            "requests per second differ by more than chance",
            differs,
            "Every interval includes zero: try a larger change, or more runs.",
        ),
    ]


def _own_question(run: Run, _: Sequence[str]) -> list[Point]:
    found = frames.headline(run)
    return [
        Point(
            "the load is a script of yours",
            bool(_files(run)),
            "Set `workload` to a file with the statements that you want to know about; docs/own_queries.md has one.",
        ),
        Point(
            "it was asked of the primary alone and of replicas",
            len(found["arm"].unique()) > 1,
            "Statements that write stay on the primary, so replicas cannot be compared with it.",
        ),
        _all_right(run),
        Point(
            "differences have intervals",
            bool(compare.arms(run, ["requests_per_s"])["relative_low"].notna().any()),
            "With fewer than three rounds a difference cannot be distinguished from chance.",
        ),
    ]


def _files(run: Run) -> list[str]:
    """The names of the student's own scripts that were asked for."""
    # The users table is seeded for labkit's workloads alone.
    measured = [block.workload.partition(",")[0] for block in run.blocks_of(LoadBlock) if run.record.dataset]
    asked = [re.sub(r"@\d+$", "", word.strip()) for word in str(run.parameters.get("workload") or "").split(",")]
    return [Path(name).name for name in asked if name and name not in (*get_args(BuiltInScript), *measured)]


def _script(run: Run) -> str:
    """What was asked, as it was recorded; empty if it was no file of somebody's. Raises RunError, RunDamaged."""
    return "\n".join(script_text(run, name) for name in _files(run))


def _checked_answers(run: Run, _: Sequence[str]) -> list[Point]:
    return [
        Point(
            "the script says what an answer must be like",
            any(expected(line.rpartition("--")[2]) for line in _script(run).splitlines() if "--" in line),
            "A comment after a statement tells labkit what to expect of it; docs/own_queries.md has them.",
        ),
        _all_right(run),
    ]


def _all_right(run: Run) -> Point:
    hint = "Some requests failed; the report says with which SQLSTATE."
    return Point("every answer was right", int(frames.headline(run)["errors"].sum()) == 0, hint)


def _repeated(run: Run, answer: Sequence[str]) -> list[Point]:
    """The run and the one before it: of the first load and arm, requests per second."""
    (before,), _ = compare.sides("previous", str(run.path))
    changed = [name for name in compare.parameters([before], [run])["parameter"] if name not in _ALIKE]
    first, second = (float(frames.headline(each)["requests_per_s"].iloc[0]) for each in (before, run))
    differs, given = 100 * abs(second / first - 1), as_number(answer[0])
    return [
        Point(
            "the last two runs were asked to do the same",
            not changed,
            "Run the experiment again, without changing a parameter.",
        ),
        Point(
            f"their requests per second differ by {answer[0]} %",
            abs(abs(given) - differs) <= 0.5,
            "Of the first arm: by how many percent is the later run's figure larger or smaller than the earlier one's?",
        ),
    ]


EXERCISES = (
    RunExercise(
        name="change-one-thing",
        lesson="16_compare_runs.ipynb",
        task="Show that one parameter makes a difference. Run read-scaling three times, change one parameter, run it "
        "three times again, and name both sides, each with its runs separated by commas.",
        experiment="read-scaling",
        check=_one_change,
        answer=("RUNS_A", "RUNS_B"),
    ),
    RunExercise(
        name="ask-your-own-question",
        lesson="15_your_own_queries.ipynb",
        task="What would replicas do for your queries? Write a script with one of them, and have read-scaling answer.",
        experiment="read-scaling",
        check=_own_question,
    ),
    RunExercise(
        name="look-at-the-answers",
        lesson="15_your_own_queries.ipynb",
        task="A server that fails quickly looks fast. Have your script say what a right answer is, and run it again.",
        experiment="read-scaling",
        check=_checked_answers,
    ),
    RunExercise(
        name="repeat-a-run",
        lesson="16_compare_runs.ipynb",
        task="Make the same run of read-scaling twice. By how many percent do the requests per second of the primary "
        "alone differ? To half a percent is right; keep the number in mind when you compare others.",
        experiment="read-scaling",
        check=_repeated,
        answer=("PERCENT",),
    ),
)

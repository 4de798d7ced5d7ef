"""Lesson 16: runs with the same parameters differ too, so one run a side proves nothing."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from labkit._internal.names import PRIMARY_ONLY
from labkit._internal.progress import Progress, watched
from labkit._internal.units import count
from labkit.analysis import frames
from labkit.analysis.answers import digits, two_runs
from labkit.analysis.charts import Bar, Bars, Chart, Tone
from labkit.analysis.frames.rows import each
from labkit.analysis.statistics import compare
from labkit.analysis.statistics.compare import FEWEST, Side
from labkit.course.runtime.declared import Lesson, Question, Told
from labkit.errors import BadInput
from labkit.experiments import by_name, cells
from labkit.experiments.paired import in_round
from labkit.experiments.read_scaling.parameters import ReadScaling
from labkit.experiments.sides import sides_of
from labkit.results.store import Run

_AS_IT_COMES = {"runs_a": "previous", "runs_b": "latest"}
_OF_NEW_RUNS = ("quick", "connections_a", "connections_b")
_SHORT = {"replicas": 0, "arms": PRIMARY_ONLY, "workloads": "get-user", "users": 5000, "vus": 16, "warmup_s": 0.2}
_SHORT |= {"duration_s": 1, "rounds": 1, "repeat_disturbed": 0, "interventions_s": 0, "cluster": "lesson16"}
_YES, _NO = "yes", "no"
_SECONDS = 30


def sides(namespace: Mapping[str, Any]) -> tuple[list[Run], list[Run]]:
    """The runs that the lesson's parameters name; pass `globals()`. With `quick`, and no runs named, it records them.

    If `quick` is None, only a person's notebook records. Raises BadInput with all that is wrong, and as `sides_of` and
    `run` do.
    """
    known = [*_AS_IT_COMES, *_OF_NEW_RUNS]
    given = cells.read(namespace, known)
    values = {name: value for name, value in given.values.items() if value is not None}
    problems = [cells.unknown(name, known) for name in values if name not in known]
    if not isinstance(quick := values.get("quick", watched()), bool):
        problems.append(f"quick: {quick!r} is neither True nor False")
    named = {name: values.get(name, usual) for name, usual in _AS_IT_COMES.items()}
    is_overridden = given.is_earlier_copy and not watched() and "quick" not in given.injected
    records = quick and named == _AS_IT_COMES and not is_overridden
    asked = []
    for name in _OF_NEW_RUNS[1:] if records else ():
        try:
            asked.append(ReadScaling.build({**_SHORT, "connections": values.get(name, 8)}))
        except BadInput as error:
            problems += [problem.replace("connections", name, 1) for problem in error.problems]
    if problems:
        raise BadInput(problems)
    return _recorded(*asked) if records else sides_of(named, *named)


def _recorded(a: ReadScaling, b: ReadScaling) -> tuple[list[Run], list[Run]]:
    made: tuple[list[Run], list[Run]] = [], []
    with Progress(f"recording {2 * FEWEST} runs, A and B in turns", 2 * FEWEST, "runs", about_s=_SECONDS) as bar:
        for number in range(FEWEST):
            for side in in_round(number, (0, 1)):
                made[side].append(by_name.run((a, b)[side]))
                bar.update(bar.done + 1)
    if watched():  # each run has left its progress lines
        from IPython.display import clear_output

        clear_output()
    return made


def _rates(a: Side, b: Side) -> tuple[str, list[float], list[float]]:
    """The first load that all runs have, and its requests per second in each run of each side."""
    load = next(each(compare.runs(a, b, ["requests_per_s"])))
    key = load.workload, load.arm
    found = [
        [{(row.workload, row.arm): row.requests_per_s for row in each(frames.headline(run))}[key] for run in side]
        for side in (a, b)
    ]
    return ", ".join(key), found[0], found[1]


def _changed(a: Side, b: Side) -> list[str]:
    return [str(name) for name in compare.parameters(a, b)["parameter"]]


def _spread(a: Side, b: Side) -> Told:
    _, of_a, of_b = _rates(a, b)
    alike = max([of_a, of_b], key=len) if _changed(a, b) else of_a + of_b
    if len(alike) < 2 or not min(alike) or compare.mixed(a, b):
        return Told(None, "It has no two runs with the same parameters.")
    ends = f"the slowest answered {digits.figure(min(alike))} a second and the fastest {digits.figure(max(alike))}"
    said = f"Of {len(alike)} runs with the same parameters, {ends}. Only the moment differed."
    return Told(100 * (max(alike) / min(alike) - 1), said)


def _first_two(a: Side, b: Side) -> Told:
    _, (before, *_), (after, *_) = _rates(a, b)
    if not before:
        return Told(None, "The first run of A answered nothing.")
    changed = _changed(a, b)
    said = f'Somebody who stops there reports "{digits.change(after / before - 1)} with B".'
    why = f" {count(len(changed), 'parameter differs', 'parameters differ')}, but so does the moment."
    return Told(100 * abs(after / before - 1), said + (why if changed else " But no parameter differs."))


def _shown(a: Side, b: Side) -> Told:
    found = two_runs.answer(a, b)
    if found.short == "cannot tell":
        return Told(_NO, f"{found.heading} That is no proof that they are the same.")
    if all(row.shows == "nothing" for row in found.rows):
        return Told(_NO, f"{found.heading} A difference counts only if it stands out from that between like runs.")
    alarm = " No parameter differs: a 95 % range misses once in 20, and machines drift." * (not _changed(a, b))
    return Told(_YES, found.heading + alarm)


def _picture(a: Side, b: Side) -> Chart | None:
    try:
        load, of_a, of_b = _rates(a, b)
    except (LookupError, StopIteration):
        return two_runs.picture(two_runs.answer(a, b))
    both: list[tuple[str, list[float], Tone]] = [("A", of_a, "blue"), ("B", of_b, "purple")]
    bars = [
        Bar(f"{name}, run {number}", rate, tone=tone)
        for name, rates, tone in both
        for number, rate in enumerate(rates, start=1)
    ]
    return Bars("Requests per second of each run", bars, load)


LESSON = Lesson(
    experiment="",
    shown={},
    questions=(
        Question("With the same parameters, how much more will the fastest run answer than the slowest?", _spread, "%"),
        Question("Take only the first run of A and the first of B. By how much will they differ?", _first_two, "%"),
        Question("Will all runs together show that B differs from A?", _shown, choices=(_YES, _NO)),
    ),
    quick_s=_SECONDS,
    picture=_picture,
)

"""Lesson 16: runs with the same parameters differ too, so comparing two single runs proves nothing."""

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

_DEFAULT_RUNS = {"runs_a": "previous", "runs_b": "latest"}
_RECORDING_PARAMETERS = ("quick", "connections_a", "connections_b")
_SHORT_RUN = {"replicas": 0, "arms": PRIMARY_ONLY, "workloads": "get-user", "users": 5000, "vus": 16, "warmup_s": 0.2}
_SHORT_RUN |= {"duration_s": 1, "rounds": 1, "repeat_disturbed": 0, "interventions_s": 0, "cluster": "lesson16"}
_YES, _NO = "yes", "no"
_RECORDING_S = 30


def sides(namespace: Mapping[str, Any]) -> tuple[list[Run], list[Run]]:
    """Return the baseline and candidate runs that the lesson's parameters name. Pass `globals()`.

    If `quick` is set and no runs are named, record new ones. If `quick` is None, only an interactive notebook records.
    Raises BadInput with all problems, and whatever `sides_of` and `run` raise.
    """
    known = [*_DEFAULT_RUNS, *_RECORDING_PARAMETERS]
    given = cells.read(namespace, known)
    values = {name: value for name, value in given.values.items() if value is not None}
    problems = [cells.unknown(name, known) for name in values if name not in known]
    if not isinstance(quick := values.get("quick", watched()), bool):
        problems.append(f"quick: {quick!r} is neither True nor False")
    named = {name: values.get(name, default) for name, default in _DEFAULT_RUNS.items()}
    is_overridden = given.is_earlier_copy and not watched() and "quick" not in given.injected
    records = quick and named == _DEFAULT_RUNS and not is_overridden
    new_runs = []
    for name in _RECORDING_PARAMETERS[1:] if records else ():
        try:
            new_runs.append(ReadScaling.build({**_SHORT_RUN, "connections": values.get(name, 8)}))
        except BadInput as error:
            problems += [problem.replace("connections", name, 1) for problem in error.problems]
    if problems:
        raise BadInput(problems)
    return _record_runs(*new_runs) if records else sides_of(named, *named)


def _record_runs(a: ReadScaling, b: ReadScaling) -> tuple[list[Run], list[Run]]:
    runs: tuple[list[Run], list[Run]] = [], []
    with Progress(f"recording {2 * FEWEST} runs, alternating A and B", 2 * FEWEST, "runs", about_s=_RECORDING_S) as bar:
        for number in range(FEWEST):
            for side in in_round(number, (0, 1)):
                runs[side].append(by_name.run((a, b)[side]))
                bar.update(bar.done + 1)
    if watched():  # each run has left its progress lines
        from IPython.display import clear_output

        clear_output()
    return runs


def _rates(a: Side, b: Side) -> tuple[str, list[float], list[float]]:
    """Return the label of the first workload and arm common to all runs, and its throughput per run of A and B."""
    load = next(each(compare.runs(a, b, ["requests_per_s"])))
    key = load.workload, load.arm
    rates = [
        [{(row.workload, row.arm): row.requests_per_s for row in each(frames.headline(run))}[key] for run in side]
        for side in (a, b)
    ]
    return ", ".join(key), rates[0], rates[1]


def _changed_parameters(a: Side, b: Side) -> list[str]:
    return [str(name) for name in compare.parameters(a, b)["parameter"]]


def _run_to_run_spread(a: Side, b: Side) -> Told:
    _, of_a, of_b = _rates(a, b)
    alike = max([of_a, of_b], key=len) if _changed_parameters(a, b) else of_a + of_b
    if len(alike) < 2 or not min(alike) or compare.mixed(a, b):
        return Told(None, "No two runs have the same parameters.")
    extremes = f"the slowest served {digits.figure(min(alike))} a second and the fastest {digits.figure(max(alike))}"
    text = f"Of {len(alike)} runs with the same parameters, {extremes}. Only the start time differed."
    return Told(100 * (max(alike) / min(alike) - 1), text)


def _first_pair_difference(a: Side, b: Side) -> Told:
    _, (before, *_), (after, *_) = _rates(a, b)
    if not before:
        return Told(None, "The first run of A served no requests.")
    changed = _changed_parameters(a, b)
    text = f'Somebody who stops there reports "{digits.change(after / before - 1)} with B".'
    why = f" {count(len(changed), 'parameter differs', 'parameters differ')}, but so does the start time."
    return Told(100 * abs(after / before - 1), text + (why if changed else " But no parameter differs."))


def _significance(a: Side, b: Side) -> Told:
    comparison = two_runs.answer(a, b)
    if comparison.short == "cannot tell":
        return Told(_NO, f"{comparison.heading} That is no proof that they are the same.")
    if all(row.shows == "nothing" for row in comparison.rows):
        return Told(
            _NO,
            f"{comparison.heading} A difference counts only if it stands out from the noise between identical runs.",
        )
    alarm = " No parameter differs: a 95 % confidence interval misses once in 20, and machines drift." * (
        not _changed_parameters(a, b)
    )
    return Told(_YES, comparison.heading + alarm)


def _build_chart(a: Side, b: Side) -> Chart | None:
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
        Question(
            "With the same parameters, how much more will the fastest run serve than the slowest?",
            _run_to_run_spread,
            "%",
        ),
        Question(
            "Take only the first run of A and the first of B. By how much will they differ?",
            _first_pair_difference,
            "%",
        ),
        Question("Will all runs together show that B differs from A?", _significance, choices=(_YES, _NO)),
    ),
    quick_s=_RECORDING_S,
    picture=_build_chart,
)

"""Lesson 16: runs with the same parameters differ too, so comparing two single runs proves nothing."""

from collections.abc import Mapping
from typing import Any

from labkit._internal.names import PRIMARY_ONLY
from labkit._internal.notebook_context import is_interactive_notebook
from labkit._internal.number_formatting import format_number, format_quantity, format_relative_change
from labkit._internal.progress import Progress
from labkit.analysis.frames.request_stats import compute_request_stats
from labkit.analysis.html_charts import Bar, BarChart, Chart, Tone
from labkit.analysis.statistics import compare
from labkit.analysis.statistics.compare import MIN_SAMPLES_FOR_INTERVAL, RunGroup
from labkit.analysis.summaries import run_comparison
from labkit.course.runtime.lesson_spec import Lesson, MeasuredAnswer, Question
from labkit.errors import BadInput
from labkit.experiments import run_by_name
from labkit.experiments.read_scaling.parameters import ReadScaling
from labkit.kit.notebooks.runs_to_compare import sides_of
from labkit.kit.parameters import notebook_parameters
from labkit.kit.parameters.base import Parameters
from labkit.kit.parameters.paired_rounds import reverse_in_odd_rounds
from labkit.results.store import Run

_DEFAULT_RUNS = {"runs_a": "previous", "runs_b": "latest"}
_RECORDING_PARAMETERS = ("quick", "connections_a", "connections_b")
_SHORT_RUN = {"replicas": 0, "arms": PRIMARY_ONLY, "workloads": "get-user", "users": 5000, "vus": 16, "warmup_s": 0.2}
_SHORT_RUN |= {"duration_s": 1, "rounds": 1, "repeat_disturbed": 0, "interventions_s": 0, "cluster": "lesson16"}
_YES, _NO = "yes", "no"
_RECORDING_S = 30


def sides(namespace: Mapping[str, Any]) -> tuple[list[Run], list[Run]]:
    """Return the baseline runs and the candidate runs that the lesson compares. Pass `globals()`.

    The notebook's parameters name the runs. If they name none and `quick` is true, record new runs. `quick=None` counts
    as true in an interactive notebook. Raises BadInput with all problems, and any error from finding or recording runs.
    """
    known = [*_DEFAULT_RUNS, *_RECORDING_PARAMETERS, "fail_if"]
    given = notebook_parameters.read_parameters(namespace, known)
    values = {name: value for name, value in given.values.items() if value is not None}
    problems = [notebook_parameters.describe_unknown_parameter(name, known) for name in values if name not in known]
    if not isinstance(quick := values.get("quick", is_interactive_notebook()), bool):
        problems.append(f"quick: {quick!r} is neither True nor False")
    try:
        Parameters.build({"fail_if": values.get("fail_if")})  # `lesson.more()` applies it
    except BadInput as error:
        problems += error.problems
    run_names = {name: values.get(name, default) for name, default in _DEFAULT_RUNS.items()}
    should_record = quick and run_names == _DEFAULT_RUNS
    new_runs = []
    for name in _RECORDING_PARAMETERS[1:] if should_record else ():
        try:
            new_runs.append(ReadScaling.build({**_SHORT_RUN, "connections": values.get(name, 8)}))
        except BadInput as error:
            problems += [problem.replace("connections", name, 1) for problem in error.problems]
    if problems:
        raise BadInput(problems)
    return _record_runs(*new_runs) if should_record else sides_of(run_names, *run_names)


def _record_runs(a: ReadScaling, b: ReadScaling) -> tuple[list[Run], list[Run]]:
    runs: tuple[list[Run], list[Run]] = [], []
    total = 2 * MIN_SAMPLES_FOR_INTERVAL
    with Progress(f"recording {total} runs, alternating A and B", total, "runs", about_s=_RECORDING_S) as bar:
        for number in range(MIN_SAMPLES_FOR_INTERVAL):
            for group in reverse_in_odd_rounds(number, (0, 1)):
                runs[group].append(run_by_name.run((a, b)[group]))
                bar.update(bar.completed_units + 1)
    # Clear the progress lines that the runs have printed.
    if is_interactive_notebook():
        from IPython.display import clear_output

        clear_output()
    return runs


def _read_throughput_per_run(a: RunGroup, b: RunGroup) -> tuple[str, list[float], list[float]]:
    """Return a label, the requests/s of each run in `a`, and the requests/s of each run in `b`.

    The values are for the first workload and arm that is compared, and the label names that workload and arm.
    """
    pair = compare.list_compared_pairs(a, b)[0]
    rates = [[compute_request_stats(blocks)["requests_per_s"] for blocks in group] for group in pair.data]
    return pair.format_label(), rates[0], rates[1]


def _list_changed_parameters(a: RunGroup, b: RunGroup) -> list[str]:
    return [str(name) for name in compare.parameters(a, b)["parameter"]]


def _answer_run_to_run_spread(a: RunGroup, b: RunGroup) -> MeasuredAnswer:
    _, rates_a, rates_b = _read_throughput_per_run(a, b)
    rates = max([rates_a, rates_b], key=len) if _list_changed_parameters(a, b) else rates_a + rates_b
    if len(rates) < 2 or not min(rates) or compare.list_inconsistent_parameters(a, b):
        return MeasuredAnswer(None, "No two runs have the same parameters.")
    extremes = f"the slowest served {format_number(min(rates))} a second and the fastest {format_number(max(rates))}"
    text = f"Of {len(rates)} runs with the same parameters, {extremes}. Only the start time differed."
    return MeasuredAnswer(100 * (max(rates) / min(rates) - 1), text)


def _answer_first_pair_difference(a: RunGroup, b: RunGroup) -> MeasuredAnswer:
    _, (before, *_), (after, *_) = _read_throughput_per_run(a, b)
    if not before:
        return MeasuredAnswer(None, "The first run of A served no requests.")
    changed = _list_changed_parameters(a, b)
    text = f'Comparing only these two runs would suggest "{format_relative_change(after / before - 1)} with B".'
    caveat = f" {format_quantity(len(changed), 'parameter differs', 'parameters differ')}, but so does the start time."
    return MeasuredAnswer(100 * abs(after / before - 1), text + (caveat if changed else " But no parameter differs."))


def _answer_whether_difference_is_significant(a: RunGroup, b: RunGroup) -> MeasuredAnswer:
    comparison = run_comparison.summarize_comparison(a, b)
    if comparison.short == run_comparison.INCONCLUSIVE:
        return MeasuredAnswer(_NO, f"{comparison.heading} That is no proof that A and B are the same.")
    if all(row.significant_direction == "nothing" for row in comparison.rows):
        rule = "A difference counts only if it stands out from the noise between identical runs."
        return MeasuredAnswer(_NO, f"{comparison.heading} {rule}")
    false_alarm = " No parameter differs: a 95 % confidence interval is wrong one time in 20, and machines drift."
    return MeasuredAnswer(_YES, comparison.heading + ("" if _list_changed_parameters(a, b) else false_alarm))


def _build_chart(a: RunGroup, b: RunGroup) -> Chart | None:
    try:
        load, rates_a, rates_b = _read_throughput_per_run(a, b)
    except LookupError:
        return run_comparison.build_comparison_chart(run_comparison.summarize_comparison(a, b))
    groups: list[tuple[str, list[float], Tone]] = [("A", rates_a, "blue"), ("B", rates_b, "purple")]
    bars = [
        Bar(f"{name}, run {number}", rate, tone=tone)
        for name, rates, tone in groups
        for number, rate in enumerate(rates, start=1)
    ]
    return BarChart("Requests per second of each run", bars, load)


LESSON = Lesson(
    experiment="",
    main_parameters={},
    questions=(
        Question(
            "With the same parameters, how much more will the fastest run serve than the slowest?",
            _answer_run_to_run_spread,
            "%",
        ),
        Question(
            "Take only the first run of A and the first of B. By how much will they differ?",
            _answer_first_pair_difference,
            "%",
        ),
        Question(
            "Will all runs together show that B differs from A?",
            _answer_whether_difference_is_significant,
            choices=(_YES, _NO),
        ),
    ),
    quick_s=_RECORDING_S,
    build_chart=_build_chart,
)

"""The summary of `labkit compare`: whether the candidate runs (B) differ from the baseline runs (A)."""

import math
from collections.abc import Collection, Sequence
from typing import NamedTuple

from labkit._internal.number_formatting import (
    format_abs_percent,
    format_min_to_max,
    format_percent,
    format_quantity,
)
from labkit.analysis import frames
from labkit.analysis.formatting import capitalize_first
from labkit.analysis.frames.host_cpu import name_other_programs_in, summarize_cpu_interference
from labkit.analysis.frames.measured_blocks import read_measured_blocks
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.html_charts import Bar, BarChart, ChangeChart, Chart, SideBySideCharts
from labkit.analysis.statistics import compare, server_differences
from labkit.analysis.statistics.compare import MIN_SAMPLES_FOR_INTERVAL, RunGroup
from labkit.analysis.statistics.load_conditions import describe_conditions
from labkit.analysis.statistics.run_pairing import explain_duplicate_run
from labkit.analysis.summaries import caveats, client_bound_throughput, measures, paired_changes, stale_replicas
from labkit.analysis.summaries.paired_changes import MAX_SUMMARY_ROWS
from labkit.analysis.thresholds.estimates import MIN_RUN_NOISE
from labkit.analysis.thresholds.results import ThresholdReport
from labkit.results.checkers import server_settings
from labkit.results.checkers.offered_load import MAX_ERROR_SHARE
from labkit.results.schema import IMPORTED, ImportedBlock
from labkit.results.schema.answer import Answer, BetterDirection, Caveat, FollowUp, KeyFigure
from labkit.results.store import Run

INCONCLUSIVE = "inconclusive"
"""The short form of a conclusion if the confidence intervals are missing, wide or not to be trusted."""
_MAX_LISTED = 3
_LOAD_PARAMETERS = ("vus", "rate", "users", "connections", "workloads", "workload", "think_s", "hit_ratio", "replicas")
"""A comparison lists differences in these parameters first, because they affect the results the most."""


class _MetricWording(NamedTuple):
    name: str
    better: BetterDirection
    noun: str
    up: str = "higher"
    down: str = "lower"


_MEASURES = {
    "requests_per_s": _MetricWording("requests/s", "more", "throughput"),
    "mean_ms": _MetricWording(measures.MEAN, "less", "mean latency"),
    "p50_ms": _MetricWording(measures.P50, "less", "median latency"),
    "p90_ms": _MetricWording("p90, ms", "less", "p90 latency"),
    "p95_ms": _MetricWording("p95, ms", "less", "p95 latency"),
    "p99_ms": _MetricWording(measures.P99, "less", "p99 latency"),
    "max_ms": _MetricWording("longest, ms", "less", "maximum latency"),
    "errors": _MetricWording("errors", "less", "errors", "more", "fewer"),
}


class _Conclusion(NamedTuple):
    says: str
    adds: str
    short: str


@compare.accept_single_runs
def summarize_comparison(a: RunGroup, b: RunGroup, metrics: Sequence[str] = ()) -> Answer:
    """Compare the candidate runs `b` with the baseline runs `a`, for each workload and arm that they share.

    Each run is one observation, and a confidence interval needs at least three runs in each group. `metrics` are names
    from `compare.METRICS`. The default is throughput and p99 latency, or only the latency if any run had a fixed
    request rate.
    """
    metrics = metrics or _choose_default_metrics([*a, *b])
    by_measure = {_MEASURES[metric]: _build_metric_rows(a, b, metric) for metric in metrics}
    all_rows = [row for rows in by_measure.values() for row in rows]
    shown_rows = sorted(
        sorted(all_rows, key=lambda row: row.significant_direction == "nothing")[:MAX_SUMMARY_ROWS], key=all_rows.index
    )
    (baseline_name, _), (candidate_name, _) = compare.pair_display_names_with_runs(a, b)
    is_same_run = _is_same_run(a, b)
    errors = _warn_about_failed_requests(a, b)
    offered = client_bound_throughput.ClientBoundThroughputRows()
    if "requests_per_s" in metrics and _has_enough_runs(a, b) and not errors:
        offered = _find_offered_load_rows(a, b)
    result = _explain_missing_conclusion(a, b, all_rows) or _state_conclusion(
        _omit_rows(by_measure, offered.client_limited),
        candidate_name,
        disturbed=any(summarize_cpu_interference(run) is not None for run in (*a, *b)),
    )
    summary = Answer(
        question=f"Does {candidate_name} differ from {baseline_name}?",
        says=result.says,
        adds=result.adds,
        short=paired_changes.truncate_short_summary(result.short),
        setup=f"{format_quantity(len(a), 'run')} of {baseline_name} and {len(b)} of {candidate_name}",
        rows=tuple(shown_rows),
        rows_note=paired_changes.describe_omitted_rows(len(all_rows)),
        sides=compare.name_baseline_and_candidate(a, b),
        settings=server_settings.describe_compared_settings(compare.pair_display_names_with_runs(a, b)),
        doubts=(
            *stale_replicas.warn_about_stale_replicas_in_runs([*a, *b]),
            *caveats.warn_about_disabled_fsync(*a, *b),
            *errors,
            *([client_bound_throughput.DIFFERENT_LOADS_WARNING] if offered.different_rates else []),
            *_warn_about_confounders(a, b),
            *_warn_about_unmatched_loads(a, b),
            *([] if is_same_run else _warn_about_shared_cpu(a, b)),
        ),
        next=() if is_same_run else (_describe_parameter_differences(a, b), _build_precision_follow_up(a, b)),
        notes=() if is_same_run else (*_collect_user_notes(a, b), *compare.disturbances(a, b)),
        problems=_list_problems([*a, *b]),
    )
    return paired_changes.mention_omitted_labels(summary, len({row.label for row in all_rows}), "loads")


def _choose_default_metrics(runs: RunGroup) -> list[str]:
    return ["p99_ms"] if any(map(_has_fixed_rate, runs)) else ["requests_per_s", "p99_ms"]


def _is_same_run(a: RunGroup, b: RunGroup) -> bool:
    return len(a) == len(b) == 1 and bool(explain_duplicate_run(a[0], b[0]))


def _list_problems(runs: RunGroup) -> tuple[str, ...]:
    return tuple(dict.fromkeys(f"{run.id}: {why}" for run in runs for why in run.answer.problems))


def _count_repetitions(a: RunGroup, b: RunGroup) -> tuple[int, int]:
    """Count the baseline runs and the candidate runs of the row that has the fewest."""
    counts = [(len(pair.before), len(pair.after)) for pair in compare.list_compared_pairs(a, b)]
    return min(counts, key=min, default=(len(a), len(b)))


def _has_enough_runs(a: RunGroup, b: RunGroup) -> bool:
    return min(_count_repetitions(a, b)) >= MIN_SAMPLES_FOR_INTERVAL


def _explain_missing_conclusion(a: RunGroup, b: RunGroup, rows: Sequence[KeyFigure]) -> _Conclusion | None:
    """Explain why the confidence intervals cannot decide this comparison. Return None if they can."""
    if _is_same_run(a, b):
        return _Conclusion("A and B are the same run.", "Name two different runs.", "the same run")
    if not rows:
        reason = "The runs have no load in common."
        return _Conclusion("Nothing was compared.", reason, "nothing compared")
    if not _has_enough_runs(a, b) and all(row.significant_direction == "nothing" for row in rows):
        needed = f"At least {MIN_SAMPLES_FOR_INTERVAL} runs of each are needed."
        return _Conclusion(f"Inconclusive with {_describe_run_counts(a, b)}.", needed, INCONCLUSIVE)
    if _list_problems([*a, *b]) and _warn_about_failed_requests(a, b):
        return _Conclusion("Inconclusive.", "Too many requests were errors.", INCONCLUSIVE)
    return None


def _omit_rows(
    by_measure: dict[_MetricWording, list[KeyFigure]], omitted: Collection[KeyFigure]
) -> dict[_MetricWording, list[KeyFigure]]:
    """Return `by_measure` without the omitted rows, or unchanged if no row would remain."""
    remaining = {measure: [row for row in rows if row not in omitted] for measure, rows in by_measure.items()}
    return {measure: rows for measure, rows in remaining.items() if rows} or by_measure


def apply_threshold_verdict(summary: Answer, decisions: ThresholdReport, a: RunGroup, b: RunGroup) -> Answer:
    """Replace a comparison's heading "Inconclusive" with a threshold verdict, such as "B breaks p99 < +10 %".

    This happens only if one of the user's thresholds is broken, or all of them hold. With too few runs to measure the
    noise between runs, the verdict assumes a noise level, and the heading states that assumption.
    """
    broken = [row for row in decisions.rows if row.verdict == "broken"]
    all_held = decisions.passed and all(row.verdict == "held" for row in decisions.rows)
    if summary.short != INCONCLUSIVE or not (broken or all_held):
        return summary
    rows, (_, (name, _)) = broken or decisions.rows, compare.pair_display_names_with_runs(a, b)
    texts = list(dict.fromkeys(row.threshold.text for row in rows))
    thresholds = texts[0] if len(texts) == 1 else format_quantity(len(texts), "threshold")
    verdict = f"{name} {'breaks' if broken else 'meets'} {thresholds}"
    short = paired_changes.truncate_short_summary(verdict)
    if _has_enough_runs(a, b) or all(row.threshold.of != "change" for row in rows):
        return summary.with_changes(says=f"{verdict}.", adds="", short=short)
    assumption = f"That assumes {100 * MIN_RUN_NOISE:g} % noise between runs, or the noise between rounds if larger."
    return summary.with_changes(says=f"{verdict}.", adds=assumption, short=short)


def build_comparison_chart(summary: Answer) -> Chart | None:
    """Chart each change with its confidence interval. Without intervals, chart baseline and candidate as bars."""
    rows = summary.rows
    if any(row.low is not None for row in rows):
        return ChangeChart(rows, summary.sides, "run", summary.rows_note)
    bars: dict[str, list[Bar]] = {}
    for row in rows:
        first, second = (f"{row.label}: {group_name}" for group_name in summary.sides)
        pair = [Bar(first, row.before, tone="grey"), Bar(second, row.value)]
        bars.setdefault(row.measure, []).extend(pair)
    charts = [BarChart(measure, pairs, summary.rows_note) for measure, pairs in bars.items()]
    return SideBySideCharts(charts) if charts else None


def _has_fixed_rate(run: Run) -> bool:
    return frames.is_open(run) or any(isinstance(block, ImportedBlock) and block.paced for block in run.blocks)


def _find_offered_load_rows(a: RunGroup, b: RunGroup) -> client_bound_throughput.ClientBoundThroughputRows:
    """For imported runs, find the throughput changes that the clients caused; see `client_bound_throughput`."""
    if not (blocks := [block for run in (*a, *b) for block in run.blocks if isinstance(block, ImportedBlock)]):
        return client_bound_throughput.ClientBoundThroughputRows()
    rows = [row for metric in ("requests_per_s", "mean_ms", "p99_ms") for row in _build_metric_rows(a, b, metric)]
    return client_bound_throughput.find_client_bound_throughput_rows(rows, blocks)


def _collect_user_notes(a: RunGroup, b: RunGroup) -> list[str]:
    """Return the users' notes on the runs, without duplicates."""
    groups = compare.pair_display_names_with_runs(a, b)
    notes = (f"Note on {name}: {run.record.note}" for name, runs in groups for run in runs if run.record.note)
    return list(dict.fromkeys(notes))


def _build_metric_rows(a: RunGroup, b: RunGroup, metric: str) -> list[KeyFigure]:
    """Build a metric's summary rows. Each shows the geometric means of A and B, whose ratio is the reported change."""
    measure, rows = _MEASURES[metric], []
    for pair in compare.list_compared_pairs(a, b):
        change = compare.compare_row_pair(pair, [metric])[metric]
        rows.append(paired_changes.build_change_row(pair.format_label(), measure.name, measure.better, change))
    return rows


def _state_conclusion(
    by_measure: dict[_MetricWording, list[KeyFigure]], candidate: str, *, disturbed: bool
) -> _Conclusion:
    """State whether the candidate runs differ from the baseline runs, judging by the confidence intervals.

    The result is inconclusive if other programs used the CPU (`disturbed`). Unlike rounds, runs are not interleaved, so
    the interference may have slowed only one group, and can cause or hide any difference. If the CPU use of other
    programs is unknown, as with attached servers on this machine, the conclusion stands and only gets a warning.
    """
    differences = [text for measure, rows in by_measure.items() if (text := _describe_difference(measure, rows))]
    if disturbed:
        caveat = "The runs differ, but other programs may be the cause." if differences else ""
        return _Conclusion("Inconclusive.", caveat or "Other programs may hide a difference.", INCONCLUSIVE)
    if differences:
        first, *more = differences
        return _Conclusion(
            f"{candidate} has {first}.", f"{candidate} has {more[0]}." if more else "", f"{candidate}: {first}"
        )
    return _state_small_change(by_measure)


def _state_small_change(by_measure: dict[_MetricWording, list[KeyFigure]]) -> _Conclusion:
    """Give the verdict on the first measure, for runs that differ substantially in none."""
    measure, rows = next(iter(by_measure.items()))
    if not rows or any(row.low is None or row.high is None for row in rows):
        reason = paired_changes.explain_no_interval(MIN_SAMPLES_FOR_INTERVAL, "run")
        return _Conclusion("Inconclusive.", reason, INCONCLUSIVE)
    says, adds, short = paired_changes.describe_small_change(rows, f" in {measure.noun}")
    if not any(row.is_slight for row in rows) and not all(row.is_about_the_same for row in rows):
        short = INCONCLUSIVE
    verdicts = {row.verdict for of_measure in by_measure.values() for row in of_measure}
    if len(by_measure) > 1 and len(verdicts) > 1:  # The verdict may not hold for the other measures.
        says = f"{capitalize_first(measure.noun)}: {says[0].lower()}{says[1:]}"
    return _Conclusion(says, adds, short)


def _describe_difference(measure: _MetricWording, rows: Sequence[KeyFigure]) -> str:
    """Describe significant changes, such as `18 to 22 % higher throughput in 2 of 4 loads`; empty if none is."""
    changes = [row.change for row in rows if row.significant_direction != "nothing" and row.change is not None]
    if not changes:
        return ""
    increases, loads = sum(change > 0 for change in changes), format_quantity(len(rows), "load")
    if 0 < increases < len(changes):
        return f"{measure.up} {measure.noun} in {increases} of {loads}, {measure.down} in {len(changes) - increases}"
    direction = measure.up if increases else measure.down
    substantial = [row.change or 0.0 for row in rows if row.substantial_direction != "nothing"]
    described = substantial or changes
    sizes = format_min_to_max(map(abs, described), format_abs_percent)
    where = "" if len(described) == len(rows) else f" in {len(described)} of {loads}"
    if not substantial:
        return f"slightly {direction} {measure.noun} (by {sizes} %){where}"
    slight = f", slightly {direction} in {len(changes) - len(substantial)}" if len(changes) > len(substantial) else ""
    return f"{sizes} % {direction} {measure.noun}{where}{slight}"


def _warn_about_failed_requests(a: RunGroup, b: RunGroup) -> list[Caveat]:
    """Warn about failed requests. They have no latency, so a run with many failures can look faster."""
    warnings = []
    for name, runs in compare.pair_display_names_with_runs(a, b):
        loads = [load for run in runs for load in iter_rows(frames.headline(run)) if load.requests]
        if (worst := max((load.errors / load.requests for load in loads), default=0.0)) > MAX_ERROR_SHARE:
            share = format_percent(worst, math.ceil)
            has_unknown = any(block.unknown for run in runs for block in read_measured_blocks(run))
            verb = "failed or had an unknown outcome" if has_unknown else "failed"
            phrase = f"Up to {share} of the requests of {name} {verb}: latency excludes them"
            warnings.append(Caveat(phrase=phrase, tag="errors"))
    return warnings


def _warn_about_shared_cpu(a: RunGroup, b: RunGroup) -> list[Caveat]:
    runs, warnings = [*a, *b], []
    if affected := sum(summarize_cpu_interference(run) is not None for run in runs):
        others = name_other_programs_in(*runs, capitalize=True)
        phrase = f"{others} used the CPU in {affected} of {len(runs)} runs: times and rates may be off"
        warnings.append(Caveat(phrase=phrase, tag="shared CPU"))
    if unknown := sum(bool(frames.unaccounted(run)) for run in runs):
        phrase = f"For {unknown} of {len(runs)} runs it is unknown whether other programs used the machine"
        warnings.append(Caveat(phrase=phrase, tag="CPU unknown"))
    return warnings


def _warn_about_confounders(a: RunGroup, b: RunGroup) -> list[Caveat]:
    warnings = []
    if mixed := list(compare.find_non_repetitions(compare.list_compared_pairs(a, b))):
        phrase = f"Runs within A or B differ in {_list_names(mixed)}: they are not repetitions"
        warnings.append(Caveat(phrase=phrase, tag="mixed side"))
    if len(differing := _list_differing_parameters(a, b)) > 1:
        things = "things" if server_differences.list_server_differences(a, b) else "parameters"
        phrase = f"{len(differing)} {things} differ: any of them may be the cause of a difference"
        warnings.append(Caveat(phrase=phrase, tag=f"{len(differing)} things differ"))
    return warnings


def _warn_about_unmatched_loads(a: RunGroup, b: RunGroup) -> list[Caveat]:
    pairs = [pair for pair in compare.pair_blocks(a, b) if pair.conditions and not pair.is_matched]
    if not pairs:
        return []
    loads = _list_names(list(dict.fromkeys(" with ".join(describe_conditions(pair.conditions)) for pair in pairs)))
    return [Caveat(phrase=f"Loads that only A or B has are not compared: {loads}", tag="loads left out")]


def _list_differing_parameters(a: RunGroup, b: RunGroup) -> list[str]:
    rows = [row for row in iter_rows(compare.parameters(a, b)) if row.parameter != "seed"]
    pairs = compare.list_compared_pairs(a, b)
    if any(pair.split_by for pair in pairs):
        # A parameter that varies only from row to row, as vus does, cannot be the cause of a difference.
        within_pairs = {name for pair in pairs for name in compare.parameters(*pair.runs)["parameter"]}
        rows = [row for row in rows if row.parameter in within_pairs]
    priorities = {name: priority for priority, name in enumerate(_LOAD_PARAMETERS)}
    # A parameter that an older labkit release did not record is listed last, because it may not really differ.
    rows.sort(
        key=lambda row: (row.A is None or row.B is None, priorities.get(row.parameter.split()[0], len(priorities)))
    )
    return [f"{row.parameter} ({_format_parameter(row.A)} → {_format_parameter(row.B)})" for row in rows]


def _format_parameter(parameter: object) -> str:
    """Format a parameter's value. None means that the run is from a release without that parameter."""
    return "not recorded" if parameter is None else str(parameter) or "empty"


def _list_names(names: Sequence[str]) -> str:
    more = f" and {len(names) - _MAX_LISTED} more" if len(names) > _MAX_LISTED else ""
    return ", ".join(names[:_MAX_LISTED]) + more


def _describe_parameter_differences(a: RunGroup, b: RunGroup) -> FollowUp:
    no_difference = (
        "No parameter differs. A difference would come from the machine, or from another version of the software."
    )
    if all(run.experiment == IMPORTED for run in (*a, *b)):
        is_noted = all(run.record.label or run.record.note for run in (*a, *b))
        hint = "" if is_noted else " Add a label or a note to record the change."
        no_difference = f"Imported runs record no settings.{hint}"
    elif server_differences.have_server_details([*a, *b]):
        no_difference = (
            "No parameter differs, nor any setting or index that labkit records. The data or machine may differ."
        )
    differing = _list_differing_parameters(a, b)
    return FollowUp(question="What was changed?", answer=f"{_list_names(differing)}." if differing else no_difference)


def _describe_run_counts(a: RunGroup, b: RunGroup) -> str:
    before, after = _count_repetitions(a, b)
    runs_of_a = format_quantity(before, "run")
    counts = f"{runs_of_a} each" if before == after else f"{runs_of_a} against {after}"
    return counts if (before, after) == (len(a), len(b)) else f"{counts} for a load"


def _build_precision_follow_up(a: RunGroup, b: RunGroup) -> FollowUp:
    if _has_enough_runs(a, b):
        counts = _describe_run_counts(a, b)
        text = f"{counts}, not paired. Each run is one value, so the intervals include the noise between runs."
        return FollowUp(question="How sure is this?", answer=text)
    needed = f"{MIN_SAMPLES_FOR_INTERVAL} runs of each"
    text = f"Even runs with the same parameters differ. Estimating that noise takes {needed}."
    return FollowUp(question="Why more runs?", answer=text, command="labkit compare A1,A2,A3 B1,B2,B3")

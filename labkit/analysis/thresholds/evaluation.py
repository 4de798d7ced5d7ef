"""Evaluation of thresholds. The confidence interval decides the verdict: `held`, `broken` or `cannot tell`."""

import math
import statistics
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from labkit._internal.number_formatting import format_percent, format_quantity
from labkit.analysis import frames
from labkit.analysis.formatting import arm_label
from labkit.analysis.frames.host_cpu import compute_disturbed_cpu_share, name_other_programs_in
from labkit.analysis.frames.utilisation_and_validity import find_error_rate_problems
from labkit.analysis.statistics import compare, intervals, segment_ranges
from labkit.analysis.statistics.intervals import MIN_ROUNDS
from labkit.analysis.statistics.run_pairing import RowKey, RowPair, RunRow, pair_rows
from labkit.analysis.thresholds import estimates, measurements, targets, timeouts
from labkit.analysis.thresholds.estimates import Estimate
from labkit.analysis.thresholds.measurements import Blocks
from labkit.analysis.thresholds.parser import Threshold
from labkit.analysis.thresholds.results import ThresholdReport, ThresholdResult, ThresholdVerdict
from labkit.analysis.thresholds.targets import ThresholdTarget
from labkit.errors import BadInput
from labkit.results.checkers import completeness
from labkit.results.checkers.offered_load import MAX_ERROR_SHARE
from labkit.results.schema import FailoverBlockBase
from labkit.results.store import Run

_Pair = RowPair[Sequence[Any]]  # the data of a row is its load blocks, or its failover trials
_SEGMENTS_AGREE = "all pieces agree, and the limits are their range"
_SEGMENT_RANGE = "the limits are the range of the pieces"
RunGroup = Sequence[Run]
Measurement = tuple[str, Estimate, str]
"""One result to check a threshold against, as (title, estimate, remark).

The title names what was measured, such as "get-user, replicas". The remark is printed after the verdict.
"""


def decide_verdict(threshold: Threshold, estimate: Estimate) -> ThresholdVerdict:
    """Return `held` if the whole confidence interval meets the threshold, and `broken` if no part of it does.

    Otherwise return `cannot tell`.
    """
    limits_allowed = threshold.is_met_by(estimate.low), threshold.is_met_by(estimate.high)
    if all(limits_allowed):
        return "held"
    return "cannot tell" if any(limits_allowed) or estimate.low < threshold.limit < estimate.high else "broken"


def evaluate_thresholds(
    thresholds: Sequence[Threshold], runs: RunGroup, against: RunGroup = (), *, strict: bool = True
) -> ThresholdReport:
    """Evaluate thresholds on `runs`.

    A threshold on a relative change compares `runs` with the baseline runs in `against`. If `against` is empty, it
    compares the arms of a single run with each other. Raises BadInput for a threshold that applies to nothing, and
    RunUnreadable for a run that measured nothing.
    """
    all_runs = [*against, *runs]
    for run in all_runs:
        if error := completeness.make_no_results_error(run):
            raise error
    if problems := list_unmatched_threshold_errors(thresholds, runs, against):
        raise BadInput(problems, subject="thresholds")
    invalid, allowed = _classify_problems(thresholds, all_runs)
    measure = _measure_trials if targets.has_failover_trials(runs[0].experiment) else _measure_loads
    rows = [
        _build_result(threshold, measurement, is_valid=not invalid)
        for threshold in thresholds
        for measurement in measure(threshold, runs, against)
    ]
    notes = []
    if allowed:
        notes.append(f"Your threshold on errors replaces labkit's limit of {100 * MAX_ERROR_SHARE:g} %.")
        notes.append("Latencies are those of the requests that succeeded or timed out.")
    notes += _describe_rare_event_risk(rows, runs)
    if not targets.has_failover_trials(runs[0].experiment):
        notes += _collect_warnings(thresholds, runs, against)
    name = compare.get_shared_label(runs) or ",".join(run.id for run in runs)
    return ThresholdReport(runs[0].experiment, name, tuple(rows), tuple(invalid), tuple(notes), strict, tuple(allowed))


def _classify_problems(thresholds: Sequence[Threshold], all_runs: RunGroup) -> tuple[list[str], list[str]]:
    """Return the problems that invalidate the runs, and the problems that a threshold on errors allows."""
    waived = {run: _find_waived_problems(thresholds, run) for run in all_runs}
    invalid: list[str] = []
    allowed: list[str] = []
    for run in all_runs:
        for problem in run.answer.problems:
            messages = allowed if problem in waived[run] else invalid
            messages.append(f"{run.id}: {problem}" if len(all_runs) > 1 else problem)
    return invalid, allowed


def list_unmatched_threshold_errors(
    thresholds: Sequence[Threshold], runs: RunGroup, against: RunGroup = ()
) -> list[str]:
    """Return an error message for each threshold that applies to nothing in these runs."""
    experiment = runs[0].experiment
    if not targets.has_failover_trials(experiment) and not targets.repeats_one_load_per_round(experiment):
        return targets.list_unmatched_threshold_errors(thresholds, experiment, None, None)
    pairs = _pair_targets(runs, against)
    candidates = list(pairs)
    if not against:
        compared = list(_match_arms(runs, candidates))
        return targets.list_unmatched_threshold_errors(thresholds, experiment, candidates, compared)
    compared, message = [target for target, pair in pairs.items() if pair.is_matched], targets.NO_COUNTERPART_MESSAGE
    return targets.list_unmatched_threshold_errors(thresholds, experiment, candidates, compared, message)


def _read_rows(run: Run) -> Mapping[RowKey, Sequence[Any]]:
    """Return the blocks of each load of a run, or its failover trials of each kind."""
    if not targets.has_failover_trials(run.experiment):
        return measurements.group_rounds_by_row(run)
    by_target = measurements.group_trials_by_target(run)
    return {RowKey(workload="", arm=", ".join(target.names)): trials for target, trials in by_target.items()}


def _pair_runs(runs: RunGroup, against: RunGroup) -> list[_Pair]:
    return pair_rows(against, runs, _read_rows, across_workloads=True)


def _pair_targets(runs: RunGroup, against: RunGroup) -> dict[ThresholdTarget, _Pair]:
    """Return each target of the candidate runs, in the order of these runs, with its rows and those of the baseline."""
    order = [key for run in runs for key in _read_rows(run)]
    pairs = [pair for pair in _pair_runs(runs, against) if pair.after]
    pairs.sort(key=lambda pair: order.index(pair.after[0].key))
    return {_identify_target(pair, pair.after[0]): pair for pair in pairs}


def _identify_target(pair: _Pair, row: RunRow[Sequence[Any]]) -> ThresholdTarget:
    if isinstance(row.data[0], FailoverBlockBase):
        return measurements.identify_trial_target(row.data[0]).with_conditions(pair.conditions)
    return ThresholdTarget.for_load(row.key.workload, row.key.arm).with_conditions(pair.conditions)


def _match_arms(runs: RunGroup, candidates: Sequence[ThresholdTarget]) -> dict[ThresholdTarget, ThresholdTarget]:
    """Map each target to its baseline within the same run, such as (get-user, replicas) to (get-user, primary-only)."""
    if len(runs) > 1 or targets.has_failover_trials(runs[0].experiment):
        return {}
    against = {pair.arm: pair.against for pair in reversed(compare.comparisons(runs[0]))}
    pairs = ((target, target.with_arm(against[target.names[1]])) for target in candidates if target.names[1] in against)
    return {target: baseline for target, baseline in pairs if baseline in candidates}


def _measure_loads(threshold: Threshold, runs: RunGroup, against: RunGroup) -> Iterator[Measurement]:
    pairs = _pair_targets(runs, against)
    baseline_of = {} if against else _match_arms(runs, list(pairs))
    for target in (candidate for candidate in pairs if candidate.is_selected_by(threshold)):
        title = target.format_short_title(list(pairs))
        baseline, blocks = pairs[target].data
        if threshold.of != "change":
            yield title, *_measure_value(threshold, blocks)
        elif baseline:
            estimate = measurements.estimate_run_change(threshold, baseline, blocks)
            estimate = _widen_if_data_missing(threshold, estimate, blocks, baseline)
            yield title, *_widen_if_disturbed(threshold, estimate, pairs[target])
        elif against or (target not in baseline_of and compare.is_unpaired(blocks[0])):
            yield title, Estimate(math.nan, -1.0, math.inf, "the baseline has no such measurement"), ""
        elif target in baseline_of:
            _, baseline = pairs[baseline_of[target]].data
            estimate, remark = _measure_arm_change(threshold, blocks, baseline, runs[0])
            against_arm = f"against {arm_label(baseline_of[target].names[1])}"
            yield title, estimate, f"{against_arm}; {remark}" if remark else against_arm


def _measure_arm_change(
    threshold: Threshold, blocks_by_run: Sequence[Blocks], baseline: Sequence[Blocks], run: Run
) -> tuple[Estimate, str]:
    """Estimate a metric's change between two arms of `run`. Return it with a remark."""
    estimate = measurements.estimate_arm_change(threshold, baseline[0], blocks_by_run[0], run)
    if spread := measurements.estimate_separated_change(threshold, estimate, baseline[0], blocks_by_run[0]):
        return _widen_if_data_missing(threshold, spread, blocks_by_run, baseline), _SEGMENT_RANGE
    if agreed := _decide_by_segments(threshold, estimate, blocks_by_run, baseline):
        return agreed, _SEGMENTS_AGREE
    return _widen_if_data_missing(threshold, estimate, blocks_by_run, baseline), ""


def _measure_value(threshold: Threshold, blocks_by_run: Sequence[Blocks]) -> tuple[Estimate, str]:
    """Estimate the metric of a threshold that is not on a change. Return it with a remark."""
    estimate = measurements.estimate_load_metric(threshold, _choose_observation_units(blocks_by_run))
    if agreed := _decide_by_segments(threshold, estimate, blocks_by_run):
        return agreed, _SEGMENTS_AGREE
    if threshold.metric != "errors" and estimate.is_too_wide and decide_verdict(threshold, estimate) != "held":
        estimate = estimate._replace(high=math.inf, why="the rounds differ too much for an upper limit")
    return _widen_if_data_missing(threshold, estimate, blocks_by_run), ""


def _decide_by_segments(
    threshold: Threshold, estimate: Estimate, blocks_by_run: Sequence[Blocks], baseline: Sequence[Blocks] = ()
) -> Estimate | None:
    """Return the range of an imported log's segments, if it decides a threshold that the confidence interval cannot."""
    if len(blocks_by_run) > 1 or decide_verdict(threshold, estimate) != "cannot tell":
        return None
    spread = measurements.estimate_from_segment_range(threshold, estimate, *blocks_by_run, *baseline)
    if spread is None or _may_be_drift(threshold, spread):
        return None
    spread = _widen_if_data_missing(threshold, spread, blocks_by_run, baseline)
    return None if decide_verdict(threshold, spread) == "cannot tell" else spread


def _may_be_drift(threshold: Threshold, spread: Estimate) -> bool:
    """Return whether a verdict would call two logs different, although drift could explain the range of changes."""
    if threshold.of != "change":
        return False
    lead = segment_ranges.MIN_LEADS["all"]
    is_small_rise = 0 <= threshold.limit <= spread.low < lead - 1
    is_small_fall = 1 / lead - 1 < spread.high <= threshold.limit <= 0
    return is_small_rise or is_small_fall


def _widen_if_data_missing(
    threshold: Threshold, estimate: Estimate, blocks_by_run: Sequence[Blocks], baseline: Sequence[Blocks] = ()
) -> Estimate:
    """Make the interval unbounded if an imported log lacks data for the metric, or if requests timed out.

    For a threshold on errors, the lower confidence limit is kept, because the errors that were logged did occur.
    """
    metric = threshold.metric if threshold.metric in ("errors", "requests/s") else "latency"
    reasons = (
        block.facts.explain_inconclusive_threshold(metric) for run in (*baseline, *blocks_by_run) for block in run
    )
    why = next(filter(None, reasons), "")
    if not why:
        units, baseline_units = _choose_observation_units(blocks_by_run), _choose_observation_units(baseline)
        return timeouts.widen_for_timeouts(threshold, estimate, units, baseline_units)
    if metric == "errors":
        return estimate._replace(high=math.inf if threshold.is_count_or_maximum else 1.0, why=why)
    return estimate._replace(low=-1.0 if threshold.of == "change" else 0.0, high=math.inf, why=why)


def _widen_if_disturbed(threshold: Threshold, change: Estimate, pair: _Pair) -> tuple[Estimate, str]:
    """Widen a change between runs by the share of the cores that other programs took. Return it with a remark.

    The arms of one run need no widening: they are interleaved, so their interval includes the interference.
    """
    before, after = (statistics.fmean(map(_compute_disturbed_share, rows)) for rows in (pair.before, pair.after))
    if not (before or after):
        return change, ""
    others = name_other_programs_in(*(row.run for row in pair.rows))
    remark = f"widened, because {others} used up to {format_percent(max(before, after), math.ceil)} of the CPU"
    return estimates.widen_change(change, before, after, is_rate=threshold.metric == "requests/s"), remark


def _compute_disturbed_share(row: RunRow[Sequence[Any]]) -> float:
    blocks = [item if isinstance(item, FailoverBlockBase) else item.facts for item in row.data]
    return compute_disturbed_cpu_share(row.run, blocks)


def _choose_observation_units(blocks_by_run: Sequence[Blocks]) -> Sequence[Blocks]:
    """Group blocks into the observations from which a confidence interval is computed.

    With at least three runs, each run is one observation. With fewer, each round is one.
    """
    if len(blocks_by_run) >= MIN_ROUNDS:
        return blocks_by_run
    return [blocks for run in blocks_by_run for blocks in measurements.group_blocks_by_round(run).values()]


def _measure_trials(threshold: Threshold, runs: RunGroup, against: RunGroup) -> Iterator[Measurement]:
    pairs = _pair_targets(runs, against)
    for target in (candidate for candidate in pairs if candidate.is_selected_by(threshold)):
        title = target.format_short_title(list(pairs))
        baseline_trials, trials = ([trial for run in group for trial in run] for group in pairs[target].data)
        if threshold.of != "change":
            estimate = measurements.estimate_trial_metric(threshold, trials)
            is_worst = threshold.is_count_or_maximum and threshold.metric != "losing" and len(trials) > 1
            yield title, estimate, ("the worst of " if is_worst else "") + format_quantity(len(trials), "trial")
        elif baseline_trials:
            before, after = map(measurements.outage_durations_ms, (baseline_trials, trials))
            estimate = estimates.estimate_unpaired_change(before, after, "trials")
            yield title, *_widen_if_disturbed(threshold, estimate, pairs[target])
        else:
            yield title, Estimate(math.nan, -1.0, math.inf, "the baseline has no such trials"), ""


def _build_result(threshold: Threshold, measurement: Measurement, *, is_valid: bool) -> ThresholdResult:
    title, estimate, remark = measurement
    verdict = decide_verdict(threshold, estimate)
    why = estimate.why if verdict == "cannot tell" else ""
    if verdict == "held" and not is_valid and threshold.metric not in ("lost", "losing"):
        verdict, why = "cannot tell", "the run is not valid"
    return ThresholdResult(threshold, title, verdict, estimate.value, estimate.low, estimate.high, why or remark)


def _find_waived_problems(thresholds: Sequence[Threshold], run: Run) -> set[str]:
    """Return the run's high-error-rate problems that do not invalidate it, because the user's thresholds allow them."""
    limits = [limit for limit in thresholds if limit.metric == "errors" and limit.comparison.startswith("<")]
    if not limits or not targets.repeats_one_load_per_round(run.experiment):
        return set()
    not_waived = set()
    for target, blocks in measurements.group_blocks_by_target(run).items():
        applicable = [limit for limit in limits if target.is_selected_by(limit)]
        if not applicable or not all(
            limit.is_met_by(measurements.estimate_load_metric(limit, [blocks]).value) for limit in applicable
        ):
            not_waived.add(target.names[:2])
    return {problem for load, problem in find_error_rate_problems(run).items() if load not in not_waived}


def _describe_rare_event_risk(rows: Sequence[ThresholdResult], runs: RunGroup) -> list[str]:
    """Return a note that a threshold may have held only because a rare event, such as a stall, did not occur.

    The note gives the 95 % upper bound on the fraction of rounds or trials with such an event.
    """
    held = [row.threshold for row in rows if row.verdict == "held" and row.threshold.of != "change"]
    pairs = _pair_runs(runs, ())
    if targets.has_failover_trials(runs[0].experiment):
        sample_size = min(sum(len(row.data) for row in pair.after) for pair in pairs)
        template = "A threshold that held in {n} may still be violated in up to {share} of failovers."
        n, is_relevant = format_quantity(sample_size, "trial"), any(item.is_count_or_maximum for item in held)
    else:
        sample_size = min(
            sum(len(measurements.group_blocks_by_round(row.data)) for row in pair.after) for pair in pairs
        )
        template = "With {n}, stalls or bursts of errors in up to {share} of rounds can go unnoticed."
        n = format_quantity(sample_size, "round")
        is_relevant = any(item.metric in ("errors", "max") or item.percent >= 90 for item in held)
    share = format_percent(intervals.proportion_upper_bound(0, sample_size), math.ceil)
    return [template.format(n=n, share=share)] if is_relevant else []


def _collect_warnings(thresholds: Sequence[Threshold], runs: RunGroup, against: RunGroup) -> list[str]:
    notes = []
    pairs = _pair_runs(runs, against)
    if against and (mixed := compare.find_non_repetitions(pairs)):
        notes.append(f"Runs within A or B differ in {', '.join(mixed)}: they are not repetitions.")
    if left_out := _list_baseline_only_titles(pairs):
        notes.append(f"Not evaluated, because only the baseline has measurements: {'; '.join(left_out)}.")
    has_few_runs = any(pair.repetitions < MIN_ROUNDS for pair in pairs if pair.is_matched)
    if has_few_runs and any(item.of == "change" for item in thresholds):
        assumed = f"at least {100 * estimates.MIN_RUN_NOISE:g} %"
        notes.append(f"With fewer than {MIN_ROUNDS} runs each, the noise between runs is assumed to be {assumed}.")
    limits_a_time_or_rate = any(item.of == "value" and item.metric != "errors" for item in thresholds)
    if limits_a_time_or_rate and any(map(frames.disturbed_blocks, runs)):
        others = name_other_programs_in(*runs, capitalize=True)
        notes.append(f"{others} used CPU during the run: times and rates may be better without them.")
    return notes


def _list_baseline_only_titles(pairs: Sequence[_Pair]) -> list[str]:
    baselines = {_identify_target(pair, pair.before[0]): pair for pair in pairs if pair.before}
    return [target.format_short_title(list(baselines)) for target, pair in baselines.items() if not pair.after]

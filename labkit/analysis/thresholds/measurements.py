"""The value and confidence interval of a threshold's metric, computed from the blocks or trials of runs."""

import itertools
import math
from collections.abc import Sequence

import numpy as np

from labkit._internal.names import LOAD_TEST
from labkit._internal.number_formatting import format_quantity
from labkit.analysis.frames import interleaved_time_slices, measured_blocks
from labkit.analysis.frames.measured_blocks import MeasuredBlock
from labkit.analysis.frames.per_run_cache import cache_per_run
from labkit.analysis.frames.row_helpers import group_by
from labkit.analysis.statistics import compare, intervals, segment_ranges
from labkit.analysis.statistics.intervals import MIN_ROUNDS
from labkit.analysis.statistics.run_pairing import RowKey
from labkit.analysis.thresholds import estimates
from labkit.analysis.thresholds.estimates import Estimate
from labkit.analysis.thresholds.parser import Threshold
from labkit.analysis.thresholds.targets import ThresholdTarget
from labkit.results.schema import FailoverBlockBase, ManagedFailoverBlock
from labkit.results.store import Run

Blocks = Sequence[MeasuredBlock]


@cache_per_run
def group_rounds_by_row(run: Run) -> dict[RowKey, list[MeasuredBlock]]:
    """Group a run's blocks by workload and arm, and by user count if the run varies it.

    If a load test has only one block, that block is split into time segments, which serve as rounds.
    """
    rows = compare.group_blocks_by_row(run)
    if run.experiment == LOAD_TEST and len(measured_blocks.read_measured_blocks(run)) == 1:
        return {key: measured_blocks.split_into_segments(run, block) for key, (block,) in rows.items()}
    return rows


def group_blocks_by_target(run: Run) -> dict[ThresholdTarget, list[MeasuredBlock]]:
    """Return the blocks of `group_rounds_by_row` by their target."""
    return {
        ThresholdTarget.for_load(key.workload, key.arm, key.step or None): blocks
        for key, blocks in group_rounds_by_row(run).items()
    }


def group_trials_by_target(run: Run) -> dict[ThresholdTarget, list[FailoverBlockBase]]:
    """Group failover trials by HA manager and its preset (if any), replication mode, synchronous_commit and fault."""
    return group_by(run.trials, identify_trial_target)


def identify_trial_target(trial: FailoverBlockBase) -> ThresholdTarget:
    manager = (trial.manager, trial.preset) if isinstance(trial, ManagedFailoverBlock) else ()
    return ThresholdTarget((*manager, trial.mode, trial.level, trial.fault))


def group_blocks_by_round(blocks: Blocks) -> dict[int, list[MeasuredBlock]]:
    """Group blocks by round, or by batch if they are turns."""
    return group_by(blocks, lambda block: block.facts.repetition)


def compute_pooled_metric(threshold: Threshold, blocks: Blocks) -> float:
    """Return the threshold's throughput or latency over the pooled blocks; latency is NaN without timed requests."""
    if threshold.metric == "requests/s":
        return sum(block.answers for block in blocks) / sum(block.measured_s for block in blocks)
    if threshold.metric == "percentile":
        return _compute_latency_percentiles(blocks, [threshold.percent])[0]
    if not (timed := sum(block.timed_requests for block in blocks)):
        return math.nan
    if threshold.metric == "max":
        return max(block.slowest_ms for block in blocks if block.timed_requests)
    return sum(block.right_latency_ms for block in blocks) / timed


def estimate_load_metric(threshold: Threshold, units: Sequence[Blocks]) -> Estimate:
    """Estimate the threshold's metric. Each of `units` holds the blocks of one observation: a round or a run."""
    load_blocks = [block.facts for unit in units for block in unit]
    if threshold.metric == "errors" and not all(load_block.has_error_data for load_block in load_blocks):
        return Estimate(
            math.nan, 0.0, math.inf if threshold.is_count_or_maximum else 1.0, "failed requests were not recorded"
        )
    estimate = _estimate_from_units(threshold, units)
    if threshold.is_count_or_maximum and any(load_block.sample_weight > 1 for load_block in load_blocks):
        return estimate._replace(high=math.inf, why="the log holds only a sample of the requests")
    # A single long recording is split into time segments that serve as rounds. Segments are autocorrelated, so widen an
    # interval that is computed from them. An interval over whole runs needs no widening, because runs are independent.
    factor = max((unit[0].facts.ci_widening_factor for unit in units if len(unit) == 1), default=1.0)
    estimate = _widen_for_segments(estimate, factor)
    is_error_rate = threshold.metric == "errors" and not threshold.is_count_or_maximum
    return estimate._replace(high=min(estimate.high, 1.0)) if is_error_rate else estimate


def _widen_for_segments(estimate: Estimate, factor: float) -> Estimate:
    """Widen an interval by `factor`, because its rounds are segments of one recording and so are autocorrelated."""
    if factor == 1 or not estimate.value > 0:
        return estimate
    low, high = (estimate.value * (limit / estimate.value) ** factor for limit in (estimate.low, estimate.high))
    return estimate._replace(low=low, high=high)


def _estimate_from_units(threshold: Threshold, units: Sequence[Blocks]) -> Estimate:
    if threshold.metric == "errors":
        return _estimate_errors(threshold, units)
    if threshold.metric == "requests/s":
        responses = [sum(block.answers for block in unit) for unit in units]
        return estimates.estimate_throughput(responses, [sum(block.measured_s for block in unit) for unit in units])
    return _estimate_latency(threshold, units)


def _estimate_errors(threshold: Threshold, units: Sequence[Blocks]) -> Estimate:
    failed = [sum(block.requests - block.successful_requests for block in unit) for unit in units]
    if threshold.is_count_or_maximum:
        return estimates.exact_estimate(sum(failed))
    estimate = estimates.estimate_proportion(failed, [sum(block.requests for block in unit) for unit in units])
    if not estimate.value and threshold.limit < 1:
        needed = intervals.count_trials_to_rule_out(threshold.limit)
        return estimate._replace(why=f"this limit needs {needed:,} requests without an error")
    return estimate


def _estimate_latency(threshold: Threshold, units: Sequence[Blocks]) -> Estimate:
    all_blocks = [block for unit in units for block in unit]
    if math.isnan(value := compute_pooled_metric(threshold, all_blocks)):
        has_successes = any(block.successful_requests for block in all_blocks)
        why = "the metric was not recorded" if has_successes else "no request succeeded"
        return Estimate(value, 0.0, math.inf, why)
    if threshold.is_count_or_maximum:
        highest_ms = max(value, *(block.possible_timeout_ms for block in all_blocks))
        return Estimate(value, value, highest_ms, "a failed request may have timed out" if highest_ms > value else "")
    unit_values = [compute_pooled_metric(threshold, unit) for unit in units]
    if threshold.metric == "mean":
        return estimates.estimate_mean(value, unit_values)

    def count_slower_requests(ms: float) -> list[int]:
        return [
            sum(int((rows.get_latencies_ms("latency") > ms).sum()) for b in unit for rows in b.iter_request_chunks())
            for unit in units
        ]

    counts = [sum(block.timed_requests for block in unit) for unit in units]
    has_rows = not measured_blocks.list_load_generator_summaries(all_blocks)
    return estimates.estimate_percentile(
        threshold.percent,
        unit_values,
        counts,
        lambda percents: _compute_latency_percentiles(all_blocks, percents),
        count_slower_requests if has_rows else None,
    )


def _compute_latency_percentiles(blocks: Blocks, percents: Sequence[float]) -> list[float]:
    return measured_blocks.pooled_percentiles(blocks, {"latency": percents})["latency"]


def estimate_arm_change(threshold: Threshold, before: Blocks, after: Blocks, run: Run | None = None) -> Estimate:
    """Estimate a metric's change between two arms, from the rounds that both completed, or all if unpaired.

    If `run` compared throughput in separate turns, a change in throughput is estimated from those turns instead.
    """
    if run is not None and threshold.metric == "requests/s":
        baseline, candidate = before[0].facts, after[0].facts
        if turns := interleaved_time_slices.find_separate_turns(run, candidate.workload, candidate.arm, baseline.arm):
            return estimates.estimate_paired_change(turns[0].rates, turns[1].rates, [arm.rate for arm in turns])
    if compare.is_unpaired(after):
        by_round = [[compute_pooled_metric(threshold, [block]) for block in blocks] for blocks in (before, after)]
        pooled = [compute_pooled_metric(threshold, blocks) for blocks in (before, after)]
        limits = compare.estimate_unpaired_ratio((before, after), by_round, pooled)
        return estimates.convert_ratio_to_change(limits, min(len(before), len(after)) >= MIN_ROUNDS, "rounds")
    arms = compare.pair_by_round(before, after)
    a, b = ([compute_pooled_metric(threshold, blocks) for blocks in rounds] for rounds in arms)
    pooled = [compute_pooled_metric(threshold, list(itertools.chain(*rounds))) for rounds in arms if rounds]
    factor = max(block.facts.ci_widening_factor for block in (*before, *after))
    return estimates.estimate_paired_change(a, b, pooled, factor)


def estimate_separated_change(
    threshold: Threshold, estimate: Estimate, before: Blocks, after: Blocks
) -> Estimate | None:
    """Return the segments' range if one imported log clearly beats the other, but the estimate's CI includes zero."""
    if estimate.low <= 0 <= estimate.high and compare.find_separating_pairs((before, after)):
        return estimate_from_segment_range(threshold, estimate, after, before)
    return None


def estimate_from_segment_range(
    threshold: Threshold, estimate: Estimate, blocks: Blocks, baseline: Blocks = ()
) -> Estimate | None:
    """Replace an estimate's limits by the range of an imported log's segments, or of their changes from `baseline`.

    Return None if that range says nothing about the threshold's metric.
    """
    is_rate_or_latency = threshold.metric in ("requests/s", "mean", "percentile")
    if not is_rate_or_latency or math.isnan(estimate.value) or not compare.is_cut_from_log([*baseline, *blocks]):
        return None
    before, after = ([compute_pooled_metric(threshold, [block]) for block in arm] for arm in (baseline, blocks))
    pairs = compare.find_separating_pairs((baseline, blocks))
    if not pairs and (estimate.why or any(map(math.isnan, [*before, *after]))):
        return None
    if threshold.of == "change":
        limits = segment_ranges.compute_change_range((before, after), pairs or "all", estimate.value)
        return Estimate(estimate.value, *limits)
    return Estimate(estimate.value, min(estimate.value, *after), max(estimate.value, *after))


def estimate_run_change(threshold: Threshold, before: Sequence[Blocks], after: Sequence[Blocks]) -> Estimate:
    """Estimate a metric's change from the runs `before` to the runs `after`. Each holds one list of blocks per run."""
    a, b = ([compute_pooled_metric(threshold, run) for run in group] for group in (before, after))
    if min(len(before), len(after)) >= MIN_ROUNDS:
        return estimates.estimate_unpaired_change(a, b, "runs")
    estimate = estimates.estimate_change_from_few_runs(
        *([_compute_metric_per_round(threshold, run) for run in group] for group in (before, after))
    )
    if math.isnan(estimate.value):
        return estimate
    # Report the ratio of the runs' own figures, which a comparison shows beside the threshold.
    ratios = (np.asarray(estimate.value + 1), np.asarray(estimate.low + 1), np.asarray(estimate.high + 1))
    moved = intervals.move_estimate(ratios, intervals.unpaired_ratio(a, b)[0])
    value, low, high = (float(ratio) - 1 for ratio in moved)
    return Estimate(value, low, high, estimate.why)


def _compute_metric_per_round(threshold: Threshold, run: Blocks) -> list[float]:
    """Return the threshold's metric for each round.

    If the rounds are time segments of one recording, they are autocorrelated and vary less than independent rounds. To
    compensate, each value's distance from the geometric mean (on the log scale) is multiplied by the block's
    `ci_widening_factor`.
    """
    values = [compute_pooled_metric(threshold, item) for item in group_blocks_by_round(run).values()]
    factor = run[0].facts.ci_widening_factor
    if factor == 1 or not all(item > 0 for item in values):
        return values
    mean = float(intervals.geometric_mean_with_interval(values)[0])
    return [mean * (item / mean) ** factor for item in values]


def outage_durations_ms(trials: Sequence[FailoverBlockBase]) -> list[float]:
    """Return each trial's outage in ms: inf if no row was acknowledged after the fault, NaN if none was at any time."""
    fallbacks = (math.nan if trial.last_before_ns is None else math.inf for trial in trials)
    return [
        fallback if trial.rto_ms is None else trial.rto_ms for trial, fallback in zip(trials, fallbacks, strict=True)
    ]


def estimate_trial_metric(threshold: Threshold, trials: Sequence[FailoverBlockBase]) -> Estimate:
    """Estimate the threshold's metric over failover trials. Trials with an unknown result widen the interval."""
    is_outage = threshold.metric in ("outage", "mean outage")
    values = outage_durations_ms(trials) if is_outage else [_count_lost_rows(trial) for trial in trials]
    known = [value for value in values if not math.isnan(value)]
    unknown = len(values) - len(known)
    why = f"the value is unknown in {unknown} of {format_quantity(len(values), 'trial')}" if unknown else ""
    if threshold.metric == "losing":
        losing = sum(value > 0 for value in known)
        return _estimate_losing_trials(threshold, losing, unknown, len(values), why)
    worst = max(known, default=math.nan)
    if threshold.is_count_or_maximum or worst == math.inf:
        return Estimate(worst, worst if known else 0.0, math.inf if unknown else worst, why)
    value = sum(known) / len(known) if known else math.nan
    return Estimate(value, 0.0, math.inf, why) if unknown else estimates.estimate_mean(value, known, "trials")


def _estimate_losing_trials(threshold: Threshold, losing: int, unknown: int, total: int, why: str) -> Estimate:
    """Estimate the number or the share of trials that lost rows."""
    if threshold.is_count_or_maximum:
        return Estimate(losing, losing, losing + unknown, why)
    low = intervals.proportion_interval(losing, total)[0]
    high = intervals.proportion_interval(losing + unknown, total)[1]
    if not why and not losing and 0 < threshold.limit < high:
        why = f"this limit needs {intervals.count_trials_to_rule_out(threshold.limit):,} trials without a loss"
    return Estimate(losing / total, low, high, why)


def _count_lost_rows(trial: FailoverBlockBase) -> float:
    lost = trial.counts.lost if trial.counts else 0
    return math.nan if not lost and (trial.verdict == "unknown" or trial.counts is None) else lost

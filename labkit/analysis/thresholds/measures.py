"""The figure that a threshold names, of the blocks of some runs."""

from __future__ import annotations

import math
from collections.abc import Sequence

from labkit._internal.names import LOAD_TEST
from labkit._internal.units import count
from labkit.analysis.frames import any_blocks, interleaved_turns, recorded
from labkit.analysis.frames.per_run_cache import read_once
from labkit.analysis.frames.recorded import MeasuredBlock
from labkit.analysis.frames.rows import grouped
from labkit.analysis.statistics import intervals
from labkit.analysis.statistics.intervals import FEWEST
from labkit.analysis.thresholds import ranges
from labkit.analysis.thresholds.ranges import Ranged
from labkit.analysis.thresholds.subjects import Subject
from labkit.analysis.thresholds.written import Threshold
from labkit.results.schema import AuditedBlock, ManagedBlock
from labkit.results.store import Run

Blocks = Sequence[MeasuredBlock]


@read_once
def loads(run: Run) -> dict[Subject, list[MeasuredBlock]]:
    """The blocks of each workload and arm, of a sweep of each step. A load test's only block is cut into pieces."""
    if run.experiment == LOAD_TEST and len(every := recorded.measured(run)) == 1:
        return {Subject.of_load(every[0].facts.workload, every[0].facts.arm): recorded.in_pieces(run, every[0])}
    in_steps = any_blocks.is_sweep(run)
    return {
        Subject.of_load(workload, arm, vus): mine
        for workload, arm, blocks in recorded.groups(run)
        for vus, mine in grouped(blocks, lambda block: block.facts.vus if in_steps else None).items()
    }


def trials(run: Run) -> dict[Subject, list[AuditedBlock]]:
    """The trials of each kind."""

    def subject(trial: AuditedBlock) -> Subject:
        manager = (trial.manager, trial.preset) if isinstance(trial, ManagedBlock) else ()
        return Subject((*manager, trial.mode, trial.level, trial.fault))

    return grouped(run.trials, subject)


def rounds(blocks: Blocks) -> dict[int, list[MeasuredBlock]]:
    return grouped(blocks, lambda block: block.facts.round)


def figure(threshold: Threshold, blocks: Blocks) -> float:
    """Rate or latency of the blocks pooled; NaN for the latency of no right answer."""
    if threshold.metric == "requests/s":
        return sum(block.answers for block in blocks) / sum(block.measured_s for block in blocks)
    if threshold.metric == "percentile":
        return _percentiles(blocks, [threshold.percent])[0]
    if not (right := sum(block.right for block in blocks)):
        return math.nan
    if threshold.metric == "max":
        return max(block.slowest_ms for block in blocks if block.right)
    return sum(block.right_latency_ms for block in blocks) / right


def of_load(threshold: Threshold, units: Sequence[Blocks]) -> Ranged:
    """`units` are what counts as one value: rounds, or runs."""
    facts = [block.facts for unit in units for block in unit]
    if threshold.metric == "errors" and not all(each.knows_errors for each in facts):
        return Ranged(math.nan, 0.0, math.inf if threshold.is_counted else 1.0, "nobody recorded which requests failed")
    found = _of_units(threshold, units)
    if threshold.is_counted and any(each.stands_for > 1 for each in facts):
        return found._replace(high=math.inf, why="the log holds only a sample of the requests")
    # A run that was cut into pieces has several blocks, and is as good a unit as any other run.
    found = _widened(found, max((unit[0].facts.widening for unit in units if len(unit) == 1), default=1.0))
    return (
        found._replace(high=min(found.high, 1.0))
        if threshold.metric == "errors" and not threshold.is_counted
        else found
    )


def _widened(found: Ranged, factor: float, zero: float = 0.0) -> Ranged:
    """For rounds that are pieces of one recording. `zero` is the least that the figure can be."""
    if factor == 1 or not found.value > zero:
        return found
    value = found.value - zero
    low, high = (zero + value * ((limit - zero) / value) ** factor for limit in (found.low, found.high))
    return found._replace(low=low, high=high)


def _of_units(threshold: Threshold, units: Sequence[Blocks]) -> Ranged:
    every = [block for unit in units for block in unit]
    if threshold.metric == "errors":
        failed = [sum(block.requests - block.right for block in unit) for unit in units]
        if threshold.is_counted:
            return ranges.exact(sum(failed))
        found = ranges.share(failed, [sum(block.requests for block in unit) for unit in units])
        if not found.value and threshold.limit < 1:
            return found._replace(why=f"it takes {intervals.trials_for(threshold.limit):,} requests without an error")
        return found
    if threshold.metric == "requests/s":
        answers = [sum(block.answers for block in unit) for unit in units]
        return ranges.rate(answers, [sum(block.measured_s for block in unit) for unit in units])
    if math.isnan(value := figure(threshold, every)):
        why = "it was not recorded" if any(block.right for block in every) else "no request was answered"
        return Ranged(value, 0.0, math.inf, why)
    if threshold.is_counted:
        return ranges.exact(value)
    each = [figure(threshold, unit) for unit in units]
    if threshold.metric == "mean":
        return ranges.mean(value, each)

    def slower(ms: float) -> list[int]:
        return [sum(int((rows.right("latency") > ms).sum()) for b in unit for rows in b.rows()) for unit in units]

    counts, has_rows = [sum(block.right for block in unit) for unit in units], not recorded.reports(every)
    return ranges.percentile(
        threshold.percent, each, counts, lambda wanted: _percentiles(every, wanted), slower if has_rows else None
    )


def _percentiles(blocks: Blocks, percents: Sequence[float]) -> list[float]:
    return recorded.percentiles(blocks, {"latency": percents})["latency"]


def between_arms(threshold: Threshold, before: Blocks, after: Blocks, run: Run | None = None) -> Ranged:
    """The change in the rounds that both have; of throughput, that of the run's interleaved turns if it has them."""
    if run is not None and threshold.metric == "requests/s":
        baseline, candidate = before[0].facts, after[0].facts
        if rates := interleaved_turns.paired_rates(run, candidate.workload, candidate.arm, baseline.arm):
            return ranges.change_in_pairs(*rates)
    sides = rounds(before), rounds(after)
    both = [number for number in sides[0] if number in sides[1]]
    found = ranges.change_in_pairs(*([figure(threshold, side[number]) for number in both] for side in sides))
    return _widened(found, max(block.facts.widening for block in (*before, *after)), zero=-1.0)


def between_runs(threshold: Threshold, before: Sequence[Blocks], after: Sequence[Blocks]) -> Ranged:
    """The change, of the blocks of each run."""
    if min(len(before), len(after)) >= FEWEST:
        a, b = ([figure(threshold, run) for run in side] for side in (before, after))
        return ranges.change_apart(a, b, "runs")
    return ranges.change_of_few_runs(*([_as_if_apart(threshold, run) for run in side] for side in (before, after)))


def _as_if_apart(threshold: Threshold, run: Blocks) -> list[float]:
    """The figure of each round. Pieces of one recording are moved as far apart as independent rounds would lie."""
    found, factor = [figure(threshold, each) for each in rounds(run).values()], run[0].facts.widening
    if factor == 1 or not all(each > 0 for each in found):
        return found
    middle = float(intervals.geometric_mean(found)[0])
    return [middle * (each / middle) ** factor for each in found]


def outages(some: Sequence[AuditedBlock]) -> list[float]:
    """In ms. Endless where no row was acknowledged again, NaN where none ever was."""
    never = (math.nan if trial.last_before_ns is None else math.inf for trial in some)
    return [unknown if trial.rto_ms is None else trial.rto_ms for trial, unknown in zip(some, never, strict=True)]


def of_trials(threshold: Threshold, some: Sequence[AuditedBlock]) -> Ranged:
    """A trial whose figure is unknown may have any."""
    values = outages(some) if threshold.metric in ("outage", "mean outage") else [_lost(trial) for trial in some]
    known = [value for value in values if not math.isnan(value)]
    unknown = len(values) - len(known)
    why = f"it is unknown in {unknown} of {count(len(values), 'trial')}" if unknown else ""
    if threshold.metric == "losing":
        losing = sum(value > 0 for value in known)
        if threshold.is_counted:
            return Ranged(losing, losing, losing + unknown, why)
        low, high = intervals.share(losing, len(values))[0], intervals.share(losing + unknown, len(values))[1]
        if not why and not losing and 0 < threshold.limit < high:
            why = f"it takes {intervals.trials_for(threshold.limit):,} trials without a loss"
        return Ranged(losing / len(values), low, high, why)
    worst = max(known, default=math.nan)
    if threshold.is_counted or worst == math.inf:
        return Ranged(worst, worst if known else 0.0, math.inf if unknown else worst, why)
    value = sum(known) / len(known) if known else math.nan
    return Ranged(value, 0.0, math.inf, why) if unknown else ranges.mean(value, known, "trials")


def _lost(trial: AuditedBlock) -> float:
    lost = trial.counts.lost if trial.counts else 0
    return math.nan if not lost and (trial.verdict == "unknown" or trial.counts is None) else lost

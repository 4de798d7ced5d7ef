"""Runs the max-throughput experiment: doubling and bisection to find the highest rate within a p99 latency limit."""

import math
from collections.abc import Callable
from concurrent.futures import Executor
from dataclasses import replace

from labkit._internal.number_formatting import format_number
from labkit._internal.percentiles import percentile
from labkit.experiments.max_throughput.parameters import MaxThroughput
from labkit.kit.measuring.prepared_load import prepare_read_load
from labkit.kit.measuring.run_lookup import open_recorded_run
from labkit.kit.measuring.run_setup import open_run_and_cluster
from labkit.loadgen.generator.arrivals import OpenLoop
from labkit.loadgen.generator.block_runner import ScheduledBlock, read_latencies_ms
from labkit.results.checkers import offered_load
from labkit.results.schema import SQLSTATE_DROPPED, BlockSchedulePosition, LoadBlock
from labkit.results.store import Run


def max_throughput(parameters: MaxThroughput, executor: Executor | None = None) -> Run:
    """Search for the highest rate whose p99 latency stays within the limit: doubling, bisection, then confirmation.

    A rate passes if p99 ≤ limit, no request was dropped or failed, and throughput keeps up with the offered rate. The
    run records every trial as a block, and the result as `found_per_s` (None if not even `rate_low` passes). Raises
    LabkitError; the run is then marked failed and keeps what was measured.
    """
    p = parameters.adapt_to_executor(executor)
    if p.run_id:
        return open_recorded_run(p)
    halvings = math.log2(math.log(2) / math.log1p(p.precision))
    trials = math.log2(p.rate_high / p.rate_low) / 2 + halvings + p.confirm
    # The warm-up must last until the first responses arrive. If the rate is sustainable, they arrive within the p99
    # latency limit.
    warmup_s = max(p.warmup_s, p.p99_limit_ms / 1e3)
    seconds = trials * (warmup_s + p.trial_s)
    activity = "raising the rate until trials fail"
    with (
        open_run_and_cluster(p) as (run, cluster),
        prepare_read_load(p, run, cluster, seconds, executor, activity=activity) as reads,
    ):
        ((name, load),) = reads.workloads.items()
        ((arm, serving),) = reads.serving.items()
        blocks = replace(reads, warmup_s=warmup_s)

        def trial_passes(rate: float, phase: str) -> bool:
            cell = BlockSchedulePosition(workload=name, arm=str(arm), round=len(run.blocks), phase=phase)
            arrivals = OpenLoop(rate, p.arrival, p.max_in_flight)
            block = blocks.run_block(ScheduledBlock(cell, load, serving, arrivals, p.trial_s))
            reasons = _list_failure_reasons(run, block, p.p99_limit_ms)
            run.record_blocks(block.with_changes(holds=not reasons, reasons=reasons))
            return not reasons

        run.update(found_per_s=_search_highest_rate(trial_passes, p))
    return run


def _list_failure_reasons(run: Run, block: LoadBlock, limit_ms: float) -> list[str]:
    """Return the reasons why a trial did not sustain its rate; empty if it did."""
    latency, offered_per_s = read_latencies_ms(run, block), block.offered_per_s
    assert offered_per_s is not None
    reasons = []
    if not len(latency):
        reasons.append("no right answer")
    elif (p99 := percentile(latency, 99)) > limit_ms:
        reasons.append(f"p99 {format_number(p99)} ms")
    if block.dropped:
        reasons.append(f"{block.dropped:,} dropped")
    errors = sum(count for state, count in block.sqlstates.items() if state != SQLSTATE_DROPPED)
    if errors:
        reasons.append(f"{errors:,} ended in an error")
    if not offered_load.kept_up_with_rate(block.measured, offered_per_s, block.measured_s):
        reasons.append(f"answered {block.measured / block.measured_s:,.0f}/s of {offered_per_s:,.0f}/s")
    return reasons


def _search_highest_rate(trial_passes: Callable[[float, str], bool], p: MaxThroughput) -> float | None:
    """Return the highest rate at which trials pass, or None.

    Double the rate until a trial fails. Then bisect on a logarithmic scale, until the passing and the failing rate
    differ by at most the fraction `p.precision`. Finally, repeat the highest passing rate to confirm it.
    """
    if not trial_passes(p.rate_low, "doubling"):
        return None
    passing_rate, failing_rate = p.rate_low, math.inf
    while passing_rate < p.rate_high and failing_rate == math.inf:
        rate = min(2 * passing_rate, p.rate_high)
        if trial_passes(rate, "doubling"):
            passing_rate = rate
        else:
            failing_rate = rate
    while failing_rate < math.inf and failing_rate / passing_rate > 1 + p.precision:
        rate = math.sqrt(passing_rate * failing_rate)
        if trial_passes(rate, "bisection"):
            passing_rate = rate
        else:
            failing_rate = rate
    # One trial may pass by chance, so require a majority of repeated trials to pass. Lower the rate until they do.
    while sum(trial_passes(passing_rate, "confirmation") for _ in range(p.confirm)) * 2 <= p.confirm:
        passing_rate /= 1 + p.precision
        if passing_rate < p.rate_low:
            return None
    return passing_rate

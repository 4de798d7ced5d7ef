"""Sampled resource metrics as DataFrames. Gauges are unchanged; counters become rates within each block."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import pandas as pd

from labkit.analysis.frames.measured_blocks import (
    BoolArray,
    choose_time_bin_widths,
    compute_block_offsets,
    list_result_blocks,
)
from labkit.analysis.frames.node_outages import find_unreachable_spans
from labkit.analysis.frames.per_run_cache import cache_frame_per_run, cache_per_run
from labkit.analysis.frames.row_helpers import group_by
from labkit.analysis.frames.solo_readings import replace_shared_samples
from labkit.analysis.metric_definitions import CONTAINER_PROVIDERS, COUNTER_RATES
from labkit.results.checkers.host_cpu import PROCESS_CPU_SECONDS, SPEED_UNITS
from labkit.results.schema import TURN_LEAD_OUT_NS, LoadBlock
from labkit.results.schema.events import ProbeFailed, ReadingFailed
from labkit.results.store import Run

_CPU_LIMIT_METRICS = ("cpu_limit_cores", "throttled_percent", "quota_periods_per_s", "throttled_periods_per_s")
_SAMPLE_COLUMNS = ("t_ns", "node", "metric", "value")
_MIN_SAMPLES_PER_BLOCK = 20  # Downsampling keeps at least this many samples of each block.
# A sample taken after a block's end may still be used, if it is late by at most this fraction of the block's duration.
_MAX_LATENESS = 0.25
_DOCKER_STATS_INTERVAL_S = 1.0
_MAX_USUAL_GAP = 1.5  # in sampling intervals; aligning the samples to a block stretches an interval up to this factor
_SHORT_LOAD_S = 2.2  # An arm that is measured for less time may lack rates even on an idle machine.
_USAGE_METRICS = {"memory_bytes", "cached_bytes", *(rate for rate, _ in COUNTER_RATES.values())}
_INTERVALS_FOR_A_RATE = 2.2  # A rate needs two samples. A block of this many sampling intervals always has two.
_DISK_SPACE_METRICS = ["data_directory_bytes", "pg_wal_bytes"]
_MAX_BUFFERED_BATCHES = 32  # row groups that are held in memory before they are downsampled
_WRITTEN_BYTES = "written_bytes_total"
_OVERCOUNT_REASON = "an earlier labkit counted whole folios of the page cache, up to 100 times the bytes written"
_COLUMNS = ["workload", "arm", "round", "second", "node", "metric", "value"]


@cache_frame_per_run
def resources(run: Run) -> pd.DataFrame:
    """Return the sampled metrics on the time axis of their arm, with the rounds joined end to end.

    - workload, arm (str); round (int).
    - second (float): measured seconds of the arm. A rate is placed at the middle of its interval.
    - node (str): a server, a container, `host` (the whole machine), `generator` (the load generator) or `lab` (labkit).
    - metric (str): includes the unit, as in lag_bytes, lag_s, memory_bytes or read_bytes_per_s. cpu_percent is relative
      to one core, except for `host`, where 100 % means all cores. cpu_percent_of_limit is relative to a server's CPU
      limit.
    - value (float). A metric that was not measured has no rows.

    A rate is computed from two consecutive samples of the same block. A counter that decreased (after a server restart)
    gives no rate for that interval. An arm that ran for more than ten minutes is divided into 600 bins, and one sample
    per bin is kept. In a comparison in turns, memory and connections are each arm's own, as in `run.resources()`.
    """
    return replace_shared_samples(run, tabulate_resources_in_blocks(run, list_result_blocks(run)))


def tabulate_resources_in_blocks(run: Run, blocks: Sequence[LoadBlock]) -> pd.DataFrame:
    """Return the sampled metrics, as in `resources`, for the measured parts of `blocks`, given in time order."""
    if not run.has_table("samples") or not blocks:
        return _empty_frame()
    samples = _read_downsampled(run, blocks)
    if list_nodes_with_overcounted_writes(run):
        samples = samples[samples["metric"] != _WRITTEN_BYTES]
    from_ns, warm_ns, to_ns = (
        np.array([getattr(facts, name) for facts in blocks]) for name in ("from_ns", "warm_until_ns", "to_ns")
    )
    # A turn may be sampled in its lead-in and lead-out, so the samples of its whole load stand for its measured part.
    is_turn, measured_ns = np.array([facts.batch is not None for facts in blocks]), to_ns - warm_ns
    warm_ns, to_ns = np.where(is_turn, from_ns, warm_ns), np.where(is_turn, to_ns + TURN_LEAD_OUT_NS, to_ns)
    time_scale = np.where(is_turn, measured_ns / (to_ns - warm_ns).clip(min=1), 1.0)
    times = samples["t_ns"].to_numpy()
    block_index = np.searchsorted(from_ns, times, side="right") - 1
    samples = samples.assign(block_index=block_index)
    inside = (block_index >= 0) & (times < to_ns[block_index])
    # On a busy machine, a block's last sample may be taken just after the block's end. Keep that sample: a short block
    # may have only one other, and a rate needs two.
    late = (block_index >= 0) & ~inside & (times < (to_ns + (to_ns - warm_ns) * _MAX_LATENESS)[block_index])
    inside |= _select_samples_after_block_end(samples, inside & (times >= warm_ns[block_index]), late)
    metrics = _counters_to_rates(samples[inside]).sort_values("block_index", kind="stable")
    metrics = metrics[metrics["t_ns"] >= warm_ns[metrics["block_index"]]]
    block_index = metrics["block_index"].to_numpy()
    facts = pd.DataFrame([{"workload": b.workload, "arm": b.arm, "round": b.round} for b in blocks])
    since_start_s = (metrics["t_ns"].to_numpy() - warm_ns[block_index]) * time_scale[block_index] / 1e9
    second = np.array(compute_block_offsets(blocks))[block_index] + since_start_s
    joined = pd.concat([facts.iloc[block_index].reset_index(drop=True), metrics.reset_index(drop=True)], axis=1)
    return joined.assign(second=second)[_COLUMNS]


@cache_per_run
def list_nodes_with_overcounted_writes(run: Run) -> list[str]:
    """List the nodes whose disk writes came from `write_bytes` in /proc/PID/io. These count as not measured."""
    if run.record.provider != "embedded" or run.record.disk_write_source is not None or not run.has_table("samples"):
        return []
    batches = run.iter_table_batches("samples", ["node", "metric"])
    return sorted({node for batch in batches for node in batch.loc[batch["metric"] == _WRITTEN_BYTES, "node"].unique()})


def _select_samples_after_block_end(samples: pd.DataFrame, measured: BoolArray, late: BoolArray) -> BoolArray:
    """Select the samples just after a block's end that are needed to compute a rate.

    A rate needs two samples. If a counter was sampled only once in the block's measured part, select its first
    sample after the block.
    """
    keys = ["block_index", "node", "metric"]
    series = samples.groupby(keys, observed=True, sort=False).ngroup().to_numpy()
    has_one_sample = np.bincount(series, weights=measured)[series] == 1
    candidates = np.flatnonzero(late & has_one_sample & samples["metric"].isin(list(COUNTER_RATES)).to_numpy())
    selected = np.zeros(len(samples), np.bool_)
    selected[candidates[np.unique(series[candidates], return_index=True)[1]]] = True
    return selected


def _read_downsampled(run: Run, blocks: Sequence[LoadBlock]) -> pd.DataFrame:
    """Read the samples in time order. For a long run, read in chunks and keep only each series' last sample per bin."""
    widths_s = choose_time_bin_widths(blocks)
    if max(widths_s) == 1:
        return run.table("samples", _SAMPLE_COLUMNS).sort_values("t_ns", kind="stable")
    starts_ns = np.array([load_block.from_ns for load_block in blocks])
    spans_ns = np.minimum(widths_s, [block.measured_s / _MIN_SAMPLES_PER_BLOCK for block in blocks]) * 1e9
    codes: dict[str, dict[str, int]] = {"node": {}, "metric": {}}  # name -> integer code, to save memory
    batches: list[pd.DataFrame] = []
    for batch in run.iter_table_batches("samples", _SAMPLE_COLUMNS):
        for column, numbers in codes.items():
            names = [numbers.setdefault(name, len(numbers)) for name in batch[column].cat.categories]
            batch[column] = np.array(names, np.int16)[batch[column].cat.codes]
        block = np.searchsorted(starts_ns, batch["t_ns"], side="right") - 1
        span = (batch["t_ns"] - starts_ns[block]) // spans_ns[block]
        batches.append(batch.assign(block=block.astype(np.int32), span=span.astype(np.int32))[block >= 0])
        if len(batches) == _MAX_BUFFERED_BATCHES:
            batches = [_last_sample_per_bin(batches)]
    samples = _last_sample_per_bin(batches)[list(_SAMPLE_COLUMNS)]
    for column, numbers in codes.items():
        samples[column] = pd.Categorical.from_codes(samples[column].to_numpy(), pd.Index(list(numbers)))
    return samples


def _last_sample_per_bin(samples: Sequence[pd.DataFrame]) -> pd.DataFrame:
    combined = pd.concat(samples, ignore_index=True).sort_values("t_ns", kind="stable")
    return combined.drop_duplicates(["block", "span", "node", "metric"], keep="last")


def _counters_to_rates(samples: pd.DataFrame) -> pd.DataFrame:
    """Convert counters to rates within each block. The column `block_index` identifies the block."""
    samples = samples.astype({"node": str, "metric": str, "t_ns": float})
    is_counter = samples["metric"].isin(list(COUNTER_RATES))
    counters = samples[is_counter]
    previous = counters.groupby(["block_index", "node", "metric"], sort=False)[["t_ns", "value"]].shift()
    seconds = (counters["t_ns"] - previous["t_ns"]) / 1e9
    change = counters["value"] - previous["value"]
    # Without samples, `map` returns an empty text column, which cannot be multiplied. So cast it to float.
    factor = counters["metric"].map({name: factor for name, (_, factor) in COUNTER_RATES.items()}).astype(float)
    rates = counters.assign(
        t_ns=(counters["t_ns"] + previous["t_ns"]) / 2,
        metric=counters["metric"].map({name: rate for name, (rate, _) in COUNTER_RATES.items()}),
        value=change / seconds * factor,
    )[(change >= 0) & (seconds > 0)]
    keys = ["block_index", "node"]
    limits = samples[samples["metric"] == "cpu_limit_cores"].groupby(keys, sort=False)["value"].median()
    cpu = rates[rates["metric"] == "cpu_percent"].join(limits.rename("limit"), on=keys, how="inner")
    cpu_of_limit = cpu.assign(metric="cpu_percent_of_limit", value=cpu["value"] / cpu.pop("limit"))
    return pd.concat([samples[~is_counter], rates, cpu_of_limit])


def _empty_frame() -> pd.DataFrame:
    kinds = {"round": "int64", "second": "float64", "value": "float64"}
    return pd.DataFrame({name: pd.Series(dtype=kinds.get(name, "str")) for name in _COLUMNS})


def disk_space(run: Run) -> pd.DataFrame:
    """Return each server's disk usage at the run's first and last sample.

    The frame is empty if nothing was sampled.

    - node (str).
    - metric (str): data_directory_bytes (which includes pg_wal) or pg_wal_bytes.
    - first, last (float): the size in bytes at the first and the last sample.
    """
    columns = ["node", "metric", "first", "last"]
    if not run.has_table("samples"):
        return pd.DataFrame(columns=columns)
    batches = (
        batch[batch["metric"].isin(_DISK_SPACE_METRICS)] for batch in run.iter_table_batches("samples", _SAMPLE_COLUMNS)
    )
    samples = pd.concat([part.astype({"node": str, "metric": str}) for part in batches]).sort_values("t_ns")
    return samples.groupby(["node", "metric"])["value"].agg(["first", "last"]).reset_index()[columns]


def not_measured(run: Run) -> pd.DataFrame:
    """List the metrics that could not be measured. Columns (str): node, metric (named as in `resources`), reason."""
    rows = [(node, metric, reason) for (node, metric), reason in explain_unmeasured_metrics(run).items()]
    return pd.DataFrame(rows, columns=["node", "metric", "reason"])


def explain_unmeasured_metrics(run: Run) -> dict[tuple[str, str], str]:
    """Map each (node, metric) that could not be measured to the first known reason."""
    recorded = [
        (node, metric, reason)
        for node, by_metric in run.record.not_measured.items()
        for metric, reason in by_metric.items()
    ]
    recorded += [
        (failure.node, metric, failure.reason)
        for failure in run._events_of(ReadingFailed)
        for metric in failure.metrics
    ]
    recorded += [(node, _WRITTEN_BYTES, _OVERCOUNT_REASON) for node in list_nodes_with_overcounted_writes(run)]
    reasons: dict[tuple[str, str], str] = {}
    for node, metric, reason in recorded:
        reasons.setdefault((node, COUNTER_RATES.get(metric, (metric, 1.0))[0]), reason)
    for key, reason in _explain_missing(run).items():
        reasons.setdefault(key, reason)
    return reasons


@dataclass(frozen=True)
class UsageGap:
    """A gap in the readings of a running node or container, which left at least one arm without its CPU use."""

    node: str
    blocks: Sequence[LoadBlock]  # the blocks of those arms
    length_s: float
    reason: str
    is_unexpected: bool  # False if the load was merely too short to be sampled


@cache_per_run
def find_usage_gaps(run: Run) -> list[UsageGap]:
    """List the nodes and containers that lack a rate of CPU use, although they ran and their provider measures it."""
    if not (blocks := _list_sampled_blocks(run)):
        return []
    samples = resources(run)
    cpu = samples.loc[samples["metric"] == "cpu_percent", ["workload", "arm", "node"]]
    available, gaps = set(cpu.itertuples(index=False)), []
    unreadable = {failure.node for failure in run._events_of(ReadingFailed) if PROCESS_CPU_SECONDS in failure.metrics}
    for node in (*(node.name for node in run.record.nodes), *run.record.containers):
        lacking = [block for block in blocks if (block.workload, block.arm, node) not in available]
        is_measurable = node not in unreadable and PROCESS_CPU_SECONDS not in run.record.not_measured.get(node, {})
        if lacking and is_measurable and node not in _find_down_nodes(run):
            gaps.append(_explain_usage_gap(run, node, lacking))
    return gaps


def _list_sampled_blocks(run: Run) -> list[LoadBlock]:
    has_loads = any(isinstance(block, LoadBlock) for block in run.blocks)
    return list_result_blocks(run) if has_loads and run.record.sampler and run.has_table("samples") else []


def _find_down_nodes(run: Run) -> set[str]:
    """Return the nodes and containers that were down or unresponsive at some time of the run."""
    down = {node.name for node in run.record.nodes if not node.role and not node.is_standalone}
    down |= {span.node for span in find_unreachable_spans(run) if not span.is_excused}
    return down | {event.node for event in run._events_of(ProbeFailed) if event.probe == "container"}


def _explain_usage_gap(run: Run, node: str, blocks: Sequence[LoadBlock]) -> UsageGap:
    """Find the cause of a missing rate: a failed probe, a slow container engine, a late sampler or a short load."""
    assert run.record.sampler is not None
    gap_s = _measure_longest_gap_s(run, node, PROCESS_CPU_SECONDS, blocks)
    if math.isinf(gap_s):
        errors = (event.reason for event in run._events_of(ProbeFailed) if (event.node, event.probe) == (node, "usage"))
        error = next(errors, "")
        reason = f"reading the resource usage failed ({error})" if error else "the resource usage was not sampled"
        return UsageGap(node, blocks, gap_s, reason, is_unexpected=bool(error))
    usual_gap_s = _MAX_USUAL_GAP * max(run.record.sampler.interval_s, _DOCKER_STATS_INTERVAL_S)
    host_gap_s = _measure_longest_gap_s(run, "host", "load1", blocks)
    if math.isinf(host_gap_s):  # the load average could not be read
        host_gap_s = _measure_longest_gap_s(run, "host", SPEED_UNITS, blocks)
    is_sampler_late = run.record.sampler.missed and host_gap_s > max(usual_gap_s, gap_s - _DOCKER_STATS_INTERVAL_S)
    if run.record.provider in CONTAINER_PROVIDERS and not is_sampler_late:
        cause = f"the container engine's readings of `docker stats` were up to {gap_s:.1f} s apart"
    else:
        cause = f"labkit's samples were up to {gap_s:.1f} s apart"
    arms = group_by(blocks, lambda block: (block.workload, block.arm)).values()
    is_long_load = max(sum(block.measured_s for block in arm) for arm in arms) >= _SHORT_LOAD_S
    reason = f"{cause}, {_describe_needed_length(blocks, gap_s)}"
    return UsageGap(node, blocks, gap_s, reason, is_unexpected=is_long_load or gap_s > usual_gap_s)


def _measure_longest_gap_s(run: Run, node: str, metric: str, blocks: Sequence[LoadBlock]) -> float:
    """Return the longest time between two samples that overlaps a block; infinity if there is no such pair."""
    batches = run.iter_table_batches("samples", ["t_ns", "node", "metric"])
    times = np.unique(np.concatenate([b["t_ns"][(b["node"] == node) & (b["metric"] == metric)] for b in batches]))
    overlaps = np.any([(times[:-1] < block.to_ns) & (times[1:] > block.warm_until_ns) for block in blocks], axis=0)
    return float(max(np.diff(times)[overlaps] / 1e9, default=math.inf))


def _describe_needed_length(blocks: Sequence[LoadBlock], interval_s: float) -> str:
    kind = "blocks" if blocks[0].batch is None else "turns"
    longest_s, needed_s = max(block.measured_s for block in blocks), _INTERVALS_FOR_A_RATE * interval_s
    total_s = math.ceil(needed_s * len({block.round for block in blocks}))
    return f"and {kind} lasted {round(longest_s, 2):g} s; a rate needs two readings, so measure for {total_s} s or more"


@cache_per_run
def _explain_missing(run: Run) -> dict[tuple[str, str], str]:
    """Return why an arm has too few samples of a metric, by (node, metric)."""
    if run.record.sampler is None:
        return {}
    interval_s, reasons = run.record.sampler.interval_s, dict[tuple[str, str], str]()
    if short := [block for block in _list_sampled_blocks(run) if block.measured_s < _INTERVALS_FOR_A_RATE * interval_s]:
        too_short = f"samples were taken every {interval_s:g} s, {_describe_needed_length(short, interval_s)}"
        sparse = _find_missing_metrics(run, short)
        down = _find_down_nodes(run) if sparse else set()
        for node, metric in sparse:
            reasons[node, metric] = f"{node} was down or unresponsive" if node in down else too_short
    for gap in find_usage_gaps(run):
        missing = [metric for node, metric in _find_missing_metrics(run, gap.blocks) if node == gap.node]
        reasons |= {(gap.node, metric): gap.reason for metric in ("cpu_percent", *missing) if metric in _USAGE_METRICS}
    return reasons


def _find_missing_metrics(run: Run, blocks: Sequence[LoadBlock]) -> list[tuple[str, str]]:
    """Return each sampled (node, metric) that `resources` lacks for at least one workload and arm of `blocks`."""
    sampled = dict.fromkeys(
        (node, COUNTER_RATES.get(metric, (metric, 1.0))[0])
        for batch in run.iter_table_batches("samples", ["node", "metric"])
        for node, metric in batch.drop_duplicates().itertuples(index=False)
        if metric not in _DISK_SPACE_METRICS
    )
    available = set(resources(run)[["workload", "arm", "node", "metric"]].drop_duplicates().itertuples(index=False))
    arms = {(block.workload, block.arm) for block in blocks}
    return [
        (node, metric)
        for node, metric in sampled
        if metric not in _CPU_LIMIT_METRICS and any((*arm, node, metric) not in available for arm in arms)
    ]

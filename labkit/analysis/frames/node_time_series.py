"""Sampled metrics in wide format: one row per node and second, on the time axis of `per_second`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit.analysis.frames import block_timeline, request_table
from labkit.analysis.frames.per_run_cache import cache_frame_per_run
from labkit.analysis.frames.resource_samples import resources, tabulate_resources_in_blocks
from labkit.analysis.frames.row_helpers import filter_rows, iter_rows
from labkit.results.schema import BuiltinFailoverBlock, LoadBlock
from labkit.results.schema.events import Event, ProbeFailed, ProbeRecovered
from labkit.results.store import Run

Float64Array = npt.NDArray[np.float64]

_CONNECTION_METRICS = tuple(f"connections_{state}" for state in ("active", "idle", "idle_in_transaction", "other"))
_COPIED_METRICS = (
    *("cpu_percent", "memory_bytes", "cached_bytes", "read_bytes_per_s", "written_bytes_per_s"),
    *("received_bytes_per_s", "sent_bytes_per_s", "lag_bytes", "lag_s"),
)
NODE_METRICS = {name: (name,) for name in _COPIED_METRICS} | {
    "connections": _CONNECTION_METRICS,
    "active_connections": _CONNECTION_METRICS[:1],
}
"""Column name -> the metrics of `resources` that are summed for it."""
HOST_METRICS = {"load1": ("load1",), "runnable": ("runnable",), "host_cpu_percent": ("cpu_percent",)}
_COLUMNS = ["workload", "arm", "second", "node", "role", *NODE_METRICS, *HOST_METRICS]
_BIN_HALF_WIDTH = 0.6
"""A time bin includes the samples within this distance of its centre, measured in bin widths.

This is slightly more than 0.5, so that a sample exactly on the edge between two bins is not missed.
"""
_MAX_SAMPLE_DISTANCE = 1.5
"""An empty time bin uses the nearest sample, if that sample is at most this many sampling intervals away."""


@cache_frame_per_run
def by_node(run: Run) -> pd.DataFrame:
    """Return one row per node and second, with the node's role and metrics. `Run.resources` lists the columns."""
    blocks = block_timeline.tabulate_block_times(run)
    is_load = any(isinstance(block, LoadBlock) for block in run.blocks)
    samples = (
        resources(run)
        if is_load
        else tabulate_resources_in_blocks(run, [_to_load_block(block) for block in iter_rows(blocks)])
    )
    node_frames = []
    for (workload, arm), rows in request_table.tabulate_per_second(run).groupby(["workload", "arm"], sort=False):
        arm_samples = filter_rows(samples, workload=str(workload), arm=str(arm))
        if not arm_samples.empty:
            arm_blocks = filter_rows(blocks, workload=str(workload), arm=str(arm))
            times_ns = _to_run_clock(rows["second"].to_numpy(), arm_blocks)
            node_frames += _build_frame_per_node(run, rows[["workload", "arm", "second"]], arm_samples, times_ns)
    if not node_frames:
        return pd.DataFrame(columns=_COLUMNS)
    return pd.concat(node_frames).sort_index(kind="stable").reset_index(drop=True)


def _to_load_block(block: Any) -> LoadBlock:
    """Convert a row of `tabulate_block_times` to the minimal LoadBlock that `tabulate_resources_in_blocks` needs."""
    times = {"from_ns": block.from_ns, "warm_until_ns": block.from_ns, "to_ns": block.to_ns}
    return LoadBlock.model_construct(workload=block.workload, arm=block.arm, round=block.round, **times)


def _to_run_clock(seconds: Float64Array, blocks: pd.DataFrame) -> Float64Array:
    """Convert an arm's measured seconds (its blocks joined end to end) to ns since the run's epoch."""
    block_index = np.searchsorted(blocks["begins_s"], seconds, side="right") - 1
    return np.asarray(
        blocks["from_ns"].to_numpy()[block_index] + 1e9 * (seconds - blocks["begins_s"].to_numpy()[block_index])
    )


def _build_frame_per_node(
    run: Run, bins: pd.DataFrame, samples: pd.DataFrame, times_ns: Float64Array
) -> list[pd.DataFrame]:
    """Return one frame per node, with one row per time bin of a workload and arm."""
    middles = bins["second"].to_numpy()
    width_s = 2 * middles[0]
    interval_s = max(float(run.parameters.get("sample_interval_s") or 1), 1.0 if run.record.provider == "docker" else 0)
    reach_s = np.full(len(middles), _MAX_SAMPLE_DISTANCE * max(interval_s, width_s))
    series = dict(list(samples.sort_values("second").groupby(["node", "metric"])))
    for key in (key for key in series if key[1] == "lag_s"):
        # Older releases stored the same `replay_lag` again while a replica sent no feedback. Drop such stale values.
        series[key] = series[key][series[key]["value"].diff().ne(0) | series[key]["value"].eq(0)]

    def sum_metrics_per_bin(node: str, metrics: Sequence[str], reach_s: Float64Array = reach_s) -> Float64Array:
        return np.asarray(sum(_average_in_bins(middles, series.get((node, name)), reach_s) for name in metrics))

    host, frames = {column: sum_metrics_per_bin("host", metrics) for column, metrics in HOST_METRICS.items()}, []
    for node in run.record.nodes:
        in_recovery = pd.Series(sum_metrics_per_bin(node.name, ["in_recovery"])).ffill().bfill()
        role = np.where(in_recovery.isna(), node.role or "down", np.where(in_recovery >= 0.5, "replica", "primary"))
        for trial in (
            block for block in run.blocks if isinstance(block, BuiltinFailoverBlock) and block.new == node.name
        ):
            # Mark the node as primary from its promotion on, because older labkit releases did not sample roles.
            role = np.where(times_ns >= trial.promoted_ns, "primary", role)
        # The sampler notices an outage only at its next sample, so use the node's state at the end of each bin.
        down = _is_down(run, node.name, times_ns + 1e9 * _BIN_HALF_WIDTH * width_s)
        values = {
            name: sum_metrics_per_bin(node.name, metrics, reach_s * ~down) for name, metrics in NODE_METRICS.items()
        }
        for name in ("lag_bytes", "lag_s"):  # sampled on the primary, so also known while the replica is down
            values[name] = np.where(role == "primary", np.nan, sum_metrics_per_bin(node.name, [name]))
        frames.append(bins.assign(node=node.name, role=np.where(down, "down", role), **values, **host))
    return frames


def _average_in_bins(middles: Float64Array, samples: pd.DataFrame | None, reach_s: Float64Array) -> Float64Array:
    """Average the samples in each bin. An empty bin takes the nearest sample within `reach_s` seconds, or NaN."""
    if samples is None:
        return np.full(len(middles), np.nan)
    times, values, width_s = samples["second"].to_numpy(), samples["value"].to_numpy(), 2 * middles[0]
    first, end = (np.searchsorted(times, middles + sign * _BIN_HALF_WIDTH * width_s) for sign in (-1, 1))
    sums = np.concatenate([[0.0], np.cumsum(values)])
    before, after = np.clip(first - 1, 0, None), np.clip(end, None, len(times) - 1)
    nearest = np.where(abs(times[before] - middles) <= abs(times[after] - middles), before, after)
    fallback = np.where(abs(times[nearest] - middles) <= reach_s, values[nearest], np.nan)
    return np.where(end > first, (sums[end] - sums[first]) / np.maximum(end - first, 1), fallback)


def _is_down(run: Run, node: str, times_ns: Float64Array) -> npt.NDArray[np.bool_]:
    """Return for each of `times_ns` whether the node was unresponsive to the sampler."""
    changes = [
        event
        for event in run.events_of(Event)
        if isinstance(event, ProbeFailed | ProbeRecovered) and (event.node, event.probe) == (node, "server")
    ]
    states = np.array([False, *(isinstance(event, ProbeFailed) for event in changes)])
    return np.asarray(states[np.searchsorted([event.t_ns for event in changes], times_ns)])

"""Sampled metrics in wide format: one row per node and second, on the time axis of `per_second`."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit._internal.names import EXTERNAL_SUBSCRIBER_PREFIX
from labkit.analysis.frames import block_timeline, http_service, node_outages, request_stats, request_table
from labkit.analysis.frames.measured_blocks import has_only_samples
from labkit.analysis.frames.outside_backend import list_backend_processes
from labkit.analysis.frames.per_run_cache import cache_frame_per_run, cache_per_run
from labkit.analysis.frames.resource_samples import resources, tabulate_resources_in_blocks
from labkit.analysis.frames.row_helpers import filter_rows, iter_rows
from labkit.analysis.metric_definitions import CONTAINER_PROVIDERS, METRICS
from labkit.results.schema import BuiltinFailoverBlock, LoadBlock
from labkit.results.schema.events import Event, ProbeFailed, ProbeRecovered
from labkit.results.schema.run_record import ServerRoleAndSettings
from labkit.results.store import Run

Float64Array = npt.NDArray[np.float64]
BoolArray = npt.NDArray[np.bool_]
StrArray = npt.NDArray[np.str_]

_WIDE = sorted((metric for metric in METRICS if metric.wide), key=lambda metric: "connections" in metric.wide)
NODE_METRICS = {metric.wide: metric.columns for metric in _WIDE if metric.nodes == "servers"}
"""Column name -> the metrics of `resources` that are summed for it."""
HOST_METRICS: dict[str, tuple[str, ...]] = {"load1": ("load1",), "runnable": ("runnable",)}
HOST_METRICS |= {metric.wide: metric.columns for metric in _WIDE if metric.nodes == "host"}
_COLUMNS = ["workload", "arm", "second", "node", "role", *NODE_METRICS, *HOST_METRICS]
_SAMPLED_METRICS = list(dict.fromkeys(name for m in METRICS if m.frame == "resources" for name in m.columns))
_LAG_METRICS = ("lag_bytes", "lag_s")
_BIN_HALF_WIDTH = 0.6
"""A time bin includes the samples within this distance of its centre, measured in bin widths.

This is slightly more than 0.5, so that a sample exactly on the edge between two bins is not missed.
"""
_MAX_SAMPLE_DISTANCE = 1.5
"""An empty time bin uses the nearest sample, if that sample is at most this many sampling intervals away."""


@cache_frame_per_run
def per_second(run: Run) -> pd.DataFrame:
    """Return the rows of `Run.per_second`. For a recording without requests, return its time bins with NaN values."""
    if has_only_samples(run) and run.blocks:
        seconds = request_stats.per_second(run)
        return seconds.assign(requests_per_s=np.nan, errors_per_minute=np.nan, failures_per_minute=np.nan)
    return request_table.tabulate_per_second(run)


@cache_frame_per_run
def by_node(run: Run) -> pd.DataFrame:
    """Return one row per node and second, with the node's role and metrics. `Run.resources` describes the columns."""
    if (binned := bin_samples(run)).empty:
        return pd.DataFrame(columns=_COLUMNS)
    servers, host = binned[binned["node"] != "host"], binned[binned["node"] == "host"]
    sums = {
        column: rows[list(metrics)].to_numpy().sum(axis=1)
        for rows, columns in ((servers, NODE_METRICS), (host.loc[servers.index], HOST_METRICS))
        for column, metrics in columns.items()
    }
    return servers.assign(**sums)[_COLUMNS].sort_index(kind="stable").reset_index(drop=True)


@cache_per_run
def read_samples(run: Run) -> pd.DataFrame:
    """Return `resources` for a load or for failover trials, with the pools' mean waits and without invalid lag."""
    if any(isinstance(block, LoadBlock) for block in run.blocks):
        samples = resources(run)
    else:
        trials = iter_rows(block_timeline.tabulate_block_times(run))
        samples = tabulate_resources_in_blocks(run, [_to_load_block(block) for block in trials])
    if (samples["metric"] == "pool_acquires_per_s").any():
        samples = pd.concat([samples, http_service.pool_wait_over_time(samples)], ignore_index=True)
    return _drop_invalid_lag(samples)


def _drop_invalid_lag(samples: pd.DataFrame) -> pd.DataFrame:
    """Return rows of `resources` without the lag of a node that is a primary by then, and without stale lag_s."""
    samples = samples.reset_index(drop=True)
    rows = samples[samples["metric"].isin([*_LAG_METRICS, "in_recovery"])].sort_values("second", kind="stable")
    keys = [rows[key] for key in ("workload", "arm", "node")]
    # After a failover, the old primary may still report the lag of its successor's replication slot.
    is_primary = rows["value"].where(rows["metric"] == "in_recovery").groupby([*keys, rows["round"]]).ffill().eq(0)
    # Older releases stored the same `replay_lag` again while a replica sent no feedback.
    is_repeated = rows["value"].groupby([*keys, rows["metric"]]).diff().eq(0) & rows["value"].ne(0)
    is_invalid = (rows["metric"].isin(_LAG_METRICS) & is_primary) | (rows["metric"].eq("lag_s") & is_repeated)
    return samples.drop(rows.index[is_invalid])


@cache_per_run
def bin_samples(run: Run) -> pd.DataFrame:
    """Return a row for the host, each server and each container per row of `per_second`, and a column per metric."""
    blocks, samples = block_timeline.tabulate_block_times(run), read_samples(run)
    frames = []
    for (workload, arm), rows in per_second(run).groupby(["workload", "arm"], sort=False):
        arm_samples = filter_rows(samples, workload=str(workload), arm=str(arm))
        if not arm_samples.empty:
            arm_blocks = filter_rows(blocks, workload=str(workload), arm=str(arm))
            times_ns = _to_run_clock(rows["second"].to_numpy(), arm_blocks)
            bins = rows[["workload", "arm", "round", "second"]]
            frames += _build_frame_per_node(run, _BinnedSamples(run, bins, arm_samples, times_ns))
    return pd.concat(frames) if frames else pd.DataFrame()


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


class _BinnedSamples:
    """The samples of one workload and arm, averaged in its time bins. `times_ns` has their middles in run time."""

    def __init__(self, run: Run, bins: pd.DataFrame, samples: pd.DataFrame, times_ns: Float64Array) -> None:
        self._bins = bins
        self._middles: Float64Array = bins["second"].to_numpy()
        self._series = dict(list(samples.sort_values("second").groupby(["node", "metric"])))
        self.sampled_names = {str(node) for node, _ in self._series}
        self.times_ns = times_ns
        self.width_s: float = 2 * self._middles[0]
        reach_s = _MAX_SAMPLE_DISTANCE * max(_get_sample_interval_s(run), self.width_s)
        self._reach_s = np.full(len(bins), reach_s)

    def average(self, node: str, metric: str, is_down: BoolArray | None = None) -> Float64Array:
        """Average a metric in each bin. An empty bin takes a nearby sample, unless the node `is_down` in that bin."""
        reach_s = self._reach_s if is_down is None else self._reach_s * ~is_down
        return _average_in_bins(self._middles, self._series.get((node, metric)), reach_s)

    def average_all(self, node: str, is_down: BoolArray | None = None) -> dict[str, Float64Array]:
        return {metric: self.average(node, metric, is_down) for metric in _SAMPLED_METRICS}

    def build_frame(self, node: str, role: str | StrArray, values: Mapping[str, Float64Array]) -> pd.DataFrame:
        return self._bins.join(pd.DataFrame({"node": node, "role": role, **values}, self._bins.index))


def _get_sample_interval_s(run: Run) -> float:
    interval_s = float(run.parameters.get("sample_interval_s") or 1)
    if run.record.provider in CONTAINER_PROVIDERS:
        return max(interval_s, 1.0)
    return interval_s


def _build_frame_per_node(run: Run, samples: _BinnedSamples) -> list[pd.DataFrame]:
    """Return a frame for the host, each server, each container and each external subscriber, with a row per bin."""
    frames = [samples.build_frame("host", "", samples.average_all("host"))]
    for node in run.record.nodes:
        frames.append(_build_server_frame(run, node, samples))
    for container in run.record.containers:
        if container in samples.sampled_names:
            frames.append(_build_container_frame(run, container, samples))
    for name in sorted(samples.sampled_names):
        if name.startswith(EXTERNAL_SUBSCRIBER_PREFIX):
            frames.append(samples.build_frame(name, "subscriber", samples.average_all(name)))
    return frames


def _build_server_frame(run: Run, node: ServerRoleAndSettings, samples: _BinnedSamples) -> pd.DataFrame:
    roles = _find_roles(run, node, samples)
    # The sampler notices an outage only at its next sample, so use the node's state at the end of each bin.
    is_down = _is_down(run, node.name, samples.times_ns + 1e9 * _BIN_HALF_WIDTH * samples.width_s)
    values = samples.average_all(node.name, is_down)
    for metric in _LAG_METRICS:  # sampled on the primary, so also known while the replica is down
        values[metric] = np.where(roles == "primary", np.nan, samples.average(node.name, metric))
    return samples.build_frame(node.name, np.where(is_down, "down", roles), values)


def _find_roles(run: Run, node: ServerRoleAndSettings, samples: _BinnedSamples) -> StrArray:
    """Return a server's role in each bin, from the samples of pg_is_in_recovery() or else from the run's record."""
    in_recovery = pd.Series(samples.average(node.name, "in_recovery")).ffill().bfill()
    sampled_roles = np.where(in_recovery >= 0.5, "replica", "primary")
    unsampled_role = node.role or ("standalone" if node.is_standalone else "down")
    roles = np.where(in_recovery.isna(), unsampled_role, sampled_roles)
    for block in run.blocks:
        if isinstance(block, BuiltinFailoverBlock) and block.new == node.name:
            # Mark the node as primary from its promotion on, because older labkit releases did not sample roles.
            roles = np.where(samples.times_ns >= block.promoted_ns, "primary", roles)
    return roles


def _build_container_frame(run: Run, container: str, samples: _BinnedSamples) -> pd.DataFrame:
    is_down = _is_down(run, container, samples.times_ns, probe="container")
    roles = np.where(is_down, "down", _name_container_role(run, container))
    return samples.build_frame(container, roles, samples.average_all(container, is_down))


def _name_container_role(run: Run, name: str) -> str:
    return "process" if name in list_backend_processes(run) else "container"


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
    means = (sums[end] - sums[first]) / np.maximum(end - first, 1)
    return np.asarray(np.where(end > first, means, fallback), float)


def _is_down(run: Run, node: str, times_ns: Float64Array, probe: str = "server") -> BoolArray:
    """Return for each of `times_ns` whether the node was unresponsive to the sampler, and not just slow."""
    if probe == "server":
        spans = [span for span in node_outages.find_unreachable_spans(run) if span.node == node]
        return np.array([any(span.noticed_ns < t_ns <= span.to_ns for span in spans) for t_ns in times_ns], bool)
    changes = [
        event
        for event in run._events_of(Event)
        if isinstance(event, ProbeFailed | ProbeRecovered) and (event.node, event.probe) == (node, probe)
    ]
    states = np.array([False, *(isinstance(event, ProbeFailed) for event in changes)])
    return np.asarray(states[np.searchsorted([event.t_ns for event in changes], times_ns)])

"""The samples as a wide frame: one row per node and second, on the time axis of `per_second`."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit.analysis.frames import any_blocks, single_requests
from labkit.analysis.frames.per_run_cache import once_a_run
from labkit.analysis.frames.samples import resources
from labkit.run.schema import LoadBlock
from labkit.run.schema.events import Event, ProbeFailed, ProbeRecovered
from labkit.run.store import Run

Values = npt.NDArray[np.float64]

_STATES = tuple(f"connections_{state}" for state in ("active", "idle", "idle_in_transaction", "other"))
_AS_SAMPLED = (
    *("cpu_percent", "memory_bytes", "cached_bytes", "read_bytes_per_s", "written_bytes_per_s"),
    *("received_bytes_per_s", "sent_bytes_per_s", "lag_bytes", "lag_s"),
)
OF_NODES = {name: (name,) for name in _AS_SAMPLED} | {"connections": _STATES, "active_connections": _STATES[:1]}
"""Column -> the metrics of `resources` whose sum it is."""
OF_HOST = {"load1": ("load1",), "runnable": ("runnable",), "host_cpu_percent": ("cpu_percent",)}
_COLUMNS = ["workload", "arm", "second", "node", "role", *OF_NODES, *OF_HOST]
_WINDOW = 0.6
"""Of a bin's width, to each side of its middle: the samples at both of its edges count."""
_NEAREST = 1.5
"""A bin without a sample takes the nearest one, up to this many sampling intervals away."""


@once_a_run
def by_node(run: Run) -> pd.DataFrame:
    """See `Run.resources`."""
    if not run.has("samples") or not any(isinstance(block, LoadBlock) and block.has_figures for block in run.blocks):
        return pd.DataFrame(columns=_COLUMNS)
    samples: Any = resources(run).sort_values("second").groupby(["workload", "arm", "node", "metric"])
    series = {key: (rows["second"].to_numpy(), rows["value"].to_numpy()) for key, rows in samples}
    interval_s = max(float(run.parameters.get("sample_interval_s") or 1), 1.0 if run.record.provider == "docker" else 0)
    found = []
    for (workload, arm), rows in single_requests.per_second(run).groupby(["workload", "arm"], sort=False):
        seconds = rows["second"].to_numpy()

        def sampled(node: str, *metrics: str, key: Any = (workload, arm), seconds: Values = seconds) -> Values:
            parts = [_in_bins(seconds, *series.get((*key, node, name), (None, None)), interval_s) for name in metrics]
            total: Values = np.sum(parts, axis=0)
            return total

        host = {column: sampled("host", *metrics) for column, metrics in OF_HOST.items()}
        for node in run.record.nodes:
            in_recovery = pd.Series(sampled(node.name, "in_recovery")).ffill().bfill()
            role = np.where(in_recovery.isna(), node.role or "down", np.where(in_recovery >= 0.5, "replica", "primary"))
            down = _is_down(run, node.name, str(workload), str(arm), seconds)
            values = {name: np.where(down, np.nan, sampled(node.name, *metrics)) for name, metrics in OF_NODES.items()}
            names = {"workload": workload, "arm": arm, "second": seconds, "node": node.name}
            found.append(pd.DataFrame(names | {"role": np.where(down, "down", role)} | values | host, index=rows.index))
    return (
        pd.concat(found).sort_index(kind="stable").reset_index(drop=True) if found else pd.DataFrame(columns=_COLUMNS)
    )


def _in_bins(middles: Values, times: Values | None, values: Values | None, interval_s: float) -> Values:
    """Average the samples in each bin. A bin without any takes the nearest sample, or NaN if that is too far away."""
    if times is None or values is None:
        return np.full(len(middles), np.nan)
    width_s = 2 * middles[0]
    first, end = (np.searchsorted(times, middles + side * _WINDOW * width_s) for side in (-1, 1))
    sums = np.concatenate([[0.0], np.cumsum(values)])
    before, after = np.clip(first - 1, 0, None), np.clip(end, None, len(times) - 1)
    nearest = np.where(abs(times[before] - middles) <= abs(times[after] - middles), before, after)
    fallback = np.where(abs(times[nearest] - middles) <= _NEAREST * max(interval_s, width_s), values[nearest], np.nan)
    return np.where(end > first, (sums[end] - sums[first]) / np.maximum(end - first, 1), fallback)


def _is_down(run: Run, node: str, workload: str, arm: str, seconds: Values) -> npt.NDArray[np.bool_]:
    """Return for each second whether the sampler could not query the node then."""
    changes = [
        event
        for event in run.events_of(Event)
        if isinstance(event, ProbeFailed | ProbeRecovered) and (event.node, event.probe) == (node, "server")
    ]
    if not changes:
        return np.zeros(len(seconds), np.bool_)
    blocks = any_blocks.blocks(run)
    blocks = blocks[(blocks["workload"] == workload) & (blocks["arm"] == arm)]
    place = np.searchsorted(blocks["begins_s"], seconds, side="right") - 1
    # The sampler notices a change only at its next tick, so each second is judged by its end.
    ends_s = seconds + _WINDOW * 2 * seconds[0] - blocks["begins_s"].to_numpy()[place]
    ends_ns = blocks["from_ns"].to_numpy()[place] + 1e9 * ends_s
    states = np.array([False, *(isinstance(event, ProbeFailed) for event in changes)])
    return np.asarray(states[np.searchsorted([event.t_ns for event in changes], ends_ns)])

"""Each arm's own memory and connections in a comparison in turns.

Turns keep the connections of all arms open, so their samples of these two metrics are the same for every arm. The run
therefore also stores a solo reading: one taken under load while only that arm was connected.
"""

from __future__ import annotations

from collections.abc import Collection

import pandas as pd

from labkit.analysis.metric_definitions import MetricDefinition
from labkit.results.schema import SEPARATE_TURNS, LoadBlock
from labkit.results.store import Run

SOLO_METRICS = ("memory_bytes", "connections")
SOLO_NOTE = "Memory and connections were read once for each column, under load, while only its connections were open."
SHARED_NOTE = "The arms alternated with all their connections open, so they shared both memory and connections."
_BACKENDS_NOTE = "The backends took turns, so a node's memory and connections can include those of the idle backend."


def explain_shared_figures(run: Run) -> str:
    """Say why a run's arms have no memory and connections of their own. A backend may close its idle connections."""
    return _BACKENDS_NOTE if run.record.arm_backends else SHARED_NOTE


def list_solo_readings(run: Run, metric: str) -> dict[tuple[str, str, str], float]:
    """Return the solo readings of a column of `run.resources()`, by workload, arm and node."""
    return {
        (result.workload, arm, node): readings[metric]
        for result in run.record.interleaved
        for arm, totals in result.arms.items()
        for node, readings in totals.solo_readings.items()
        if metric in readings
    }


def was_measured_in_turns(run: Run, workload: str) -> bool:
    """Return whether a workload's results come from turns."""
    blocks = (block for block in run.blocks if isinstance(block, LoadBlock) and block.workload == workload)
    return any(block.batch is not None and block.phase != SEPARATE_TURNS for block in blocks)


def replace_shared_samples(run: Run, samples: pd.DataFrame) -> pd.DataFrame:
    """Return rows of `resources` in which memory and connections are the solo readings, where the run has any.

    A solo reading counts the connections of all states. The other arms' connections are idle, so the states that are
    not idle keep their samples, up to the reading, and `connections_idle` is the remainder.
    """
    if not any(totals.solo_readings for result in run.record.interleaved for totals in result.arms.values()):
        return samples
    memory = _look_up_readings(run, "memory_bytes", samples[samples["metric"] == "memory_bytes"])
    total = _look_up_readings(run, "connections", samples[samples["metric"].str.startswith("connections_")])
    states = samples.loc[total.index]
    is_idle = states["metric"] == "connections_idle"
    same_sample = [states[key] for key in ("workload", "arm", "node", "second")]
    sampled_busy = states["value"].mask(is_idle, 0.0).groupby(same_sample).transform("sum")
    busy = sampled_busy.clip(upper=total)
    connections = (states["value"] * busy / sampled_busy).fillna(0.0).mask(is_idle, total - busy)
    return samples.assign(value=memory.combine_first(connections).combine_first(samples["value"]))


def _look_up_readings(run: Run, metric: str, samples: pd.DataFrame) -> pd.Series[float]:
    """Return the solo reading for each row of `samples` that has one."""
    readings = list_solo_readings(run, metric)
    keys = zip(samples["workload"], samples["arm"], samples["node"], strict=True)
    return pd.Series([readings.get(key) for key in keys], samples.index, dtype=float).dropna()


def describe_lines(runs: Collection[Run], metric: MetricDefinition) -> str:
    """Return a chart's note that its lines are solo readings; empty if they are samples."""
    has_readings = any(list_solo_readings(run, metric.wide) for run in runs)
    return "Read once, with only this load connected" if has_readings else ""

"""What a run of `read-consistency` says: which anomalies readers saw, and what it costs to see none."""

from __future__ import annotations

import numpy as np
import pandas as pd

from labkit._internal import deprecation
from labkit._internal.names import PRIMARY_ONLY
from labkit.analysis.frames.rows import each
from labkit.experiments.read_consistency.promises import ANOMALIES
from labkit.experiments.read_consistency.rates import anomalies, blocks, costs, failure, first_scenario, gone, pauses
from labkit.experiments.read_consistency.tables import table as table
from labkit.experiments.read_consistency.witnesses import witness as witness
from labkit.results.store import Run

__all__ = ["anomalies", "blocks", "costs", "headline", "pauses", "table", "validity", "witness"]


def headline(run: Run) -> pd.DataFrame:
    """`costs` of the first scenario with the columns that every experiment's headline has, and the share of operations
    that showed each anomaly."""
    found, seen = first_scenario(costs(run)).reset_index(drop=True), first_scenario(anomalies(run))
    shares = seen.pivot_table(index="policy", columns="anomaly", values="share", dropna=False)
    for anomaly in ANOMALIES:
        found[anomaly.replace("-", "_")] = found["policy"].map(shares[anomaly]) if anomaly in shares else np.nan
    return found.assign(arm=found["policy"], requests_per_s=found["reads_per_s"], p99_ms=found["read_p99_ms"])


def validity(run: Run) -> list[str]:
    """Anomalies in the control: readers of a healthy primary alone see none, so the lab would be wrong. And servers
    that were gone, or operations that failed: then a policy's rates and price are those of something else."""
    every = anomalies(run)
    wrong = every[(every["policy"] == PRIMARY_ONLY) & (every["scenario"] != "failover") & (every["count"] > 0)]
    return [
        f"{row.anomaly} was found in {row.count:,} of {row.chances:,} operations of the control, where the primary "
        "alone was read"
        for row in each(wrong)
    ] + _failed(run)


def _failed(run: Run) -> list[str]:
    """What went wrong where nothing was disturbed; of each server the first time."""
    first = {name: block for block in reversed(blocks(run)) for name in gone(run, block)}
    lost = [
        f"{name} answered at the start, but not throughout round {block.round + 1} of {block.policy}"
        for name, block in sorted(first.items())
    ]
    return [*lost, *filter(None, map(failure, blocks(run)))]


deprecation.names(__name__)

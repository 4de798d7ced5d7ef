"""Results of a read-consistency run: the anomalies that readers saw, and the cost of each read policy."""

import numpy as np
import pandas as pd

from labkit._internal.names import PRIMARY_ONLY
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.experiments.read_consistency.anomaly_examples import find_worst_example as find_worst_example
from labkit.experiments.read_consistency.guarantees import ANOMALIES
from labkit.experiments.read_consistency.policy_stats import (
    compute_anomaly_rates,
    compute_policy_costs,
    describe_failures,
    find_stall_intervals,
    list_completed_blocks,
    list_unavailable_nodes,
    select_first_scenario_rows,
)
from labkit.experiments.read_consistency.tables import tabulate_results
from labkit.results.store import Run

__all__ = [
    "compute_anomaly_rates",
    "compute_policy_costs",
    "find_stall_intervals",
    "find_validity_problems",
    "find_worst_example",
    "list_completed_blocks",
    "tabulate_main_metrics",
    "tabulate_results",
]


def tabulate_main_metrics(run: Run) -> pd.DataFrame:
    """Return each read policy's throughput, latency and anomaly rates in the first scenario (usually no fault)."""
    frame = select_first_scenario_rows(compute_policy_costs(run)).reset_index(drop=True)
    rates = select_first_scenario_rows(compute_anomaly_rates(run))
    shares = rates.pivot_table(index="policy", columns="anomaly", values="share", dropna=False)
    for anomaly in ANOMALIES:
        frame[anomaly.replace("-", "_")] = frame["policy"].map(shares[anomaly]) if anomaly in shares else np.nan
    return frame.assign(arm=frame["policy"], requests_per_s=frame["reads_per_s"], p99_ms=frame["read_p99_ms"])


def find_validity_problems(run: Run) -> list[str]:
    """Return the problems that invalidate the run, one sentence each.

    An anomaly under the control policy, primary-only, indicates a bug in labkit: readers of a healthy primary see none.
    If servers were unavailable or operations failed, the rates and costs do not describe the policy.
    """
    rates = compute_anomaly_rates(run)
    in_control = rates[(rates["policy"] == PRIMARY_ONLY) & (rates["scenario"] != "failover") & (rates["count"] > 0)]
    return [
        f"{row.anomaly} was found in {row.count:,} of {row.chances:,} operations under the control policy, "
        "which reads only from the primary"
        for row in iter_rows(in_control)
    ] + _list_unexpected_failures(run)


def _list_unexpected_failures(run: Run) -> list[str]:
    """Describe the failures that no injected fault explains. Report each unavailable server only once."""
    first_block_by_node = {
        name: block for block in reversed(list_completed_blocks(run)) for name in list_unavailable_nodes(run, block)
    }
    unavailable = [
        f"{name} was available at the start, but not throughout round {block.round + 1} of {block.policy}"
        for name, block in sorted(first_block_by_node.items())
    ]
    return [*unavailable, *filter(None, map(describe_failures, list_completed_blocks(run)))]

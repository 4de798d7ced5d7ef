"""Result tables of a cpu-budget run: throughput relative to the primary alone, by CPU budget and number of nodes."""

import numpy as np
import pandas as pd

from labkit._internal import names
from labkit._internal.number_formatting import format_number, format_ratio_interval
from labkit.analysis import frames
from labkit.analysis.formatting import arm_label
from labkit.analysis.frames.measured_blocks import list_result_blocks
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.statistics import compare
from labkit.results.store import Run

tabulate_main_metrics = frames.headline
tabulate_differences = compare.arms
find_validity_problems = frames.validity

_COLUMNS = ["workload", "node_cpus", "arm", "nodes", "requests_per_s", "ratio", "low", "high", "rounds"]


def compute_speedups(run: Run) -> pd.DataFrame:
    """Compute each arm's throughput relative to the primary alone, with one row per workload, CPU budget and arm.

    Within each budget, the rows are ordered by the number of nodes.

    Columns:
        workload, arm: str.
        node_cpus: each node's CPU quota, NaN on shared CPU.
        nodes: the number of nodes that serve reads.
        requests_per_s: the throughput from which the ratio is computed.
        ratio, low, high: requests/s as a multiple of the primary alone, with its 95 % CI (see `compare.arms`). They
            are NaN with fewer than three rounds. The primary itself has ratio 1 and no interval.
        rounds: int, the number of rounds behind the interval.
    """
    blocks = {(block.workload, block.arm): block for block in list_result_blocks(run)}
    comparisons = {(row.workload, row.arm): row for row in iter_rows(compare.arms(run, ["requests_per_s"]))}
    compared_rates = {(row.workload, row.against): row.baseline for row in comparisons.values()}
    compared_rates |= {key: row.other for key, row in comparisons.items()}
    rows = []
    for row in iter_rows(frames.headline(run)):
        block, difference = blocks[row.workload, row.arm], comparisons.get((row.workload, row.arm))
        cpus = block.node_cpus
        rows.append(
            {
                "workload": row.workload,
                "node_cpus": np.nan if cpus is None else cpus,
                "arm": row.arm,
                "nodes": len(block.nodes),
                "requests_per_s": compared_rates.get((row.workload, row.arm), row.requests_per_s),
                "ratio": 1.0 + difference.relative if difference else 1.0 if row.arm == names.PRIMARY_ONLY else np.nan,
                "low": 1.0 + difference.relative_low if difference else np.nan,
                "high": 1.0 + difference.relative_high if difference else np.nan,
                "rounds": difference.n if difference else 0,
            }
        )
    frame = pd.DataFrame(rows, columns=_COLUMNS)
    # Keep the CPU budgets in the order in which they ran. Within a budget, sort the arms by node count, and put the
    # primary alone before the arm with one replica.
    order = {workload: i for i, workload in enumerate(dict.fromkeys(frame["workload"]))}
    keys = pd.DataFrame(
        {"w": frame["workload"].map(order), "n": frame["nodes"], "p": frame["arm"] != names.PRIMARY_ONLY},
        index=frame.index,
    )
    return frame.loc[keys.sort_values(["w", "n", "p"]).index].reset_index(drop=True)


def tabulate_results(run: Run) -> pd.DataFrame:
    """Format `compute_speedups` for display, with a row for each budget and arm."""
    rows = {
        (row.workload, arm_label(row.arm)): {
            "nodes": str(row.nodes),
            "requests/s": format_number(row.requests_per_s),
            "× primary alone": format_number(row.ratio),
            "95 % interval": format_ratio_interval(row.low, row.high),
        }
        for row in iter_rows(compute_speedups(run))
    }
    return pd.DataFrame.from_dict(rows, orient="index")

"""The figures of a cpu-budget run: throughput against the primary alone, for each budget and number of nodes."""

from __future__ import annotations

import numpy as np
import pandas as pd

from labkit._internal import deprecation, names
from labkit.analysis import frames
from labkit.analysis.frames.recorded import counted
from labkit.analysis.frames.rows import each
from labkit.analysis.statistics import compare
from labkit.analysis.words import arm_words, number, span
from labkit.results.store import Run

headline = frames.headline
differences = compare.arms
validity = frames.validity

_COLUMNS = ["workload", "node_cpus", "arm", "nodes", "requests_per_s", "ratio", "low", "high", "rounds"]


def speedup(run: Run) -> pd.DataFrame:
    """One row per workload with its budget and arm, the arms with few nodes first.

    workload, arm: str. node_cpus: float, CPUs a node may use, NaN if shared. nodes: int, that serve reads.
    requests_per_s: float, all rounds pooled. ratio, low, high: float, requests/s as a multiple of the primary alone in
    the same round or batch of turns, their mean with its 95 % interval (see `compare.arms`); NaN for fewer than three
    rounds, and 1 without an interval for the primary itself. rounds: int.
    """
    facts = {(block.workload, block.arm): block for block in counted(run)}
    compared = {(row.workload, row.arm): row for row in each(compare.arms(run, ["requests_per_s"]))}
    rows = []
    for row in each(frames.headline(run)):
        block, found = facts[row.workload, row.arm], compared.get((row.workload, row.arm))
        cpus = block.node_cpus
        rows.append(
            {
                "workload": row.workload,
                "node_cpus": np.nan if cpus is None else cpus,
                "arm": row.arm,
                "nodes": len(block.nodes),
                "requests_per_s": row.requests_per_s,
                "ratio": 1.0 + found.relative if found else 1.0 if row.arm == names.PRIMARY_ONLY else np.nan,
                "low": 1.0 + found.relative_low if found else np.nan,
                "high": 1.0 + found.relative_high if found else np.nan,
                "rounds": found.n if found else 0,
            }
        )
    frame = pd.DataFrame(rows, columns=_COLUMNS)
    # Budgets in the order they ran, arms by their number of nodes, the primary before a single replica.
    order = {workload: i for i, workload in enumerate(dict.fromkeys(frame["workload"]))}
    keys = pd.DataFrame(
        {"w": frame["workload"].map(order), "n": frame["nodes"], "p": frame["arm"] != names.PRIMARY_ONLY},
        index=frame.index,
    )
    return frame.loc[keys.sort_values(["w", "n", "p"]).index].reset_index(drop=True)


def table(run: Run) -> pd.DataFrame:
    """`speedup` to read: a row for each budget and arm."""
    rows = {
        (row.workload, arm_words(row.arm)): {
            "nodes": str(row.nodes),
            "requests/s": number(row.requests_per_s),
            "× primary alone": number(row.ratio),
            "95 % interval": span(row.low, row.high),
        }
        for row in each(speedup(run))
    }
    return pd.DataFrame.from_dict(rows, orient="index")


deprecation.names(__name__)

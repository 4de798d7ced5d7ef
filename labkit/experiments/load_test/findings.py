"""The tables and the validity check for the report of a load test."""

from __future__ import annotations

import pandas as pd

from labkit._internal.number_formatting import format_measurement
from labkit.analysis import frames
from labkit.analysis.formatting import NotebookOnlyPlaceholder, UntruncatedTable, build_placeholder_table
from labkit.analysis.report import tables
from labkit.analysis.statistics import compare
from labkit.results.store import Run

tabulate_main_metrics = frames.headline
tabulate_differences = compare.arms
find_validity_problems = frames.validity


def tabulate_results(run: Run) -> pd.DataFrame:
    """Tabulate all metrics of each target."""
    frame = tables.headline(run, compact=True)
    frame = frame.loc[:, [not str(name).startswith("original") for name in frame]]
    return UntruncatedTable(frame.rename_axis(columns="targets: all requests"))


def tabulate_cluster_operations(run: Run) -> pd.DataFrame:
    """Tabulate the cluster operations, such as a kill or a promotion, that happened during the load."""
    if (faults := frames.faults(run)).empty:
        return NotebookOnlyPlaceholder(build_placeholder_table("operations", "none during the load"))
    return UntruncatedTable(
        {"operation": faults["what"].to_numpy()},
        index=pd.Index(faults["second"].map(format_measurement), name="second"),
    )

"""The report tables of a service run: the effect of replicas and of more processes, and the use of the pools."""

from typing import Any

import pandas as pd

from labkit._internal.full_text_frame import FullTextFrame
from labkit._internal.names import multiprocess_arm_name
from labkit._internal.number_formatting import format_number
from labkit.analysis import frames
from labkit.analysis.formatting import arm_label, build_placeholder_table
from labkit.analysis.frames import http_service, search_hit_ratio
from labkit.analysis.frames.row_helpers import filter_rows, iter_rows
from labkit.analysis.report import tables
from labkit.analysis.statistics import compare
from labkit.experiments.service.request_breakdown import format_change_with_ci
from labkit.results.store import Run

tabulate_main_metrics = frames.headline
tabulate_differences = compare.arms
find_validity_problems = frames.validity

PRIMARY, REPLICAS = compare.ARMS
_PROCESS_COMPARISONS = {
    "against one process": (multiprocess_arm_name(PRIMARY), PRIMARY),
    "replicas behind them": (multiprocess_arm_name(REPLICAS), multiprocess_arm_name(PRIMARY)),
}


def tabulate_results(run: Run) -> pd.DataFrame:
    """Return the results through the HTTP service, next to those of the 2023 report that labkit reproduces.

    If throughput was compared in separate turns, their rates and their change get a row of their own.
    """
    table = tables.headline(run, compare.ARMS)
    rows: dict[tuple[str, str], dict[Any, str]] = {}
    for (workload, label), cells in zip(table.index, table.to_dict("records"), strict=True):
        rows[workload, label] = cells
        change = compare.compare_arm_pair(run, workload, REPLICAS, PRIMARY).get("requests_per_s")
        if label == tables.FIGURES["requests_per_s"] and change and change.source == "separate turns":
            rows[workload, f"{label} in separate turns"] = {
                arm_label(PRIMARY): format_number(change.baseline),
                arm_label(REPLICAS): format_number(change.other),
            } | {column: cells.pop(column) for column in ("paired difference", "95 % interval")}
    return FullTextFrame(pd.DataFrame.from_dict(rows, orient="index").reindex(columns=table.columns).fillna(""))


def filter_service_arms(frame: pd.DataFrame) -> pd.DataFrame:
    """Return the rows of `frame` for the two main arms: reads through the HTTP service from primary and replicas."""
    return frame[frame["arm"].isin(compare.ARMS)].reset_index(drop=True)


def compare_replicas_with_primary(run: Run) -> pd.DataFrame:
    """Return how the metrics change when the HTTP service reads from the replicas instead of the primary."""
    return filter_rows(compare.arms(run), arm=REPLICAS, against=PRIMARY)


def tabulate_multi_process_gain(run: Run) -> pd.DataFrame:
    """Tabulate the change in requests/s from one service process to several, and from then adding replicas."""
    rows: dict[str, dict[str, str]] = {}
    for column, (arm, against) in _PROCESS_COMPARISONS.items():
        for row in iter_rows(filter_rows(compare.arms(run, ["requests_per_s"]), arm=arm, against=against)):
            cells = rows.setdefault(search_hit_ratio.workload_label(run, row.workload), {})
            if row.against == PRIMARY:
                cells |= {
                    "one process, requests/s": format_number(row.baseline),
                    format_process_count(run): format_number(row.other),
                }
            else:
                cells["with replicas"] = format_number(row.other)
            cells[column] = format_change_with_ci(row)
    if not rows:
        return build_placeholder_table("several processes", "not tried")
    return pd.DataFrame.from_dict(rows, orient="index")


def format_process_count(run: Run) -> str:
    """Return the `service_processes` parameter as text, such as `4 processes`."""
    return f"{run.parameter('service_processes', int)} processes"


def tabulate_littles_law_per_pool(run: Run) -> pd.DataFrame:
    """Check Little's law for each pool, by comparing predicted with sampled values.

    The law predicts: connections in use = throughput × mean query time, and waiting requests = throughput × mean wait.
    """
    pool_stats = filter_service_arms(http_service.tabulate_pool_stats(run))
    if pool_stats.empty:
        return build_placeholder_table("pools", "the pools were not sampled")
    columns = {
        "queries/s": pool_stats["queries_per_s"].map(format_number),
        "ms a query": pool_stats["query_ms"].map(format_number),
        "in use by the law": pool_stats["busy"].map(format_number),
        "in use, seen": pool_stats["in_use"].map(format_number),
        "open": pool_stats["size"].map(format_number),
        "ms of waiting": pool_stats["acquire_ms"].map(format_number),
        "waiting by the law": pool_stats["queued"].map(format_number),
        "waiting, seen": pool_stats["waiting"].map(format_number),
    }
    return tables.by_arm(pool_stats, columns, "node")

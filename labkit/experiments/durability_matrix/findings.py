"""Results of a `durability-matrix` run: data loss and latency by replication mode and synchronous_commit level."""

import math
from typing import Any

import numpy as np
import pandas as pd

from labkit._internal.number_formatting import (
    UNKNOWN,
    format_count,
    format_number,
    format_percent,
)
from labkit._internal.percentiles import percentile
from labkit.analysis import frames
from labkit.analysis.formatting import TextTable
from labkit.analysis.frames.failover_trials import (
    add_main_result_columns,
    is_synchronous,
    list_trial_validity_problems,
    summarize_trials_by_settings,
    tabulate_durability_trials,
)
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.results.store import Run

_MIN_TRIALS_FOR_P99 = 30
"""The fewest trials needed to report the p99 of the outage. With fewer, the p99 is little more than the maximum."""
WAITING_LABELS = {True: "waited for a replica", False: "waited for no replica"}


def summarize_by_mode_level_and_fault(run: Run) -> pd.DataFrame:
    """Return the results with one row per replication mode, synchronous_commit level and fault.

    The table has the columns of `failover_trials.summarize_data_loss`, plus the median commit latency (commit_p50_ms)
    and the length of the outage (rto_p50_ms, rto_p99_ms, rto_max_ms). rto_p99_ms is NaN with fewer than 30 trials.
    """
    return summarize_trials_by_settings(
        tabulate_durability_trials(run), ["mode", "level", "fault"], _compute_timing_columns
    )


def _compute_timing_columns(group: pd.DataFrame) -> dict[str, Any]:
    rto = group["rto_ms"].dropna().astype(float)
    return {
        "rto_p50_ms": percentile(rto, 50),
        "rto_p99_ms": percentile(rto, 99) if len(rto) >= _MIN_TRIALS_FOR_P99 else np.nan,
        "rto_max_ms": float(rto.max()),
        "commit_p50_ms": float(group["commit_p50_ms"].median()),
    }


def tabulate_results(run: Run) -> pd.DataFrame:
    """Tabulate lost rows, outage and commit latency for each replication mode, synchronous_commit level and fault."""
    rows = {}
    for row in iter_rows(summarize_by_mode_level_and_fault(run)):
        rows[f"{row.mode}/{row.level}", row.fault] = {
            "trials": f"{row.trials}",
            "that lost": f"{row.losing}" if row.judged else UNKNOWN,
            "rate at most": format_percent(row.bound, math.ceil),
            "rows lost, median": format_count(row.lost_p50) if row.judged else UNKNOWN,
            "most": f"{row.lost_max:,}" if row.judged else UNKNOWN,
            "of rows": f"{row.acknowledged:,}" if row.judged else UNKNOWN,
            "outage p50, ms": format_number(row.rto_p50_ms),
            "longest, ms": format_number(row.rto_max_ms),
            "commit p50, ms": format_number(row.commit_p50_ms),
        }
    return TextTable(pd.DataFrame.from_dict(rows, orient="index"))


def tabulate_outages(run: Run) -> pd.DataFrame:
    """Tabulate outages by fault and by sync or async commit."""
    all_trials, rows = tabulate_durability_trials(run), {}
    all_trials = all_trials.assign(waited=is_synchronous(all_trials))
    for (fault, waited), group in all_trials.groupby(["fault", "waited"], sort=False):
        rto = group["rto_ms"].dropna().astype(float)
        rows[fault, WAITING_LABELS[bool(waited)]] = {
            "trials": f"{len(group)}",
            "timed": f"{len(rto)}",
            "outage p50, ms": format_number(percentile(rto, 50)) if len(rto) > 1 else UNKNOWN,
            "p99, ms": format_number(percentile(rto, 99)) if len(rto) >= _MIN_TRIALS_FOR_P99 else UNKNOWN,
            "longest, ms": format_number(float(rto.max())),
            "a whole trial, p50, s": format_number(percentile(group["took_s"].dropna(), 50)),
        }
    return TextTable(pd.DataFrame.from_dict(rows, orient="index"))


def tabulate_main_metrics(run: Run) -> pd.DataFrame:
    """Return workload, arm, requests_per_s and p99_ms for each replication mode, synchronous_commit level and fault."""
    frame = summarize_by_mode_level_and_fault(run)
    return add_main_result_columns(frame, frame["mode"] + "/" + frame["level"] + " " + frame["fault"])


def select_trials_without_cpu_interference(run: Run) -> pd.DataFrame:
    """Return the trials with usable timings, leaving out those during which other programs used the CPU."""
    all_trials = tabulate_durability_trials(run)
    return all_trials[~all_trials["block"].isin(frames.disturbed_blocks(run))]


def find_validity_problems(run: Run) -> list[str]:
    """Return the problems that invalidate the run: rows that should not exist, or inconclusive row audits."""
    return list_trial_validity_problems(tabulate_durability_trials(run))

"""Failover trials as DataFrames: one row per trial, or one per combination of settings."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit._internal.names import APPEND_ROWS
from labkit._internal.number_formatting import format_quantity
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.statistics.intervals import proportion_upper_bound
from labkit.errors import RunUnreadable
from labkit.results.schema import BuiltinFailoverBlock
from labkit.results.store import Run

_MAX_REASONS_SHOWN = 3


def tabulate_durability_trials(run: Run) -> pd.DataFrame:
    """Return one row per trial of a durability-matrix run.

    - block, fault, seed, mode (async, FIRST k or ANY k), level (synchronous_commit): the trial and its settings.
    - rto_ms, rate_per_s, commit_p50_ms, commit_p99_ms: the outage, acknowledged rows per second and commit latency.
    - verdict: the result of the audit, which reads the written rows back after the failover.
    - kept, lost: acknowledged rows that the audit found, and did not find.
    - recovered, gone: rows with an unknown commit outcome that the audit found, and did not find.
    - wrong: rows that should not exist, or that exist more than once.
    - lost_late: lost rows that were acknowledged after labkit began to kill the primary; None if not recorded.
    - signalled_ms: the time that it took to signal all of the primary's processes; None if not recorded.
    - other_lost: the rows that would have been lost if the other replica had been promoted.
    - took_s: the duration of the trial, from creating its cluster to its verdict; NaN if not recorded.

    Raises RunUnreadable if the run has no finished trial.
    """
    if not run.blocks:
        raise RunUnreadable(f"{run.id} has no finished trial: it was interrupted before anything was measured")
    rows = [
        {name: getattr(trial, name) for name in ("block", "mode", "level", "fault", "seed", "verdict")}
        | {name: getattr(trial.counts, name) for name in ("kept", "lost", "recovered", "gone")}
        | {"lost_late": trial.lost_late, "signalled_ms": trial.signalled_ms}
        | {"other_lost": trial.other_lost, "wrong": trial.counts.invalid_rows}
        | {name: getattr(trial, name) for name in ("rto_ms", "rate_per_s", "commit_p50_ms", "commit_p99_ms")}
        | {"took_s": np.nan if trial.took_s is None else trial.took_s}
        for trial in run._blocks_of(BuiltinFailoverBlock)
    ]
    return pd.DataFrame(rows)


def summarize_trials_by_settings(
    trials: pd.DataFrame, key: list[str], summarize_extra: Callable[[pd.DataFrame], dict[str, Any]]
) -> pd.DataFrame:
    """Return one row for each group of trials with equal values in the `key` columns.

    The other columns come from `summarize_data_loss(group)` and `summarize_extra(group)`.
    """
    groups = trials.groupby(key, sort=False)
    return pd.DataFrame(
        dict(zip(key, names, strict=True)) | summarize_data_loss(group) | summarize_extra(group)
        for names, group in groups
    )


def summarize_data_loss(trials: pd.DataFrame) -> dict[str, Any]:
    """Summarize the data loss of some trials.

    - trials: the number of trials. judged, unknown: how many of them have a verdict, and how many do not.
    - losing: the number of judged trials that lost acknowledged rows.
    - bound: the exact 95 % upper bound on the probability that a trial loses rows; about 3 ÷ judged if none did.
    - lost_p50, lost_min, lost_max: the median, minimum and maximum of the lost rows, over the trials that lost any.
    - acknowledged: rows acknowledged in all judged trials.
    - rate_per_s, commit_p99_ms: medians over all trials.
    """
    judged = trials[trials["verdict"] != "unknown"]
    lost = judged.loc[judged["lost"] > 0, "lost"]
    return {
        "trials": len(trials),
        "judged": len(judged),
        "losing": len(lost),
        "lost_p50": float(lost.median()) if len(lost) else 0.0,
        "lost_min": int(min(lost, default=0)),
        "lost_max": int(max(lost, default=0)),
        "bound": proportion_upper_bound(len(lost), len(judged)),
        "unknown": len(trials) - len(judged),
        "acknowledged": int((judged["kept"] + judged["lost"]).sum()),
        "rate_per_s": float(trials["rate_per_s"].median()),
        "commit_p99_ms": float(trials["commit_p99_ms"].median()),
    }


def add_main_result_columns(cells: pd.DataFrame, arm: pd.Series[str]) -> pd.DataFrame:
    """Add the columns that every experiment's main result table has: workload, arm, requests_per_s and p99_ms."""
    frame = cells.drop(columns="arm", errors="ignore")
    frame.insert(0, "workload", APPEND_ROWS)
    frame.insert(1, "arm", arm)
    return frame.assign(requests_per_s=frame["rate_per_s"], p99_ms=frame["commit_p99_ms"])


def is_synchronous(rows: pd.DataFrame) -> npt.NDArray[np.bool_]:
    """Return for each row (a trial or a group of trials) whether its commits waited for a replica."""
    return np.array(
        [SyncReplicationSetting.parse(row.mode, row.level).guaranteed_replicas > 0 for row in iter_rows(rows)],
        dtype=bool,
    )


def list_trial_validity_problems(trials: pd.DataFrame) -> list[str]:
    """List the problems that invalidate these trials: unexpected rows, and missing verdicts with their reasons."""
    messages = []
    if wrong := int(trials["wrong"].sum()):
        messages.append(f"{format_quantity(wrong, 'row is', 'rows are')} present but should not be")
    if len(unjudged := trials[trials["verdict"] == "unknown"]):
        reasons = list(dict.fromkeys(unjudged.get("reason", ())))
        omitted = [f"{len(reasons) - _MAX_REASONS_SHOWN} more"] if len(reasons) > _MAX_REASONS_SHOWN else []
        explanation = f": {'; '.join([*reasons[:_MAX_REASONS_SHOWN], *omitted])}" if reasons else ""
        messages.append(f"{format_quantity(len(unjudged), 'trial has', 'trials have')} no verdict{explanation}")
    return messages

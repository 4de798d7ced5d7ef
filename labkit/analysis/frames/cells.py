"""Trials that lose a primary, summed up by what was tried: a cell is all trials with the same settings."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit._internal.names import APPEND_ROWS
from labkit._internal.replication import Replication
from labkit._internal.units import count
from labkit.analysis.frames.rows import each
from labkit.analysis.statistics.intervals import share_at_most

_MOST_NAMED = 3


def by_cell(trials: pd.DataFrame, key: list[str], more: Callable[[pd.DataFrame], dict[str, Any]]) -> pd.DataFrame:
    """One row for each `key`, in the order of the trials: `losses`, and what `more` says of the trials of a cell."""
    groups = trials.groupby(key, sort=False)
    return pd.DataFrame([dict(zip(key, names, strict=True)) | losses(group) | more(group) for names, group in groups])


def losses(trials: pd.DataFrame) -> dict[str, Any]:
    """Numbers of trials: trials; judged, with a verdict; losing, of these that lost acknowledged rows; unknown, without
    a verdict. bound: the 95 % upper bound of the rate of losing trials; exact, near 3/n where none lost. In rows:
    lost_p50, lost_min and lost_max, of the losing trials; acknowledged, of the judged. Medians: rate_per_s,
    commit_p99_ms."""
    judged = trials[trials["verdict"] != "unknown"]
    lost = judged.loc[judged["lost"] > 0, "lost"]
    return {
        "trials": len(trials),
        "judged": len(judged),
        "losing": len(lost),
        "lost_p50": float(lost.median()) if len(lost) else 0.0,
        "lost_min": int(min(lost, default=0)),
        "lost_max": int(max(lost, default=0)),
        "bound": share_at_most(len(lost), len(judged)),
        "unknown": len(trials) - len(judged),
        "acknowledged": int((judged["kept"] + judged["lost"]).sum()),
        "rate_per_s": float(trials["rate_per_s"].median()),
        "commit_p99_ms": float(trials["commit_p99_ms"].median()),
    }


def as_headline(cells: pd.DataFrame, arm: pd.Series[str]) -> pd.DataFrame:
    """With the columns that every experiment's headline has: workload, arm, requests_per_s, p99_ms."""
    found = cells.drop(columns="arm", errors="ignore")
    found.insert(0, "workload", APPEND_ROWS)
    found.insert(1, "arm", arm)
    return found.assign(requests_per_s=found["rate_per_s"], p99_ms=found["commit_p99_ms"])


def waiting(rows: pd.DataFrame) -> npt.NDArray[np.bool_]:
    """For each trial or cell, whether its commits waited for a replica."""
    return np.array([Replication.parse(row.mode, row.level).promises > 0 for row in each(rows)], dtype=bool)


def problems(trials: pd.DataFrame) -> list[str]:
    """What makes them worthless: rows that were never written, or trials without a verdict, and why if they say."""
    found = []
    if wrong := int(trials["wrong"].sum()):
        found.append(f"{count(wrong, 'row is', 'rows are')} there that should not be")
    if len(unjudged := trials[trials["verdict"] == "unknown"]):
        distinct = list(dict.fromkeys(unjudged.get("reason", ())))
        more = [f"{len(distinct) - _MOST_NAMED} more"] * (len(distinct) > _MOST_NAMED)
        why = f": {'; '.join([*distinct[:_MOST_NAMED], *more])}" if distinct else ""
        found.append(f"{count(len(unjudged), 'trial has', 'trials have')} no verdict{why}")
    return found

"""What a run of `managed-failover` says: how long writes stopped, what was lost, and if there were two primaries."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pandas as pd

from labkit._internal import deprecation
from labkit.analysis.frames.cells import as_headline, by_cell, losses, problems, waiting
from labkit.analysis.frames.managed import FLOOR, PHASES, overlap_ns, trials, watched
from labkit.analysis.frames.per_run_cache import once_a_run
from labkit.analysis.frames.rows import each
from labkit.analysis.statistics import intervals
from labkit.analysis.words import UNKNOWN, Words, number
from labkit.results.schema import ManagedBlock, Watched
from labkit.results.store import Run

deprecation.names(__name__)

__all__ = ["arms", "cells", "headline", "most_divided", "outcomes", "restarts", "table", "trials", "validity"]
_KEY = ["manager", "preset", "arm", "fault", "mode", "level"]
_PRECISION_MS = 100.0
"""Promises are in whole seconds, so they are checked to a tenth of a second."""
_STOP_MS = 1000.0
"""A shorter pause between two rows, where the old primary goes on, is no outage."""
_SINCE_FAULT = ("silent", *PHASES, "writable", "written", "back")
_RTO = ("rto_p50_ms", "rto_low_ms", "rto_high_ms")
_NET = ("net_p50_ms", "net_low_ms", "net_high_ms")


@once_a_run
def cells(run: Run) -> pd.DataFrame:
    """One row per manager, preset, fault, mode and level, in the order of the plan.

    The columns of `labkit.analysis.frames.cells.losses`. fatal: bool, the fault left the old primary unable to serve.
    stopped: bool, that, or writes stopped all the same for more than a second in the median. Numbers of trials:
    disturbed; timed, the others whose outage is known; endless, of these without a row afterwards; divided, in which
    two nodes acknowledged rows at the same time; claimed_by_two, in which two were primary at the same time by their
    own word, and claims, of which that is known; watched_over, of which it is known whether a failover was false;
    false_failovers, of these; awaited, of which it is known whether the old primary came back by itself; returned, of
    these.

    Of the timed trials: rto_p50_ms, rto_low_ms and rto_high_ms (its 95 % interval, NaN with fewer than six),
    rto_min_ms, rto_max_ms; inf: no end was seen. Medians since the fault, NaN if not known: silent_ms (writes stopped),
    detected_ms, elected_ms, promoted_ms, written_ms (the first row afterwards), back_ms. promised_low_s and
    promised_high_s, NaN without a promise; shorter and longer, the trials outside. In rows: by_two and
    by_two_survived (NaN: not read back), of the divided trials.

    able: bool, the old primary could go on acknowledging. failovers: judged trials in which another node became
    primary; failovers_losing, of these; failovers_bound: as bound, of these alone. writable_ms, client_ms: medians of
    `trials`. net_p50_ms, net_low_ms, net_high_ms, net_min_ms, net_max_ms: the outage without client_ms, which is what
    promises are compared with; with `through` the whole outage, as the user's proxy is part of what is tested.
    Where only some trials were plain promotions, the medians since the fault are of those.
    """
    known = watched(run)
    return by_cell(trials(run).sort_values("block"), _KEY, lambda group: _counts(group) | _times(group, known))


def _counts(group: pd.DataFrame) -> dict[str, Any]:
    moved = losses(group[group["failed_over"]])
    return {
        "fatal": bool(group["fatal"].iloc[0]),
        "able": bool(group["able"].iloc[0]),
        "failovers": moved["judged"],
        "failovers_losing": moved["losing"],
        "failovers_bound": moved["bound"],
        "disturbed": int(group["disturbed"].sum()),
        "divided": int(group["divided"].sum()),
        "claims": int(group["claimed_by_two"].notna().sum()),
        "claimed_by_two": int(group["claimed_by_two"].sum()),
        "by_two": int(group["by_two"].sum()),
        "by_two_survived": float(group["by_two_survived"].sum(skipna=False)),
        "watched_over": int(group["false_failover"].notna().sum()),
        "false_failovers": int(group["false_failover"].sum()),
        "awaited": int(group["by_itself"].notna().sum()),
        "returned": int(group["by_itself"].sum()),
    }


def _times(group: pd.DataFrame, managers: dict[tuple[str, str], Watched]) -> dict[str, Any]:
    known = managers.get((group["manager"].iloc[0], group["preset"].iloc[0]))
    timed = group[~group["disturbed"] & group["rto_ms"].notna()]
    rto = timed["rto_ms"].to_numpy(dtype=float)
    least, most = (known.promises if known else {}).get(str(group["fault"].iloc[0]), (np.nan, np.nan))
    p50, low, high = map(float, intervals.median(rto))
    net = rto - timed["client_ms"].mask(timed["through"]).fillna(0).to_numpy(dtype=float)
    promoted = timed[timed["failed_over"] & ~timed["restarted"]]
    alike = timed if promoted.empty else promoted
    return {
        "timed": len(rto),
        "stopped": bool(group["fatal"].iloc[0] or p50 > _STOP_MS),
        "endless": int(np.isinf(rto).sum()),
        **dict(zip(_RTO, (p50, low, high), strict=True)),
        "rto_min_ms": float(rto.min()) if len(rto) else np.nan,
        "rto_max_ms": float(rto.max()) if len(rto) else np.nan,
        **dict(zip(_NET, map(float, intervals.median(net)), strict=True)),
        "net_min_ms": float(net.min()) if len(net) else np.nan,
        "net_max_ms": float(net.max()) if len(net) else np.nan,
        "client_ms": float(timed["client_ms"].median()),
        **{f"{name}_ms": float(alike[f"{name}_ms"].median()) for name in _SINCE_FAULT},
        "promised_low_s": float(least),
        "promised_high_s": float(most),
        "shorter": int((net < least * 1e3 - _PRECISION_MS).sum()),
        "longer": int((net > most * 1e3 + _PRECISION_MS).sum()),
    }


@once_a_run
def arms(run: Run) -> pd.DataFrame:
    """One row per manager and preset, in the order of the plan: how long its outages are, and what that costs.

    manager, arm: str. fault, mode, level, timed, rto_p50_ms, rto_low_ms, rto_high_ms, net_p50_ms, net_low_ms,
    net_high_ms: those of its worst cell; empty, 0 and NaN without one. That is the cell with the longest net_p50_ms
    among those that left the old primary unable to serve, and that every manager and preset was tried with.

    Numbers of trials: watched_over and false_failovers, of faults that left it able to serve; judged and losing, where
    commits waited for no replica; judged_waiting and losing_waiting, where they did, and failovers_waiting, those of
    them with a failover. Only faults that all managers were tried with count for false_failovers.
    """
    groups = [group for _, group in cells(run).groupby(["manager", "preset"], sort=False)]
    common = set.intersection(*(_tried(group[group["fatal"]]) for group in groups))
    rivals = [group for group in groups if group["manager"].iloc[0] != FLOOR] or groups
    survived = set.intersection(*(_tried(group[group["able"]]) for group in rivals))
    return pd.DataFrame([_arm(group, common, survived) for group in groups])


def _arm(group: pd.DataFrame, common: set[tuple[str, str, str]], survived: set[tuple[str, str, str]]) -> dict[str, Any]:
    able, waits = group[[(row.fault, row.mode, row.level) in survived for row in each(group)]], waiting(group)
    return {
        "manager": group["manager"].iloc[0],
        "arm": group["arm"].iloc[0],
        **_worst(group, common),
        "watched_over": int(able["watched_over"].sum()),
        "false_failovers": int(able["false_failovers"].sum()),
        "judged": int(group.loc[~waits, "judged"].sum()),
        "losing": int(group.loc[~waits, "losing"].sum()),
        "judged_waiting": int(group.loc[waits, "judged"].sum()),
        "failovers_waiting": int(group.loc[waits, "failovers"].sum()),
        "losing_waiting": int(group.loc[waits, "losing"].sum()),
    }


def _tried(group: pd.DataFrame) -> set[tuple[str, str, str]]:
    return {(row.fault, row.mode, row.level) for row in each(group)}


def _worst(group: pd.DataFrame, common: set[tuple[str, str, str]]) -> dict[str, Any]:
    """The common cell with the longest median outage; one whose outage is not known counts as the longest."""
    found = [row for row in each(group) if (row.fault, row.mode, row.level) in common]
    if not found:
        return {"fault": "", "mode": "", "level": "", "timed": 0} | dict.fromkeys((*_RTO, *_NET), np.nan)
    worst = max(found, key=lambda row: np.inf if np.isnan(row.net_p50_ms) else row.net_p50_ms)
    return {name: getattr(worst, name) for name in ("fault", "mode", "level", "timed", *_RTO, *_NET)}


def outcomes(rows: pd.DataFrame) -> list[str]:
    """What the manager did in each of these trials, in a word or three."""
    words = {(True, True): "restart, then promotion", (True, False): "restart", (False, True): "promotion"}
    return [words.get((row.restarted, row.failed_over), "neither") for row in each(rows)]


@once_a_run
def restarts(run: Run) -> pd.DataFrame:
    """Of each arm and fault with a restart of the old primary, one row per outcome.

    arm, fault, outcome: str. Numbers of trials: trials; judged; losing. lost_max: rows. rto_min_ms, rto_max_ms: of the
    undisturbed ones.
    """
    every = trials(run)
    every = every.assign(
        outcome=outcomes(every),
        judged=every["verdict"] != "unknown",
        losing=every["lost"] > 0,
        rto_ms=every["rto_ms"].mask(every["disturbed"]),
    )
    mixed = every[every.groupby(["arm", "fault"])["restarted"].transform("any")]
    return mixed.groupby(["arm", "fault", "outcome"], as_index=False).agg(
        trials=("block", "size"),
        judged=("judged", "sum"),
        losing=("losing", "sum"),
        lost_max=("lost", "max"),
        rto_min_ms=("rto_ms", "min"),
        rto_max_ms=("rto_ms", "max"),
    )


def most_divided(run: Run) -> ManagedBlock:
    """The trial to look at: with the most rows that two nodes acknowledged at the same time; without any, the one in
    which two were primary the longest by their own word. Raises RunUnreadable if the run has no trial."""

    def divided(block: ManagedBlock) -> tuple[int, int]:
        both = block.split_brain.acknowledged.values() if block.split_brain else ()
        return sum(both), overlap_ns(block.claims)

    trials(run)
    return max(run.blocks_of(ManagedBlock), key=divided)


def table(run: Run) -> pd.DataFrame:
    """The outage, and in how many trials acknowledged rows were lost."""
    return as_table(
        run,
        lambda row: {
            "trials": f"{row.trials}",
            "outage median, s": median_outage(row),
            "writers add, s": seconds(row.client_ms),
            "longest, s": seconds(row.rto_max_ms),
            "that lost rows": so_many(row.losing, row.judged),
            "two primaries": so_many(row.divided, row.trials),
        },
    )


def as_table(run: Run, words: Callable[[Any], dict[str, str]]) -> pd.DataFrame:
    """A table with what `words` makes of each row of `cells`."""
    rows = {(row.arm, row.fault, f"{row.mode}/{row.level}"): words(row) for row in each(cells(run))}
    return Words(pd.DataFrame.from_dict(rows, orient="index"))


def seconds(ms: float) -> str:
    """A time in seconds; a dash for what is unknown, `no end` where none was seen."""
    return "no end" if np.isinf(ms) else number(ms / 1e3)


def in_words(ms: float) -> str:
    """The same with its unit."""
    return seconds(ms) if np.isinf(ms) or np.isnan(ms) else f"{seconds(ms)} s"


def median_outage(row: Any) -> str:
    """The median, or `disturbed` if other programs disturbed all trials."""
    return "disturbed" if row.disturbed == row.trials else seconds(row.rto_p50_ms)


def so_many(found: int, tried: int) -> str:
    """`2 of 5`."""
    return f"{found} of {tried}" if tried else UNKNOWN


def headline(run: Run) -> pd.DataFrame:
    """`cells` with the columns that every experiment's headline has: workload, arm, requests_per_s, p99_ms. An outage
    whose end was not seen is NaN."""
    found = cells(run)
    who = found["arm"] + " " + found["fault"] + " " + found["mode"] + "/" + found["level"]
    return as_headline(found, who).replace(np.inf, np.nan)


def validity(run: Run) -> list[str]:
    """What makes the run worthless: rows that were never written, or trials without a verdict."""
    return problems(trials(run))

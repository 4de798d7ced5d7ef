"""Results of a `managed-failover` run: outages, lost rows, split brain, and manager recommendations."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas as pd

from labkit._internal.number_formatting import (
    UNKNOWN,
    format_duration,
    format_number,
    format_percent,
    format_quantity,
)
from labkit.analysis.formatting import TextTable
from labkit.analysis.frames.failover_trials import (
    add_main_result_columns,
    is_synchronous,
    list_trial_validity_problems,
    summarize_data_loss,
    summarize_trials_by_settings,
)
from labkit.analysis.frames.managed_trials import (
    BUILTIN_MANAGER,
    PHASES,
    get_manager_presets,
    longest_dual_primary_ns,
    tabulate_managed_trials,
)
from labkit.analysis.frames.per_run_cache import cache_frame_per_run
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.statistics import intervals
from labkit.analysis.statistics.intervals import proportion_upper_bound
from labkit.results.schema import ManagedFailoverBlock, ManagerPreset
from labkit.results.store import Run

__all__ = [
    "classify_recovery_actions",
    "find_validity_problems",
    "find_worst_split_brain_trial",
    "summarize_by_manager_and_fault",
    "summarize_by_manager_preset",
    "summarize_primary_restarts",
    "tabulate_main_metrics",
    "tabulate_managed_trials",
    "tabulate_results",
]
_GROUPING_COLUMNS = ["manager", "preset", "arm", "fault", "mode", "level"]
_TOLERANCE_MS = 100.0
"""How far an outage may lie outside the manager's documented range, which is only given in whole seconds."""
_MIN_OUTAGE_MS = 1000.0
"""If the old primary survives the fault, writes must pause for longer than this to count as an outage."""
_MILESTONES_SINCE_FAULT = ("silent", *PHASES, "writable", "written", "back")
_RTO_COLUMNS = ("rto_p50_ms", "rto_low_ms", "rto_high_ms")
_NET_COLUMNS = ("net_p50_ms", "net_low_ms", "net_high_ms")
_NOT_RECOMMENDED = (BUILTIN_MANAGER, "external")
"""Never recommended: labkit's built-in failover, which is only a baseline, and `external`, the user's own cluster."""

SHORTEST_OUTAGE_GOAL = "Shortest outage"
INCONCLUSIVE = "inconclusive"
_NOTABLE_DELAY_MS = 50.0


@cache_frame_per_run
def summarize_by_manager_and_fault(run: Run) -> pd.DataFrame:
    """Return one row per HA manager, timing preset, fault, replication mode and synchronous_commit level.

    The rows are in the order in which the trials were scheduled. The frame has the columns of
    `labkit.analysis.frames.failover_trials.summarize_data_loss`, and the following.

    Booleans:
        fatal: the fault left the old primary unable to serve.
        stopped: the fault was fatal, or the median pause in writes exceeded one second.
        able: the old primary could still acknowledge commits.

    Trial counts:
        disturbed: trials in which other programs competed for the CPU.
        timed: trials with a measured outage, disturbed or not. Thresholds judge the same trials.
        endless: timed trials in which writes never resumed.
        divided: trials in which two nodes acknowledged rows at the same time (split brain).
        claimed_by_two / claims: trials in which two nodes reported themselves as primary at once / trials with data on
            the nodes' roles.
        false_failovers / watched_over: trials that failed over although the old primary could serve / trials that were
            checked for a needless failover.
        returned / awaited: trials in which the old primary rejoined automatically / trials in which this was checked.
        failovers_losing / failovers: failovers that lost rows / failovers with a conclusive audit of the rows.
            failovers_bound is the upper confidence bound of this ratio.

    Outage of the timed trials, inf if writes never resumed:
        rto_p50_ms, rto_min_ms, rto_max_ms: the median, shortest and longest outage.
        rto_low_ms, rto_high_ms: the median's 95 % confidence interval, NaN with fewer than six trials.
        client_ms: the median time that writers needed to find the new primary.
        net_p50_ms, net_low_ms, net_high_ms, net_min_ms, net_max_ms: the failover time, which is the outage without the
            time to find the new primary. With a proxy (`through`), that time is included, as the proxy is under test.
        promised_low_s, promised_high_s: the outage range that the manager documents, NaN if there is none.
        shorter, longer: the numbers of trials whose failover time was below and above the documented range.

    Median times since the fault, NaN if unknown. If some trials failed over without a restart, only those are used:
        silent_ms: writes stopped.
        detected_ms, elected_ms, promoted_ms: the manager logged the failure's detection, the election, the promotion.
        writable_ms: a primary accepted writes.
        written_ms: the first row after the outage was acknowledged.
        back_ms: the old primary was back as a replica.

    Rows acknowledged during split brain:
        by_two: their number.
        by_two_survived: how many of them the final primary has, NaN if they were not read back.
    """
    presets = get_manager_presets(run)
    return summarize_trials_by_settings(
        tabulate_managed_trials(run).sort_values("block"),
        _GROUPING_COLUMNS,
        lambda group: _compute_trial_counts(group) | _compute_timing_columns(group, presets),
    )


def _compute_trial_counts(group: pd.DataFrame) -> dict[str, Any]:
    failover_losses = summarize_data_loss(group[group["failed_over"]])
    return {
        "fatal": bool(group["fatal"].iloc[0]),
        "able": bool(group["able"].iloc[0]),
        "failovers": failover_losses["judged"],
        "failovers_losing": failover_losses["losing"],
        "failovers_bound": failover_losses["bound"],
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


def _compute_timing_columns(group: pd.DataFrame, managers: dict[tuple[str, str], ManagerPreset]) -> dict[str, Any]:
    declaration = managers.get((group["manager"].iloc[0], group["preset"].iloc[0]))
    timed = group[group["rto_ms"].notna()]
    rto = timed["rto_ms"].to_numpy(dtype=float)
    documented_ranges = declaration.promises if declaration else {}
    documented_min_s, documented_max_s = documented_ranges.get(str(group["fault"].iloc[0]), (np.nan, np.nan))
    p50, low, high = map(float, intervals.median_with_interval(rto))
    net = rto - timed["client_ms"].mask(timed["through"]).fillna(0).to_numpy(dtype=float)
    promoted = timed[timed["failed_over"] & ~timed["restarted"]]
    comparable = timed if promoted.empty else promoted
    return {
        "timed": len(rto),
        "stopped": bool(group["fatal"].iloc[0] or p50 > _MIN_OUTAGE_MS),
        "endless": int(np.isinf(rto).sum()),
        **dict(zip(_RTO_COLUMNS, (p50, low, high), strict=True)),
        "rto_min_ms": float(rto.min()) if len(rto) else np.nan,
        "rto_max_ms": float(rto.max()) if len(rto) else np.nan,
        **dict(zip(_NET_COLUMNS, map(float, intervals.median_with_interval(net)), strict=True)),
        "net_min_ms": float(net.min()) if len(net) else np.nan,
        "net_max_ms": float(net.max()) if len(net) else np.nan,
        "client_ms": float(timed["client_ms"].median()),
        **{f"{name}_ms": float(comparable[f"{name}_ms"].median()) for name in _MILESTONES_SINCE_FAULT},
        "promised_low_s": float(documented_min_s),
        "promised_high_s": float(documented_max_s),
        "shorter": int((net < documented_min_s * 1e3 - _TOLERANCE_MS).sum()),
        "longer": int((net > documented_max_s * 1e3 + _TOLERANCE_MS).sum()),
    }


@cache_frame_per_run
def summarize_by_manager_preset(run: Run) -> pd.DataFrame:
    """Return one row per manager and preset, in schedule order, with its outage, needless failovers and losses.

    Columns:
        manager, arm: the manager, and the display name of the manager and preset.
        fault, mode, level: the worst case, which is the fault, replication mode and synchronous_commit level with the
            longest median failover time (net_p50_ms). For a fair comparison, only faults that take the primary down and
            that were tested with every manager and preset are considered.
        timed, rto_p50_ms, rto_low_ms, rto_high_ms, net_p50_ms, net_low_ms, net_high_ms: the outage in that worst case,
            as in `summarize_by_manager_and_fault`. If the managers share no fatal fault, all are "", 0 or NaN.
        watched_over: the number of trials in which the old primary could still serve. Only faults that every manager
            was tested with are counted.
        false_failovers: how many of those trials had a failover, which was therefore needless.
        judged, losing: asynchronous trials with a conclusive audit, and how many of them lost rows.
        judged_waiting, losing_waiting: the same for synchronous trials.
        failovers_waiting: synchronous trials in which a failover happened.
    """
    groups = [group for _, group in summarize_by_manager_and_fault(run).groupby(["manager", "preset"], sort=False)]
    shared_fatal = set.intersection(*(_collect_tested_settings(group[group["fatal"]]) for group in groups))
    managers = [group for group in groups if group["manager"].iloc[0] != BUILTIN_MANAGER] or groups
    shared_nonfatal = set.intersection(*(_collect_tested_settings(group[group["able"]]) for group in managers))
    return pd.DataFrame([_summarize_arm(group, shared_fatal, shared_nonfatal) for group in groups])


def _summarize_arm(
    group: pd.DataFrame, shared_fatal: set[tuple[str, str, str]], shared_nonfatal: set[tuple[str, str, str]]
) -> dict[str, Any]:
    nonfatal = group[[(row.fault, row.mode, row.level) in shared_nonfatal for row in iter_rows(group)]]
    is_sync = is_synchronous(group)
    return {
        "manager": group["manager"].iloc[0],
        "arm": group["arm"].iloc[0],
        **_find_longest_outage_row(group, shared_fatal),
        "watched_over": int(nonfatal["watched_over"].sum()),
        "false_failovers": int(nonfatal["false_failovers"].sum()),
        "judged": int(group.loc[~is_sync, "judged"].sum()),
        "losing": int(group.loc[~is_sync, "losing"].sum()),
        "judged_waiting": int(group.loc[is_sync, "judged"].sum()),
        "failovers_waiting": int(group.loc[is_sync, "failovers"].sum()),
        "losing_waiting": int(group.loc[is_sync, "losing"].sum()),
    }


def _collect_tested_settings(group: pd.DataFrame) -> set[tuple[str, str, str]]:
    return {(row.fault, row.mode, row.level) for row in iter_rows(group)}


def _find_longest_outage_row(group: pd.DataFrame, common: set[tuple[str, str, str]]) -> dict[str, Any]:
    """Return the fault, the replication setting and the outage columns of the row with the longest median outage.

    Only rows whose (fault, mode, level) is in `common` are considered. An unknown outage counts as the longest.
    """
    candidates = [row for row in iter_rows(group) if (row.fault, row.mode, row.level) in common]
    if not candidates:
        unknown_outage = dict.fromkeys((*_RTO_COLUMNS, *_NET_COLUMNS), np.nan)
        return {"fault": "", "mode": "", "level": "", "timed": 0} | unknown_outage
    worst = max(candidates, key=lambda row: np.inf if np.isnan(row.net_p50_ms) else row.net_p50_ms)
    return {name: getattr(worst, name) for name in ("fault", "mode", "level", "timed", *_RTO_COLUMNS, *_NET_COLUMNS)}


def classify_recovery_actions(rows: pd.DataFrame) -> list[str]:
    """Return, for each trial, whether the manager restarted the old primary, promoted a replica, both, or neither."""
    labels = {(True, True): "restart, then promotion", (True, False): "restart", (False, True): "promotion"}
    return [labels.get((row.restarted, row.failed_over), "neither") for row in iter_rows(rows)]


@cache_frame_per_run
def summarize_primary_restarts(run: Run) -> pd.DataFrame:
    """Compare restarts of the old primary with promotions, for each arm and fault in which a restart occurred.

    Columns:
        arm, fault: str. An arm is a manager and its preset.
        outcome: what the manager did, such as `restart` or `promotion`. Each outcome has its own row.
        trials, judged, losing: the number of all trials, of those with a conclusive audit, and of those that lost rows.
        lost_max: the most rows lost in one trial.
        rto_min_ms, rto_max_ms: the shortest and longest outage.
    """
    all_trials = tabulate_managed_trials(run)
    all_trials = all_trials.assign(
        outcome=classify_recovery_actions(all_trials),
        judged=all_trials["verdict"] != "unknown",
        losing=all_trials["lost"] > 0,
    )
    with_restarts = all_trials[all_trials.groupby(["arm", "fault"])["restarted"].transform("any")]
    return with_restarts.groupby(["arm", "fault", "outcome"], as_index=False).agg(
        trials=("block", "size"),
        judged=("judged", "sum"),
        losing=("losing", "sum"),
        lost_max=("lost", "max"),
        rto_min_ms=("rto_ms", "min"),
        rto_max_ms=("rto_ms", "max"),
    )


def find_worst_split_brain_trial(run: Run) -> ManagedFailoverBlock:
    """Return the trial with the worst split brain: the most rows acknowledged by two nodes at the same time.

    If there are no such rows, return the trial in which two nodes claimed to be primary for longest. Raises
    RunUnreadable if the run has no trial.
    """

    def rank_split_brain_severity(block: ManagedFailoverBlock) -> tuple[int, int]:
        rows_per_node = block.split_brain.acknowledged.values() if block.split_brain else ()
        return sum(rows_per_node), longest_dual_primary_ns(block.claims)

    tabulate_managed_trials(run)  # This raises RunUnreadable if there is no trial.
    return max(run._blocks_of(ManagedFailoverBlock), key=rank_split_brain_severity)


def tabulate_results(run: Run) -> pd.DataFrame:
    """Return the outage and the number of trials that lost rows, for each manager, preset, fault and mode."""
    return build_table_by_manager_and_fault(
        run,
        lambda row: {
            "trials": f"{row.trials}",
            "outage median, s": format_median_outage(row),
            "writers add, s": format_seconds(row.client_ms),
            "longest, s": format_seconds(row.rto_max_ms),
            "that lost rows": format_count_of_total(row.losing, row.judged),
            "two primaries": format_count_of_total(row.divided, row.trials),
        },
    )


def build_table_by_manager_and_fault(run: Run, format_row: Callable[[Any], dict[str, str]]) -> pd.DataFrame:
    """Build a table with one row per manager, preset, fault and mode.

    `format_row` turns a row of `summarize_by_manager_and_fault` into a dict from column title to text.
    """
    rows = {
        (row.arm, row.fault, f"{row.mode}/{row.level}"): format_row(row)
        for row in iter_rows(summarize_by_manager_and_fault(run))
    }
    return TextTable(pd.DataFrame.from_dict(rows, orient="index"))


def format_seconds(ms: float) -> str:
    """Format milliseconds as seconds, with a dash for NaN and `no end` for infinity."""
    return "no end" if np.isinf(ms) else format_number(ms / 1e3)


def format_seconds_with_unit(ms: float) -> str:
    """Format milliseconds like `format_seconds`, and append the unit."""
    return format_seconds(ms) if np.isinf(ms) or np.isnan(ms) else f"{format_seconds(ms)} s"


def format_outage(ms: float) -> str:
    """Format an outage for a summary: `87 ms` or `2.4 s`, `no end` for infinity, and `unknown` for NaN."""
    return "no end" if np.isinf(ms) else "unknown" if np.isnan(ms) else format_duration(ms)


def format_median_outage(row: Any) -> str:
    """Format a row's median outage in seconds."""
    return format_seconds(row.rto_p50_ms)


def format_count_of_total(hits: int, total: int) -> str:
    """Format a count as `2 of 5`, or as a dash if the total is 0."""
    return f"{hits} of {total}" if total else UNKNOWN


def tabulate_main_metrics(run: Run) -> pd.DataFrame:
    """Return one row per manager, preset, fault and mode, with the columns that all experiments share.

    These columns are workload, arm, requests_per_s and p99_ms. The outage columns are NaN if writes never resumed.
    """
    frame = summarize_by_manager_and_fault(run)
    labels = frame["arm"] + " " + frame["fault"] + " " + frame["mode"] + "/" + frame["level"]
    return add_main_result_columns(frame, labels).replace(np.inf, np.nan)


def find_validity_problems(run: Run) -> list[str]:
    """Return the problems that invalidate the run: rows that should not exist, or inconclusive row audits."""
    return list_trial_validity_problems(tabulate_managed_trials(run))


@dataclass(frozen=True)
class ManagerRecommendation:
    """The managers and presets recommended for a goal, such as the shortest outage, and the results that show why."""

    goal: str
    recommended: str
    evidence: str


def recommend_managers(arms: pd.DataFrame) -> list[ManagerRecommendation]:
    """Recommend managers for each goal, given the result of `summarize_by_manager_preset` as `arms`.

    The list is empty if there are fewer than two managers or presets to compare.
    """
    candidates = arms[~arms["manager"].isin(_NOT_RECOMMENDED)]
    if len(candidates) < 2:
        return []
    return [
        *_recommend_fastest(candidates),
        *_recommend_lossless(candidates),
        *_recommend_fewest_needless_failovers(candidates),
    ]


def _recommend_fastest(candidates: pd.DataFrame) -> list[ManagerRecommendation]:
    """Recommend the managers and presets with the shortest failover time, judging each by its own worst fault."""
    timed = list(iter_rows(candidates[candidates["timed"] > 0].sort_values("net_p50_ms", kind="stable")))
    if len(timed) < 2:
        return []
    best, worst = timed[0], timed[-1]
    tied = [row for row in timed if not best.net_high_ms < row.net_low_ms]
    evidence = (
        f"median failover time after its worst fault: {format_seconds_with_unit(best.net_p50_ms)} with {best.arm} "
        f"({best.fault}), {format_seconds_with_unit(worst.net_p50_ms)} with {worst.arm} ({worst.fault})"
    )
    if any(row.rto_p50_ms - row.net_p50_ms >= _NOTABLE_DELAY_MS for row in (best, worst)):
        evidence += "; the outage also includes the time that writers took to find the new primary"
    return [ManagerRecommendation(SHORTEST_OUTAGE_GOAL, _name_best_arms(tied, timed, candidates), evidence)]


def _recommend_lossless(candidates: pd.DataFrame) -> list[ManagerRecommendation]:
    """Recommend the arms that lost no acknowledged row under synchronous replication."""
    tested = list(iter_rows(candidates[(candidates["failovers_waiting"] > 0) | (candidates["losing_waiting"] > 0)]))
    lossless = [row for row in tested if not row.losing_waiting]
    goal = "No acknowledged row lost"
    if not tested:
        return []
    if not lossless:
        return [ManagerRecommendation(goal, "none of them", "each lost rows, although commits waited for a replica")]
    min_failovers = min(row.failovers_waiting for row in lossless)
    bound = format_percent(proportion_upper_bound(0, min_failovers), math.ceil)
    evidence = (
        f"where commits waited for a replica, in {format_quantity(min_failovers, 'failover')} "
        f"or more of each: at most {bound} lose any"
    )
    recommended = "any of them" if len(lossless) == len(candidates) else _join_arm_names(lossless)
    return [ManagerRecommendation(goal, recommended, evidence)]


def _recommend_fewest_needless_failovers(candidates: pd.DataFrame) -> list[ManagerRecommendation]:
    """Recommend the arms that least often failed over while the old primary could still serve."""
    tested = [row for row in iter_rows(candidates) if row.watched_over]
    if len(tested) < 2:
        return []
    ordered = sorted(tested, key=lambda row: row.false_failovers / row.watched_over)
    best, worst = ordered[0], ordered[-1]
    best_upper_bound = proportion_upper_bound(best.false_failovers, best.watched_over)
    tied = [
        row
        for row in ordered
        if best_upper_bound >= _compute_proportion_lower_bound(row.false_failovers, row.watched_over)
    ]
    evidence = (
        f"of trials in which the old primary could serve: {best.false_failovers} of {best.watched_over} with "
        f"{best.arm}, {worst.false_failovers} of {worst.watched_over} with {worst.arm}"
    )
    return [ManagerRecommendation("No needless failover", _name_best_arms(tied, ordered, candidates), evidence)]


def _compute_proportion_lower_bound(hits: int, total: int) -> float:
    """Return the lower confidence bound of a proportion, the counterpart of `proportion_upper_bound`."""
    return 1 - proportion_upper_bound(total - hits, total)


def _name_best_arms(tied: Sequence[Any], tested: Sequence[Any], candidates: pd.DataFrame) -> str:
    """Name the recommended arms, such as `A or B` or `any but C`. If all tested arms tie, return `inconclusive`.

    `tied` holds the arms that are not significantly worse than the best one. `candidates` holds all arms that could be
    recommended. The form `any but C` is used only if all of them were tested, because it would otherwise recommend
    untested arms too.
    """
    if len(tied) == len(tested):
        return INCONCLUSIVE
    worse = [row for row in tested if row not in tied]
    name_by_exclusion = len(worse) < len(tied) and len(tested) == len(candidates)
    return f"any but {_join_arm_names(worse, 'and')}" if name_by_exclusion else _join_arm_names(tied)


def _join_arm_names(rows: Sequence[Any], conjunction: str = "or") -> str:
    *first, last = [row.arm for row in rows]
    return f"{', '.join(first)} {conjunction} {last}" if first else str(last)

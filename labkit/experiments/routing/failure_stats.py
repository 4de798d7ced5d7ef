"""The effect of failures on each route over all trials, and the route recommendations, computed from a stored run."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import cast

import numpy as np
import pandas as pd

from labkit._internal.faults import ROUTE_FAULTS
from labkit._internal.names import RouteFault
from labkit._internal.number_formatting import format_number, format_percent, format_quantity, format_relative_change
from labkit.analysis.frames.per_run_cache import cache_frame_per_run
from labkit.analysis.frames.routing_trials import tabulate_routing_trials
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.experiments.routing.fault_impact import BIN_NS, HANG_THRESHOLD_NS
from labkit.experiments.routing.route_costs import cost_per_route
from labkit.results.checkers.arm_comparisons import ROUND_ROBIN
from labkit.results.schema import RouteBlock
from labkit.results.schema.answer import MIN_SUBSTANTIAL_CHANGE
from labkit.results.schema.routing import WRITES_SUFFIX
from labkit.results.store import Run


def is_write_trial(kind: str) -> bool:
    """Return whether results labelled `kind` measure writes during a failure (`failover-writes`) rather than reads."""
    return kind.endswith(WRITES_SUFFIX)


def describe_failure(kind: str) -> str:
    """Return the phrase that reports use for a kind of failure, such as `a replica hangs` for `paused`."""
    return ROUTE_FAULTS[cast(RouteFault, kind.removesuffix(WRITES_SUFFIX))].label


def format_failure_title(kind: str) -> str:
    """Return a title such as `built-in failover`, or `built-in failover, writes` for the results of writes."""
    return describe_failure(kind) + (", writes" if is_write_trial(kind) else "")


@cache_frame_per_run
def summarize_failure_trials(run: Run) -> pd.DataFrame:
    """Return how each route fared in each kind of failure, with one row for each pair, over all trials.

    Columns:
        trouble (the kind of failure), route: str. trials: int.
        errors, hanging: the mean number per trial of requests that failed, and that took longer than a second.
        bad_s: the mean number of seconds per trial in which requests failed or hung.
        longest_s: the highest latency of a request in any trial.
        misled: the mean share of requests that reached a wrong node, such as a lagging replica.
        even_s: the median time until the recovered replica got its share of reads again. It is inf if the replica never
            did in at least half of the trials.
        watched: the number of trials in which this rebalancing could be observed.
        never: the number of those trials in which the load was not rebalanced.
    """
    rows = []
    for (fault, route), group in tabulate_routing_trials(run).groupby(["trouble", "route"], sort=False):
        rebalance_s = group["even_s"].dropna()
        rows.append(
            {"trouble": fault, "route": route, "trials": len(group)}
            | {name: float(group[name].mean()) for name in ("errors", "hanging", "bad_s", "misled")}
            | {"longest_s": float(group["longest_s"].max())}
            | {"even_s": float(np.median(rebalance_s)) if len(rebalance_s) else np.nan}
            | {"never": int(np.isinf(rebalance_s).sum()), "watched": len(rebalance_s)}
        )
    columns = ["trouble", "route", "trials", "errors", "hanging", "bad_s", "misled", "longest_s"]
    return pd.DataFrame(rows, columns=[*columns, "even_s", "never", "watched"])


@cache_frame_per_run
def compute_disruption_timeline(run: Run) -> pd.DataFrame:
    """Return the share of disrupted requests over time, with one row per kind of failure, route and 0.1 s bin.

    Requests are binned by the time at which they were due, and all trials are pooled. Columns:
        trouble (the kind of failure), route: str. requests: int.
        second: the start of the bin, relative to the start of the failure.
        bad: the share of the requests that failed or took longer than a second.
    """
    columns, parts = ["start_ns", "latency_ns", "outcome"], []
    for block in run._blocks_of(RouteBlock):
        if block.trouble_ns is None:
            continue
        for rows in run.iter_table_batches("ops", columns, block.block):
            bins = (rows["start_ns"] - block.trouble_ns) // BIN_NS
            bad = (rows["outcome"] != "ok") | (rows["latency_ns"] > HANG_THRESHOLD_NS)
            counts = bad.groupby(bins).agg(["size", "sum"]).rename_axis("bin").reset_index()
            parts.append(counts.assign(trouble=block.fault_label, route=block.arm))
    if not parts:
        return pd.DataFrame(columns=["trouble", "route", "second", "requests", "bad"])
    totals = pd.concat(parts).groupby(["trouble", "route", "bin"], sort=False)[["size", "sum"]].sum().reset_index()
    return pd.DataFrame(
        {"trouble": totals["trouble"], "route": totals["route"], "second": totals["bin"] * BIN_NS / 1e9}
        | {"requests": totals["size"], "bad": totals["sum"] / totals["size"]}
    )


def sum_disrupted_seconds_per_route(run: Run) -> dict[str, float]:
    """Return each route's total seconds of failed or hanging reads, if each kind of failure happens once.

    For each kind of failure, the mean of its trials is used.
    """
    summary = summarize_failure_trials(run)
    reads = summary[~summary["trouble"].map(is_write_trial).astype(bool)]
    return {str(route): float(seconds) for route, seconds in reads.groupby("route", sort=False)["bad_s"].sum().items()}


@cache_frame_per_run
def tabulate_cpu_and_disruption_per_route(run: Run) -> pd.DataFrame:
    """Return one row per route with its CPU cost in normal operation and its disruption during failures.

    Columns:
        route: str.
        cpu_us: the total CPU per request of the first workload, while no replica is slowed or lagging.
        bad_s: the result of `sum_disrupted_seconds_per_route`; NaN if no failure was injected.
    """
    costs = cost_per_route(run)
    alike = costs[(costs["condition"] == "alike") & (costs["workload"] == costs["workload"].iloc[0])]
    bad_s = alike["route"].map(sum_disrupted_seconds_per_route(run)).astype(float)
    return pd.DataFrame({"route": alike["route"], "cpu_us": alike["cpu_us"], "bad_s": bad_s}).reset_index(drop=True)


@dataclass(frozen=True)
class RouteRecommendation:
    """The routes recommended for a goal, such as no stale reads, and the results that show why."""

    goal: str
    routes: str
    evidence: str


def recommend_routes(run: Run) -> list[RouteRecommendation]:
    """Recommend a route for each goal from this run's results. Tied routes are named together."""
    summary, route_costs = summarize_failure_trials(run), cost_per_route(run)
    candidates = [
        _recommend_fastest(route_costs, "alike", "Highest throughput in normal operation"),
        _recommend_fastest(route_costs, "slowed", "Highest throughput while one replica is slow"),
        _recommend_lowest(summary, "killed", "bad_s", "Reads continue when a replica dies", _format_disruption),
        _recommend_lowest(summary, "paused", "bad_s", "Reads continue when a replica hangs", _format_disruption),
        _recommend_lowest(summary, "behind", "misled", "No stale reads", _format_stale_share),
        _recommend_lowest(summary, "killed", "even_s", "An even load once a replica is back", _format_rebalance_time),
    ]
    return [choice for choice in candidates if choice is not None]


def _recommend_fastest(route_costs: pd.DataFrame, condition: str, goal: str) -> RouteRecommendation | None:
    """Recommend the route with the most requests/s on the first workload, if it clearly beats round-robin."""
    rows = route_costs[route_costs["condition"] == condition]
    rows = rows[rows["workload"] == rows["workload"].iloc[0]] if len(rows) else rows
    if not rows["relative_low"].notna().any():
        return None
    better = rows[(rows["relative_low"] > 0) & (rows["relative"] >= MIN_SUBSTANTIAL_CHANGE)]
    if better.empty:
        return RouteRecommendation(goal, ROUND_ROBIN, "no other route has a significant gain of at least 10 %")
    best = next(iter_rows(better.sort_values("relative", ascending=False)))
    gain = format_relative_change(best.relative)
    return RouteRecommendation(goal, best.route, f"{gain} requests/s against {ROUND_ROBIN}")


def _recommend_lowest(
    summary: pd.DataFrame, fault: RouteFault, column: str, goal: str, format_value: Callable[[float], str]
) -> RouteRecommendation | None:
    rows = summary[(summary["trouble"] == fault) & summary[column].notna()]
    if rows.empty or np.isinf(lowest := float(rows[column].min())):
        return None
    best = rows[rows[column] == lowest]
    trial_count = format_quantity(int(best["trials"].min()), "trial")
    evidence = f"{format_value(lowest)}, {trial_count}; the worst: {format_value(float(rows[column].max()))}"
    return RouteRecommendation(goal, ", ".join(best["route"]), evidence)


def _format_disruption(seconds: float) -> str:
    return f"{format_number(seconds, 2)} s with requests that failed or hung"


def _format_stale_share(share: float) -> str:
    return f"{format_percent(share)} stale reads"


def _format_rebalance_time(seconds: float) -> str:
    return "not by the end of the trial" if np.isinf(seconds) else f"after {format_number(seconds, 2)} s"

"""The report tables of a routing run: each route's cost, its behaviour during failures, and which route to choose."""

import math
from typing import Any

import pandas as pd

from labkit._internal.number_formatting import UNKNOWN, format_count, format_number, format_percent, format_quantity
from labkit.analysis import frames
from labkit.analysis.formatting import TextTable
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.statistics import compare
from labkit.experiments.routing.failure_stats import format_failure_title, recommend_routes, summarize_failure_trials
from labkit.experiments.routing.route_costs import cost_per_route
from labkit.experiments.service.request_breakdown import format_change_with_ci
from labkit.results.checkers.arm_comparisons import ROUND_ROBIN
from labkit.results.store import Run

tabulate_main_metrics = frames.headline
tabulate_differences = compare.arms
find_validity_problems = frames.validity


def tabulate_results(run: Run) -> pd.DataFrame:
    """Return the results in normal operation, formatted for display, with a row per workload and route."""
    costs = cost_per_route(run)
    baselines = {row.workload: row.requests_per_s for row in iter_rows(costs) if row.route == ROUND_ROBIN}
    rows = {
        (row.workload, row.route): {
            "requests/s": format_number(row.requests_per_s),
            f"against {ROUND_ROBIN}": "" if row.route == ROUND_ROBIN else _format_change(run, row, baselines),
            "rounds": str(row.rounds),
            "p50, ms": format_number(row.p50_ms),
            "p99, ms": format_number(row.p99_ms),
            "p99.9, ms": format_number(row.p999_ms),
            "CPU of client, µs": format_number(row.client_us),
            "of balancer": format_number(row.balancer_us) if row.balancer_us else "",
            "of servers": format_number(row.servers_us),
            "by the last replica": format_percent(row.unfit),
            "fairness": format_number(row.fairness),
            "connections": format_count(row.held),
        }
        for row in iter_rows(costs)
    }
    return pd.DataFrame.from_dict(rows, orient="index")


def _format_change(run: Run, row: Any, baselines: dict[str, float]) -> str:
    """Format a route's change in requests/s, preceded by the two compared rates if the table shows other ones.

    That happens if the route's measurement stopped early, because round-robin is measured until the last route stops.
    """
    text = format_change_with_ci(row)
    if change := compare.compare_arm_pair(run, row.workload, row.route, ROUND_ROBIN).get("requests_per_s"):
        compared = [format_number(change.baseline), format_number(change.other)]
        if compared != [format_number(baselines[row.workload]), format_number(row.requests_per_s)]:
            return f"{' → '.join(compared)}: {text}"
    return text


def tabulate_failure_trials(run: Run) -> pd.DataFrame:
    """Tabulate the errors, hanging requests and recovery time of each route in each kind of failure."""
    rows = {
        (format_failure_title(row.trouble), row.route): {
            "trials": f"{row.trials}",
            "errors": format_count(row.errors),
            "hanging requests": format_count(row.hanging),
            "seconds with either": format_number(row.bad_s),
            "longest, s": format_number(row.longest_s),
            "at a wrong node": format_percent(row.misled),
            "even again after, s": _format_rebalance_time(row),
        }
        for row in iter_rows(summarize_failure_trials(run))
    }
    if not rows:
        return TextTable({"": ["none was tried"]}, index=["failures"])
    return pd.DataFrame.from_dict(rows, orient="index")


def _format_rebalance_time(row: Any) -> str:
    if math.isinf(row.even_s):
        return f"not by the end ({row.never} of {format_quantity(row.watched, 'trial')})"
    return format_number(row.even_s)


def tabulate_recommended_routes(run: Run) -> pd.DataFrame:
    """Return the recommended route for each goal, with the reason."""
    rows = {choice.goal: {"take": choice.routes, "because": choice.evidence} for choice in recommend_routes(run)}
    return TextTable(pd.DataFrame.from_dict(rows or {"nothing to choose": {"take": UNKNOWN}}, orient="index"))

"""The report tables of a routing run: each route's cost, its behaviour during failures, and which route to choose."""

from __future__ import annotations

import math
from typing import Any

import pandas as pd

from labkit._internal import deprecation
from labkit._internal.units import count
from labkit.analysis import frames
from labkit.analysis.answers import formatting
from labkit.analysis.formatting import UNKNOWN, TextTable, number
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.statistics import compare
from labkit.experiments.routing.failure_stats import failure_summary, format_failure_title, recommend_routes
from labkit.experiments.routing.route_costs import cost_per_route
from labkit.experiments.service.attribution import format_change
from labkit.results.checkers.comparisons import ROUND_ROBIN
from labkit.results.store import Run

headline = frames.headline
differences = compare.arms
validity = frames.validity


def table(run: Run) -> pd.DataFrame:
    """Return the results in normal operation, formatted for display, with a row per workload and route."""
    rows = {
        (row.workload, row.route): {
            "requests/s": number(row.requests_per_s),
            f"against {ROUND_ROBIN}": "" if row.route == ROUND_ROBIN else format_change(row),
            "rounds": str(row.rounds),
            "p50, ms": number(row.p50_ms),
            "p99, ms": number(row.p99_ms),
            "p99.9, ms": number(row.p999_ms),
            "CPU of client, µs": number(row.client_us),
            "of balancer": number(row.balancer_us) if row.balancer_us else "",
            "of servers": number(row.servers_us),
            "by the last replica": formatting.percent(row.unfit),
            "fairness": number(row.fairness),
            "connections": number(row.held),
        }
        for row in iter_rows(cost_per_route(run))
    }
    return pd.DataFrame.from_dict(rows, orient="index")


def failure_trials_table(run: Run) -> pd.DataFrame:
    """Return the means per failure trial, formatted for display, with a row per kind of failure and route."""
    rows = {
        (format_failure_title(row.trouble), row.route): {
            "trials": f"{row.trials}",
            "errors": number(row.errors),
            "hanging requests": number(row.hanging),
            "seconds with either": number(row.bad_s),
            "longest, s": number(row.longest_s),
            "at a wrong node": formatting.percent(row.misled),
            "even again after, s": _format_rebalance_time(row),
        }
        for row in iter_rows(failure_summary(run))
    }
    if not rows:
        return TextTable({"": ["none was tried"]}, index=["failures"])
    return pd.DataFrame.from_dict(rows, orient="index")


def _format_rebalance_time(row: Any) -> str:
    if math.isinf(row.even_s):
        return f"not by the end ({row.never} of {count(row.watched, 'trial')})"
    return number(row.even_s)


def recommended_routes(run: Run) -> pd.DataFrame:
    """Return the recommended route for each goal, with the reason."""
    rows = {choice.want: {"take": choice.take, "because": choice.because} for choice in recommend_routes(run)}
    return TextTable(pd.DataFrame.from_dict(rows or {"nothing to choose": {"take": UNKNOWN}}, orient="index"))


deprecation.names(__name__)

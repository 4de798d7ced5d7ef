"""The breakdown of a service request's latency into parts, and of its CPU time by process."""

from typing import Any

import numpy as np
import pandas as pd

from labkit._internal.names import service_bypass_arm_name
from labkit._internal.number_formatting import (
    finite_or_none,
    format_number,
    format_percent,
    format_percent_interval,
    format_relative_change,
    format_value_interval,
)
from labkit.analysis.formatting import arm_label, build_placeholder_table
from labkit.analysis.frames import http_service
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.statistics import compare, intervals
from labkit.results.store import Run

PARTS_SUM_TOLERANCE = 0.02
"""The allowed relative difference between the sum of the latency parts and the mean latency.

The two can differ because the parts are timed for only a sample of the requests.
"""
PART_LABELS: dict[http_service.LatencyPart, str] = {
    "way_in": "until the service begins",
    "handler": "HTTP framework",
    "pool": "waiting for a connection",
    "query": "query",
    "way_out": "way back",
}
"""The label of each part of a request's latency, in chronological order.

`way_in` (client to service) and `way_out` (service to client) are spent in the network and in the event loops. `way_in`
includes any wait for an HTTP connection, which is zero here because every virtual user has its own connection.
"""
_PROCESSES = {"servers_us": "servers", "service_us": "service", "generator_us": "load generator"}


def compute_latency_breakdown(run: Run) -> pd.DataFrame:
    """Return where the time of a request goes, with one row per workload, arm and part (see `PART_LABELS`).

    Columns:
        workload, arm, part: str.
        ms: the mean duration of the part over all rounds.
        share, low, high: the part's share of the total, as the mean of the rounds with a 95 % confidence interval.
        latency_ms: the mean latency of all requests, not only of the sample whose parts were timed.
        added_up: the sum of the parts divided by latency_ms. It is close to 1 if the sample is representative.

    The frame is empty if the service reported no timings.
    """
    rows = []
    timings = http_service.latency_breakdown_by_block(run)
    for (workload, arm), rounds in timings[timings["arm"].isin(compare.ARMS)].groupby(["workload", "arm"], sort=False):
        parts = rounds[[f"{name}_ms" for name in PART_LABELS]].set_axis(list(PART_LABELS), axis="columns")
        parts["way_in"] += rounds["wait_ms"]
        latency_ms = float(np.average(rounds["latency_ms"], weights=rounds["requests"]))
        means = np.average(parts, axis=0, weights=rounds["requests"])
        round_shares = parts.div(parts.sum(axis="columns"), axis="index")
        for name, mean_ms in zip(PART_LABELS, means.tolist(), strict=True):
            share, low, high = (float(limit) for limit in intervals.mean_with_interval(round_shares[name]))
            rows.append((workload, arm, name, mean_ms, share, low, high, latency_ms, float(means.sum()) / latency_ms))
    columns = ["workload", "arm", "part", "ms", "share", "low", "high", "latency_ms", "added_up"]
    return pd.DataFrame(rows, columns=columns)


def tabulate_latency_breakdown(run: Run) -> pd.DataFrame:
    """Return each part's share of the client's latency with its 95 % CI, with a row per workload and part."""
    breakdown = compute_latency_breakdown(run)
    if breakdown.empty:
        return build_placeholder_table("latency", "the service reported no timings")
    rows: dict[tuple[str, str], dict[str, str]] = {}
    for (workload, arm), parts in breakdown.groupby(["workload", "arm"], sort=False):
        cells = {PART_LABELS[row.part]: _format_share(row) for row in iter_rows(parts)}
        cells |= {"together": format_percent(round(parts["added_up"].iloc[0], 2))}
        cells |= {"mean latency, ms": format_number(parts["latency_ms"].iloc[0])}
        for name, cell in cells.items():
            rows.setdefault((str(workload), name), {})[arm_label(str(arm))] = cell
    return pd.DataFrame.from_dict(rows, orient="index")


def _format_share(row: Any) -> str:
    share = f"{format_number(100 * row.share)} %"
    if np.isnan(row.low):
        return share
    return f"{share} ({format_value_interval(100 * max(row.low, 0), 100 * row.high)} %)"


def format_change_with_ci(row: Any) -> str:
    """Format the relative change between two arms with its confidence interval, such as `+2 % (−6 … +11 %)`."""
    change = format_relative_change(finite_or_none(row.relative))
    if np.isnan(row.relative_low):
        return change
    return f"{change} ({format_percent_interval(row.relative_low, row.relative_high)})"


def compute_cpu_breakdown(run: Run) -> pd.DataFrame:
    """Return the CPU microseconds per request that each process uses, averaged over rounds and arms.

    Columns:
        workload: str.
        through: True for requests through the HTTP service, False for direct database connections.
        process: `servers`, `service` or `load generator`.
        us, low, high: the mean with its 95 % confidence interval.
    """
    usage, rows = http_service.cpu_per_request(run), []
    via_service = dict.fromkeys(compare.ARMS, True) | {service_bypass_arm_name(arm): False for arm in compare.ARMS}
    usage = usage[usage["arm"].isin(list(via_service))].assign(through=usage["arm"].map(via_service))
    for (workload, through), blocks in usage.groupby(["workload", "through"], sort=False):
        for column, process in _PROCESSES.items():
            if len(values := blocks[column].dropna()):
                us, low, high = (float(limit) for limit in intervals.mean_with_interval(values))
                rows.append((workload, through, process, us, low, high))
    return pd.DataFrame(rows, columns=["workload", "through", "process", "us", "low", "high"])


def tabulate_cpu_per_request(run: Run) -> pd.DataFrame:
    """Return the CPU per request formatted for display, with a row per workload and path (service or direct)."""
    rows: dict[tuple[str, str], dict[str, str]] = {}
    for row in iter_rows(compute_cpu_breakdown(run)):
        path = "through the service" if row.through else "direct"
        limits = "" if np.isnan(row.low) else f" ({format_value_interval(row.low, row.high)})"
        rows.setdefault((row.workload, path), {})[f"{row.process}, µs"] = f"{format_number(row.us)}{limits}"
    if not rows:
        return build_placeholder_table("CPU per request", "not known")
    if len(idle := http_service.cpu_per_request(run)["idle_service_cores"].dropna()):
        rows["idle services", "together"] = {"share of a core": format_percent(float(idle.mean()))}
    return pd.DataFrame.from_dict(rows, orient="index").fillna("–")

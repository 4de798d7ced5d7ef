"""Where the time of a request through the service goes, and what it costs each process."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd

from labkit._internal.names import direct
from labkit.analysis.answers import digits
from labkit.analysis.frames import service
from labkit.analysis.frames.rows import each
from labkit.analysis.statistics import compare, intervals
from labkit.analysis.words import arm_words, instead, number, percent, span
from labkit.results.store import Run

ADDS_UP = 0.02
"""The sum of the parts may differ from the latency by this share, as only some requests are timed."""
PARTS: dict[service.Part, str] = {
    "way_in": "until the service begins",
    "handler": "HTTP framework",
    "pool": "waiting for a connection",
    "query": "query",
    "way_out": "way back",
}
"""The first and the last are network and event loops. Waiting for an HTTP connection, which every user has, would be in
the first."""
_PROCESSES = {"servers_us": "servers", "service_us": "service", "generator_us": "load generator"}


def shares(run: Run) -> pd.DataFrame:
    """One row per workload, arm through the service, and part of its latency, in the order in which the parts pass.

    workload, arm, part: str. ms: float, over all rounds. share, low, high: float, of the parts together: the mean of
    the rounds with its 95 % interval. latency_ms: float, the mean of all requests. added_up: float, the parts together
    as a share of it. Empty if the service did not say where the time went.
    """
    rows = []
    known = service.latency_parts(run)
    for (workload, arm), rounds in known[known["arm"].isin(compare.ARMS)].groupby(["workload", "arm"], sort=False):
        parts = rounds[[f"{name}_ms" for name in PARTS]].set_axis(list(PARTS), axis="columns")
        parts["way_in"] += rounds["wait_ms"]
        latency_ms = float(np.average(rounds["latency_ms"], weights=rounds["requests"]))
        means = np.average(parts, axis=0, weights=rounds["requests"])
        of_rounds = parts.div(parts.sum(axis="columns"), axis="index")
        for name, mean_ms in zip(PARTS, means.tolist(), strict=True):
            share, low, high = (float(limit) for limit in intervals.mean(of_rounds[name]))
            rows.append(
                {"workload": workload, "arm": arm, "part": name, "ms": mean_ms}
                | {"share": share, "low": low, "high": high}
                | {"latency_ms": latency_ms, "added_up": float(means.sum()) / latency_ms}
            )
    columns = ["workload", "arm", "part", "ms", "share", "low", "high", "latency_ms", "added_up"]
    return pd.DataFrame(rows, columns=columns)


def table(run: Run) -> pd.DataFrame:
    """The parts as shares of the latency that a user sees, with 95 % intervals; rows: workload and part."""
    found = shares(run)
    if found.empty:
        return instead("latency", "the service did not say where the time went")
    rows: dict[tuple[str, str], dict[str, str]] = {}
    for (workload, arm), parts in found.groupby(["workload", "arm"], sort=False):
        cells = {PARTS[row.part]: _share(row) for row in each(parts)}
        cells |= {"together": percent(parts["added_up"].iloc[0], signed=False)}
        cells |= {"mean latency, ms": number(parts["latency_ms"].iloc[0])}
        for name, cell in cells.items():
            rows.setdefault((str(workload), name), {})[arm_words(str(arm))] = cell
    return pd.DataFrame.from_dict(rows, orient="index")


def _share(row: Any) -> str:
    share = f"{digits.figure(100 * row.share)} %"
    return share if np.isnan(row.low) else f"{share} ({digits.value_range(100 * max(row.low, 0), 100 * row.high)} %)"


def change_of(row: Any) -> str:
    """A row of `compare.arms` in a table: `+2 % (−6 … +11 %)`."""
    change = digits.change(digits.known(row.relative))
    if np.isnan(row.relative_low):
        return change
    return f"{change} ({digits.change_range(row.relative_low, row.relative_high)} %)"


def cpu(run: Run) -> pd.DataFrame:
    """One row per workload, way and process: microseconds of CPU per request, the mean of all rounds of both arms.

    workload, process: str. through: bool, through the service or direct. us, low, high: float, with the 95 % interval.
    """
    known, rows = service.cpu_per_request(run), []
    ways = {arm: through for arm in compare.ARMS for arm, through in ((arm, True), (direct(arm), False))}
    known = known[known["arm"].isin(list(ways))].assign(through=known["arm"].map(ways))
    for (workload, through), blocks in known.groupby(["workload", "through"], sort=False):
        for column, process in _PROCESSES.items():
            if len(values := blocks[column].dropna()):
                us, low, high = (float(limit) for limit in intervals.mean(values))
                rows.append(
                    {"workload": workload, "through": through, "process": process}
                    | {"us": us, "low": low, "high": high}
                )
    return pd.DataFrame(rows, columns=["workload", "through", "process", "us", "low", "high"])


def cpu_table(run: Run) -> pd.DataFrame:
    """`cpu` to read; rows: workload and way."""
    rows: dict[tuple[str, str], dict[str, str]] = {}
    for row in each(cpu(run)):
        way = "through the service" if row.through else "direct"
        limits = "" if np.isnan(row.low) else f" ({span(row.low, row.high)})"
        rows.setdefault((row.workload, way), {})[f"{row.process}, µs"] = f"{number(row.us)}{limits}"
    if not rows:
        return instead("CPU per request", "not known")
    if len(idle := service.cpu_per_request(run)["idle_service_cores"].dropna()):
        rows["idle services", "together"] = {"share of a core": digits.percent(float(idle.mean()))}
    return pd.DataFrame.from_dict(rows, orient="index").fillna("–")

"""What failures meant for the requests on each route, over all trials, and which route to choose. Pure."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

import numpy as np
import pandas as pd

from labkit._internal.names import Trouble
from labkit._internal.units import count
from labkit.analysis.answers import digits
from labkit.analysis.frames.per_run_cache import once_a_run
from labkit.analysis.frames.routing import trials
from labkit.analysis.frames.rows import each
from labkit.experiments.routing.costs import costs
from labkit.results.checkers.comparisons import IN_TURN
from labkit.results.checkers.trouble import BIN_NS, HANGS_NS
from labkit.results.schema import RouteBlock
from labkit.results.schema.routing import WRITES
from labkit.results.store import Run

_WORDS: Mapping[str, str] = {
    "killed": "a replica is killed, and back",
    "paused": "a replica hangs",
    "behind": "a replica is behind",
    "failover": "failover by labkit's own steps",
    "patroni-failover": "failover by Patroni",
}


def of_writes(kind: str) -> bool:
    """Whether what happened is looked at for writes."""
    return kind.endswith(WRITES)


def words(kind: str) -> str:
    """What happened."""
    return _WORDS[kind.removesuffix(WRITES)]


def title(kind: str) -> str:
    """The same with whose requests are looked at, where these are writes."""
    return words(kind) + ", writes" * of_writes(kind)


@once_a_run
def troubles(run: Run) -> pd.DataFrame:
    """One row per kind of trouble and route, over all trials.

    trouble, route: str. trials: int. errors, hanging, bad_s: float, means per trial. longest_s: float, of all.
    misled: float, the mean share. even_s: float, the median, inf where the load mostly did not become even again;
    never: int, trials in which it did not, of the `watched` ones that could tell.
    """
    rows = []
    for (trouble, route), found in trials(run).groupby(["trouble", "route"], sort=False):
        even = found["even_s"].dropna()
        rows.append(
            {"trouble": trouble, "route": route, "trials": len(found)}
            | {name: float(found[name].mean()) for name in ("errors", "hanging", "bad_s", "misled")}
            | {"longest_s": float(found["longest_s"].max())}
            | {"even_s": float(np.median(even)) if len(even) else np.nan, "never": int(np.isinf(even).sum())}
            | {"watched": len(even)}
        )
    columns = ["trouble", "route", "trials", "errors", "hanging", "bad_s", "misled", "longest_s"]
    return pd.DataFrame(rows, columns=[*columns, "even_s", "never", "watched"])


@once_a_run
def timeline(run: Run) -> pd.DataFrame:
    """One row per kind of trouble, route and tenth of a second in which requests were asked for, over all trials.

    trouble, route: str. second: float, when it begins, since the trouble did. requests: int. bad: float, the share of
    them that failed or took longer than a second.
    """
    columns, parts = ["start_ns", "latency_ns", "outcome"], []
    for block in run.blocks_of(RouteBlock):
        if block.trouble_ns is None:
            continue
        for rows in run.batches("ops", columns, block.block):
            bins = (rows["start_ns"] - block.trouble_ns) // BIN_NS
            bad = (rows["outcome"] != "ok") | (rows["latency_ns"] > HANGS_NS)
            found = bad.groupby(bins).agg(["size", "sum"]).rename_axis("bin").reset_index()
            parts.append(found.assign(trouble=block.kind, route=block.arm))
    if not parts:
        return pd.DataFrame(columns=["trouble", "route", "second", "requests", "bad"])
    every = pd.concat(parts).groupby(["trouble", "route", "bin"], sort=False)[["size", "sum"]].sum().reset_index()
    return pd.DataFrame(
        {"trouble": every["trouble"], "route": every["route"], "second": every["bin"] * BIN_NS / 1e9}
        | {"requests": every["size"], "bad": every["sum"] / every["size"]}
    )


def bad_seconds(run: Run) -> dict[str, float]:
    """Route -> seconds in which reads failed or hung: the mean of each kind of failure, summed."""
    found = troubles(run)
    reads = found[~found["trouble"].map(of_writes).astype(bool)]
    return {str(route): float(seconds) for route, seconds in reads.groupby("route", sort=False)["bad_s"].sum().items()}


@once_a_run
def routes(run: Run) -> pd.DataFrame:
    """One row per route: what it costs in normal operation, and what it does in failures.

    route: str. cpu_us: float, CPU of a request of the first load with replicas that are alike, of all parties. bad_s:
    float, seconds with reads that failed or hung, as in `bad_seconds`; NaN without trials.
    """
    normal = costs(run)
    alike = normal[(normal["condition"] == "alike") & (normal["workload"] == normal["workload"].iloc[0])]
    return pd.DataFrame(
        {
            "route": alike["route"],
            "cpu_us": alike["cpu_us"],
            "bad_s": alike["route"].map(bad_seconds(run)).astype(float),
        }
    ).reset_index(drop=True)


@dataclass(frozen=True)
class RouteChoice:
    """What somebody wants, which routes give it, and why."""

    want: str
    take: str
    because: str


def choices(run: Run) -> list[RouteChoice]:
    """Which route to choose, by the figures of this run; routes with the same figure are named together."""
    found, normal = troubles(run), costs(run)
    made = [
        _fastest(normal, "alike", "Most answers in normal operation"),
        _fastest(normal, "slowed", "Most answers while one replica is slow"),
    ]
    made += [
        _least(found, "killed", "bad_s", "Reads go on when a replica dies", _bad),
        _least(found, "paused", "bad_s", "Reads go on when a replica hangs", _bad),
        _least(found, "behind", "misled", "No answers from old data", _misled),
        _least(found, "killed", "even_s", "An even load once a replica is back", _even),
    ]
    return [choice for choice in made if choice is not None]


def _fastest(normal: pd.DataFrame, condition: str, want: str) -> RouteChoice | None:
    """By requests/s of the first load; a route must be shown to answer more than round-robin."""
    rows = normal[normal["condition"] == condition]
    rows = rows[rows["workload"] == rows["workload"].iloc[0]] if len(rows) else rows
    if not rows["relative_low"].notna().any():
        return None
    better = rows[rows["relative_low"] > 0]
    if better.empty:
        return RouteChoice(want, IN_TURN, "no other is shown to answer more requests")
    best = next(each(better.sort_values("relative", ascending=False)))
    return RouteChoice(want, best.route, f"{digits.change(best.relative)} requests/s against {IN_TURN}")


def _least(
    found: pd.DataFrame, trouble: Trouble, figure: str, want: str, words: Callable[[float], str]
) -> RouteChoice | None:
    rows = found[(found["trouble"] == trouble) & found[figure].notna()]
    if rows.empty or np.isinf(least := float(rows[figure].min())):
        return None
    best = rows[rows[figure] == least]
    tried = count(int(best["trials"].min()), "trial")
    return RouteChoice(
        want, ", ".join(best["route"]), f"{words(least)}, {tried}; the worst: {words(float(rows[figure].max()))}"
    )


def _bad(seconds: float) -> str:
    return f"{digits.figure(seconds, 2)} s with requests that failed or hung"


def _misled(share: float) -> str:
    return f"{digits.percent(share)} old answers"


def _even(seconds: float) -> str:
    return "not by the end" if np.isinf(seconds) else f"after {digits.figure(seconds, 2)} s"

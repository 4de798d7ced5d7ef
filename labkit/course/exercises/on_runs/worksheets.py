"""The figures from which the exercises on read load are worked out."""

from __future__ import annotations

import pandas as pd

from labkit._internal.names import PRIMARY_ONLY, REPLICAS
from labkit.analysis import frames
from labkit.analysis.answers import digits
from labkit.analysis.answers.changes import of_arms
from labkit.analysis.frames.rows import each, matching
from labkit.analysis.frames.single_blocks import blocks
from labkit.course.exercises.on_runs.judging import Worksheet
from labkit.experiments.concurrency_sweep import findings as sweep
from labkit.experiments.cpu_budget import findings as cpu_budget
from labkit.experiments.measuring_honestly import findings as honesty
from labkit.results.checkers.comparisons import OPEN
from labkit.results.store import Run

MORE = ("more", "fewer", "unknown")
BUDGETS = ("shared", "limited", "both", "neither")
SLOW_PARTS = ("query", "connection")


def _change(share: float) -> str:
    return f"{100 * share:+.1f} %".replace("-", "−")


def _interval(low: float, high: float) -> str:
    return "none" if pd.isna(low) else f"{_change(low)} … {_change(high)}"


def changes(run: Run) -> Worksheet:
    """With the figures of the lesson's picture: plain means would not agree with the change."""
    rows = [
        [
            row.label,
            digits.figure(row.before),
            digits.figure(row.value),
            "none" if row.change is None else _change(row.change),
            "none" if row.low is None or row.high is None else _interval(row.low, row.high),
        ]
        for row in of_arms(run, REPLICAS, PRIMARY_ONLY, "requests_per_s")[:1]
    ]
    heads = ["query", "primary alone", "replicas", "change", "range of the change (95 %)"]
    return Worksheet("Requests per second.", heads, rows, {"ANSWER": MORE})


def crowd(run: Run) -> Worksheet:
    found = matching(frames.headline(run), arm=PRIMARY_ONLY).iloc[:1]
    busy = matching(frames.utilisation(run), arm=PRIMARY_ONLY)["pool_busy"].iloc[:1]
    asked = [f"{run.parameter(name, int):,}" for name in ("vus", "connections")]
    rows = [[load, *asked, f"{100 * share:.0f} %"] for load, share in zip(found["workload"], busy, strict=False)]
    return Worksheet("The primary alone.", ["load", "users", "connections", "of them in use"], rows)


def budgets(run: Run) -> Worksheet:
    rows = [
        [
            "shared" if pd.isna(row.node_cpus) else "limited",
            f"{row.nodes}",
            f"{row.ratio:.2f}",
            "" if pd.isna(row.low) else f"{row.low:.2f} … {row.high:.2f}",
        ]
        for row in each(cpu_budget.speedup(run))
    ]
    caption = "Requests per second, as a ratio to the primary alone under the same budget."
    return Worksheet(caption, ["budget", "nodes", "ratio", "95 % interval"], rows, {"BUDGET": BUDGETS})


def limited_rates(run: Run) -> Worksheet:
    found = cpu_budget.speedup(run).dropna(subset=["node_cpus"])
    rows = [[row.arm, f"{row.nodes}", f"{row.requests_per_s:,.0f}"] for row in each(found)]
    return Worksheet("Each node has a CPU budget of its own.", ["who answers", "nodes", "requests/s"], rows)


def percentiles(run: Run) -> Worksheet:
    spans = honesty.averaged(run, OPEN)
    rows = [[OPEN, f"the mean of the p99s of each {row.span_s:g} s", f"{row.averaged_ms:,.2f}"] for row in each(spans)]
    for row in each(matching(frames.headline(run), arm=OPEN).iloc[:1]):
        rows.append([OPEN, "all requests, from when they were due", f"{spans['pooled_ms'].iloc[0]:,.2f}"])
        rows.append([OPEN, "all requests, from when they were sent", f"{row.service_p99_ms:,.2f}"])
    return Worksheet("Each of these has been called the p99 of this load.", ["load", "worked out from", "ms"], rows)


def equals(run: Run) -> Worksheet:
    rows = [
        [f"{number}", _change(row.relative), _interval(row.relative_low, row.relative_high)]
        for number, row in enumerate(each(honesty.self_comparisons(run)), 1)
    ]
    return Worksheet("The same server on both sides.", ["comparison", "change", "95 % interval"], rows)


def trials(run: Run) -> Worksheet:
    held = blocks(run).groupby("offered_per_s")["holds"]
    rows = [[f"{rate:,.0f}", f"{len(group)}", f"{group.sum()}"] for rate, group in held]
    caption = f"The promise: a p99 latency of at most {run.parameter('p99_limit_ms', float):g} ms."
    return Worksheet(caption, ["requests/s", "trials", "of them held"], rows)


def trial_times(run: Run) -> Worksheet:
    rows = [
        [f"{row.offered_per_s:,.0f}", "yes" if row.holds else "no", f"{row.p99_ms:,.1f}", f"{row.service_p99_ms:,.1f}"]
        for row in each(blocks(run).sort_values("offered_per_s"))
    ]
    heads = ["requests/s", "held", "p99 latency, ms", "p99 of the query, ms"]
    return Worksheet("A line for each trial.", heads, rows, {"PART": SLOW_PARTS})


def users_and_rates(run: Run) -> Worksheet:
    every = sweep.levels(run)
    arm = every["arm"].iloc[0]
    rows = [[f"{row.vus:,.0f}", f"{row.requests_per_s:,.0f}"] for row in each(matching(every, arm=arm))]
    return Worksheet(f"The first arm, {arm}.", ["users", "requests/s"], rows)

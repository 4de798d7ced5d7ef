"""Recorded measurements of five ways to read after a write on PostgreSQL 19, for lesson 07 and docs/results.md.

Most machines do not have PostgreSQL 19 yet, so the lesson shows these recorded rounds. They were measured with
configs/experiments/wait_for_lsn.yaml.
"""

from __future__ import annotations

import pandas as pd

from labkit._internal import paths
from labkit.analysis.answers import digits
from labkit.analysis.charts import Bar, Bars, Below, Beside, Chart
from labkit.analysis.frames.rows import matching
from labkit.analysis.statistics import intervals

FILE = "wait_for_lsn_blocks.csv"
FEW, MANY = 2, 16
"""Numbers of sessions: few enough that none queues behind another, and enough to saturate the machine."""
NAMES = {
    "primary-only": "the primary",
    "sticky-replica": "a replica, no wait",
    "token-wait": "polling, each ms",
    "wait-for-lsn": "WAIT FOR LSN",
    "remote-apply": "remote_apply",
}


def rounds(sessions: int, delay_s: float) -> pd.DataFrame:
    """Load the recorded blocks for a number of sessions and a replay delay, with the columns of `labkit export`."""
    return matching(pd.read_csv(paths.reference() / FILE), sessions=sessions, delay_s=delay_s)


def figure(blocks: pd.DataFrame, policy: str, measure: str) -> tuple[float, float, float]:
    """Return a policy's mean over rounds (for a p99, the median) and its 95 % confidence interval."""
    estimate = intervals.median if "p99" in measure else intervals.mean
    middle, low, high = map(float, estimate(matching(blocks, policy=policy)[measure]))
    return middle, low, high


def times(blocks: pd.DataFrame, policy: str, against: str, measure: str) -> tuple[float, float, float]:
    """Return the ratio of a measure between two policies over paired rounds, and its 95 % confidence interval."""
    by_round = blocks.pivot_table(index="round", columns="policy", values=measure)
    middle, low, high = map(float, intervals.ratio_of_pairs(by_round[against], by_round[policy]))
    return middle, low, high


def picture() -> Chart:
    """Chart each policy's write-and-read-back latency and its read throughput. Policies that missed writes are red."""
    rows = []
    for title, sessions, measure in (
        ("Write and read back, ms", FEW, "write_read_p50_ms"),
        ("Reads per second", MANY, "reads_per_s"),
    ):
        sides = {
            f"{title}: {state}": _policy_bars(rounds(sessions, delay_s), measure)
            for state, delay_s in (("replica keeps up", 0), ("replica 10 ms behind", 0.01))
        }
        axis_max = max(bar.high or 0 for bars in sides.values() for bar in bars)
        rows.append(
            Beside([Bars(name, bars, f"{sessions}\N{NO-BREAK SPACE}users", axis_max) for name, bars in sides.items()])
        )
    return Below(rows)


def _policy_bars(blocks: pd.DataFrame, measure: str) -> list[Bar]:
    bars = []
    for policy, name in NAMES.items():
        middle, low, high = figure(blocks, policy, measure)
        missed, reads = matching(blocks, policy=policy)[["first_missed", "first_reads"]].sum()
        small = f"misses {digits.percent(missed / reads)}" if missed else ""
        bars.append(Bar(name, middle, digits.figure(middle), small, low, high, "red" if missed else "blue"))
    return bars

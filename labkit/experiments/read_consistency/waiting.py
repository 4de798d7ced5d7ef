"""Five ways to read after a write, as they were recorded on PostgreSQL 19: for lesson 07 and docs/results.md.

Most machines have no 19 yet, so the lesson shows these rounds. configs/experiments/wait_for_lsn.yaml measures them.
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
"""Sessions: so few that none queues behind another, and enough to fill the machine."""
NAMES = {
    "primary-only": "the primary",
    "sticky-replica": "a replica, no wait",
    "token-wait": "polling, each ms",
    "wait-for-lsn": "WAIT FOR LSN",
    "remote-apply": "remote_apply",
}


def rounds(sessions: int, delay_s: float) -> pd.DataFrame:
    """The blocks of the run with so many sessions, and a replica that is so late; columns as `labkit export` has."""
    return matching(pd.read_csv(paths.reference() / FILE), sessions=sessions, delay_s=delay_s)


def figure(blocks: pd.DataFrame, policy: str, measure: str) -> tuple[float, float, float]:
    """A policy's mean over rounds, of a p99 the median, and the 95 % limits of that."""
    of = intervals.median if "p99" in measure else intervals.mean
    middle, low, high = map(float, of(matching(blocks, policy=policy)[measure]))
    return middle, low, high


def times(blocks: pd.DataFrame, policy: str, against: str, measure: str) -> tuple[float, float, float]:
    """A policy's figure ÷ another's in the same rounds, and the 95 % limits of that."""
    by_round = blocks.pivot_table(index="round", columns="policy", values=measure)
    middle, low, high = map(float, intervals.ratio_of_pairs(by_round[against], by_round[policy]))
    return middle, low, high


def picture() -> Chart:
    """How long a write and its read take together, and how many reads are answered; red where writes were missed."""
    rows = []
    for title, sessions, measure in (
        ("Write and read back, ms", FEW, "write_read_p50_ms"),
        ("Reads per second", MANY, "reads_per_s"),
    ):
        sides = {
            f"{title}: {state}": _bars(rounds(sessions, delay_s), measure)
            for state, delay_s in (("replica keeps up", 0), ("replica 10 ms behind", 0.01))
        }
        most = max(bar.high or 0 for bars in sides.values() for bar in bars)
        rows.append(
            Beside([Bars(name, bars, f"{sessions}\N{NO-BREAK SPACE}users", most) for name, bars in sides.items()])
        )
    return Below(rows)


def _bars(blocks: pd.DataFrame, measure: str) -> list[Bar]:
    bars = []
    for policy, name in NAMES.items():
        middle, low, high = figure(blocks, policy, measure)
        missed, reads = matching(blocks, policy=policy)[["first_missed", "first_reads"]].sum()
        small = f"misses {digits.percent(missed / reads)}" if missed else ""
        bars.append(Bar(name, middle, digits.figure(middle), small, low, high, "red" if missed else "blue"))
    return bars

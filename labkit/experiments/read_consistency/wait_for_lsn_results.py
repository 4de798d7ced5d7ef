"""Recorded measurements of five ways to read after a write on PostgreSQL 19, for lesson 07 and docs/results.md.

Most machines do not have PostgreSQL 19 yet, so the lesson shows these recorded rounds. They were measured with
configs/experiments/wait_for_lsn.yaml.
"""

import pandas as pd

from labkit._internal import paths
from labkit._internal.number_formatting import format_number, format_percent
from labkit.analysis.frames.row_helpers import filter_rows
from labkit.analysis.html_charts import Bar, BarChart, Chart, SideBySideCharts, StackedCharts
from labkit.analysis.statistics import intervals

RECORDED_BLOCKS_FILE = "wait_for_lsn_blocks.csv"
FEW_SESSIONS, MANY_SESSIONS = 2, 16
"""The two recorded load levels. With 2 sessions no request has to queue; 16 sessions saturate the machine."""
POLICY_LABELS = {
    "primary-only": "the primary",
    "sticky-replica": "a replica, no wait",
    "token-wait": "polling, each ms",
    "wait-for-lsn": "WAIT FOR LSN",
    "remote-apply": "remote_apply",
}


def load_recorded_blocks(sessions: int, delay_s: float) -> pd.DataFrame:
    """Load the recorded blocks for a number of sessions and a replay delay, with the columns of `labkit export`."""
    blocks = pd.read_csv(paths.reference_data_folder() / RECORDED_BLOCKS_FILE)
    return filter_rows(blocks, sessions=sessions, delay_s=delay_s)


def estimate_metric_with_ci(blocks: pd.DataFrame, policy: str, measure: str) -> tuple[float, float, float]:
    """Return a policy's `measure` as (mean over rounds, 95 % CI low, CI high). For a p99, use the median instead."""
    estimate = intervals.median_with_interval if "p99" in measure else intervals.mean_with_interval
    middle, low, high = map(float, estimate(filter_rows(blocks, policy=policy)[measure]))
    return middle, low, high


def build_read_after_write_chart() -> Chart:
    """Chart each policy's time to write a row and read it back, and its reads per second.

    A bar is red if sessions missed their own writes under that policy.
    """
    rows = []
    for title, sessions, measure in (
        ("Write and read back, ms", FEW_SESSIONS, "write_read_p50_ms"),
        ("Reads per second", MANY_SESSIONS, "reads_per_s"),
    ):
        panels = {
            f"{title}: {state}": _build_policy_bars(load_recorded_blocks(sessions, delay_s), measure)
            for state, delay_s in (("replica keeps up", 0), ("replica 10 ms behind", 0.01))
        }
        axis_max = max(bar.high or 0 for bars in panels.values() for bar in bars)
        hint = f"{sessions}\N{NO-BREAK SPACE}users"
        rows.append(SideBySideCharts([BarChart(name, bars, hint, axis_max) for name, bars in panels.items()]))
    return StackedCharts(rows)


def _build_policy_bars(blocks: pd.DataFrame, measure: str) -> list[Bar]:
    bars = []
    for policy, name in POLICY_LABELS.items():
        middle, low, high = estimate_metric_with_ci(blocks, policy, measure)
        missed, reads = filter_rows(blocks, policy=policy)[["first_missed", "first_reads"]].sum()
        miss_text = f"misses {format_percent(missed / reads)}" if missed else ""
        bars.append(Bar(name, middle, format_number(middle), miss_text, low, high, "red" if missed else "blue"))
    return bars

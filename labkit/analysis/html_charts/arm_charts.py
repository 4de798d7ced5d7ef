"""Charts that compare the arms of a load test: the throughput of each arm, and the relative changes between arms."""

import pandas as pd

from labkit._internal.number_formatting import finite_or_none
from labkit.analysis import frames
from labkit.analysis.formatting import arm_label
from labkit.analysis.html_charts.bars import Bar, BarChart
from labkit.analysis.html_charts.change_chart import ChangeChart
from labkit.analysis.html_charts.markup import Chart, SideBySideCharts, StackedCharts, assign_arm_colours
from labkit.analysis.statistics import compare, intervals
from labkit.analysis.summaries.paired_changes import (
    METRIC_LABELS_AND_DIRECTIONS,
    build_arm_comparison_rows,
)
from labkit.results.store import Run


def throughput_chart(run: Run) -> Chart:
    """Chart the mean requests per second of each arm, for each workload.

    With three or more rounds, the bars have 95 % confidence intervals. If data/reference/original_report.csv (the
    report that labkit reproduces) has results for the workload, they appear alongside, on their own scale.
    """
    rounds, reference = frames.rounds(run), frames.reference(run)
    rows = []
    for workload, measured in rounds.groupby("workload", sort=False):
        sources = {"this run": measured, "original report": reference[reference["workload"] == workload]}
        bars = [_build_throughput_bars(f"{workload}, {name}", frame) for name, frame in sources.items() if len(frame)]
        rows.append(SideBySideCharts(bars))
    return StackedCharts(rows)


def _build_throughput_bars(title: str, rounds: pd.DataFrame) -> BarChart:
    bars = []
    for arm, tone in assign_arm_colours(rounds["arm"]).items():
        arm_rounds = rounds[rounds["arm"] == arm]
        limits = intervals.pooled_rate_with_interval(arm_rounds["requests_per_s"], arm_rounds.get("measured_s"))
        mean, low, high = (finite_or_none(float(limit)) for limit in limits)
        bars.append(Bar(arm_label(arm), mean, low=low, high=high, tone=tone))
    return BarChart(title, bars, hint="requests/s")


def changes_chart(run: Run) -> Chart:
    """Chart the change in throughput, p50 and p99 for each pair of arms, with 95 % CIs and a dot for each round."""
    charts = []
    for pair in compare.comparisons(run):
        if rows := [
            row
            for metric in METRIC_LABELS_AND_DIRECTIONS
            for row in build_arm_comparison_rows(run, pair.arm, pair.against, metric)
        ]:
            charts.append(ChangeChart(rows, (arm_label(pair.against), arm_label(pair.arm))))
    return StackedCharts(charts)

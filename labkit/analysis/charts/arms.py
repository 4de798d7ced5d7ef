"""Charts that compare the arms of a load: throughput next to the original report's, and relative changes."""

from __future__ import annotations

import pandas as pd

from labkit.analysis import frames
from labkit.analysis.answers import digits
from labkit.analysis.answers.changes import MEASURES, of_arms, worth_drawing
from labkit.analysis.charts.bars import Bar, Bars
from labkit.analysis.charts.changes import Changes
from labkit.analysis.charts.markup import Below, Beside, Chart, arm_tones
from labkit.analysis.statistics import compare, intervals
from labkit.analysis.words import arm_words
from labkit.results.store import Run


def throughput_chart(run: Run) -> Chart:
    """Chart the mean requests per second of each arm, for each workload.

    With three or more rounds, the bars have 95 % confidence intervals. If the original report measured the workload,
    its results appear alongside, on their own scale.
    """
    rounds, original = frames.rounds(run), frames.reference(run)
    rows = []
    for workload, measured in rounds.groupby("workload", sort=False):
        sides = {"this run": measured, "original report": original[original["workload"] == workload]}
        rows.append(
            Beside([_throughput_bars(f"{workload}, {side}", frame) for side, frame in sides.items() if len(frame)])
        )
    return Below(rows)


def _throughput_bars(title: str, rounds: pd.DataFrame) -> Bars:
    bars = []
    for arm, tone in arm_tones(rounds["arm"]).items():
        rates = rounds.loc[rounds["arm"] == arm, "requests_per_s"]
        mean, low, high = (digits.known(float(limit)) for limit in intervals.mean(rates))
        bars.append(Bar(arm_words(arm), mean, low=low, high=high, tone=tone))
    return Bars(title, bars, hint="requests/s")


def changes_chart(run: Run) -> Chart:
    """Chart the change in throughput, p50 and p99 for each pair of arms, with 95 % confidence intervals and rounds."""
    charts = []
    for pair in compare.comparisons(run):
        if rows := [row for metric in MEASURES for row in of_arms(run, pair.arm, pair.against, metric)]:
            charts.append(Changes(worth_drawing(rows), (arm_words(pair.against), arm_words(pair.arm))))
    return Below(charts)

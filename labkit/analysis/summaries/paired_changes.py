"""Changes between two arms measured in paired rounds, and the conclusion that their confidence intervals support."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit._internal.number_formatting import format_names_or_count, format_quantity
from labkit.analysis import frames
from labkit.analysis.frames import interleaved_time_slices, search_hit_ratio
from labkit.analysis.frames.measured_blocks import list_result_blocks
from labkit.analysis.statistics import intervals
from labkit.analysis.summaries import formatting
from labkit.results.schema.answer import MAX_SHORT_LENGTH, BetterDirection, KeyFigure
from labkit.results.store import Run

MAX_SUMMARY_ROWS = 6
"""The maximum number of table rows in a run's summary."""
INCONCLUSIVE_GAIN = 0.3
"""A result is inconclusive if its confidence interval includes both zero and a gain this large (0.3 is 30 %)."""
METRIC_LABELS_AND_DIRECTIONS: dict[str, tuple[str, BetterDirection]] = {
    "requests_per_s": ("requests/s", "more"),
    "p50_ms": ("p50, ms", "less"),
    "p99_ms": ("p99, ms", "less"),
}


def build_paired_row(
    label: str,
    measure: str,
    better: BetterDirection,
    before: npt.ArrayLike,
    after: npt.ArrayLike,
    widened_by: float = 1.0,
) -> KeyFigure:
    """Build a summary row from paired rounds. It shows geometric means, whose ratio equals the reported change."""
    samples = [np.asarray(values, dtype=np.float64) for values in (before, after)]
    limits = intervals.widen_interval(intervals.paired_ratio(*samples), widened_by)
    change, low, high = (formatting.finite_or_none(float(limit) - 1) for limit in limits)
    is_positive = (samples[0] > 0) & (samples[1] > 0)
    return KeyFigure(
        label=label,
        measure=measure,
        before=geometric_mean(samples[0]),
        value=geometric_mean(samples[1]),
        change=None if low is None else change,
        low=low,
        high=high,
        better=better,
        rounds=tuple(round(float(ratio) - 1, 4) for ratio in samples[1][is_positive] / samples[0][is_positive]),
    )


def geometric_mean(values: npt.ArrayLike) -> float | None:
    """Return the geometric mean, or the arithmetic mean if a value is not positive. NaN is ignored."""
    sample = np.asarray(values, dtype=np.float64)
    sample = sample[~np.isnan(sample)]
    if not len(sample):
        return None
    return float(np.exp(np.log(sample).mean()) if (sample > 0).all() else sample.mean())


def get_interval_widening_factor(run: Run) -> float:
    """Return the factor by which the run's confidence intervals are widened to allow for early stopping."""
    return max((block.ci_widening_factor for block in list_result_blocks(run)), default=1.0)


def build_arm_comparison_rows(run: Run, arm: str, against: str, metric: str) -> list[KeyFigure]:
    """Return a summary row for each workload that both arms measured in the same rounds.

    `metric` is a key of `METRIC_LABELS_AND_DIRECTIONS`. If the arms also alternated in short time slices, the
    throughput change comes from those slices. The baseline's and the candidate's own values always come from the
    rounds.
    """
    rounds, rows = frames.rounds(run), []
    widened_by = get_interval_widening_factor(run)
    for workload, blocks in rounds.groupby("workload", sort=False):
        before, after = pair_values_by_round(blocks, arm, against, metric)
        if not len(before):
            continue
        label = search_hit_ratio.workload_label(run, str(workload))
        if metric == "requests_per_s" and (
            rates := interleaved_time_slices.get_paired_throughputs(run, str(workload), arm, against)
        ):
            row = build_paired_row(label, *METRIC_LABELS_AND_DIRECTIONS[metric], *rates)
            rows.append(row.with_changes(before=geometric_mean(before), value=geometric_mean(after), interleaved=True))
        else:
            rows.append(build_paired_row(label, *METRIC_LABELS_AND_DIRECTIONS[metric], before, after, widened_by))
    return rows


def format_rate(row: KeyFigure) -> str:
    """Format a summary row's throughput, such as `13,300/s`.

    Return "" if the arms alternated in short time slices. The row's relative change then comes from those slices,
    and may disagree with the throughput, which comes from whole rounds.
    """
    return "" if row.interleaved else f"{formatting.format_number(row.value)}/s"


def select_rows_to_plot(rows: Sequence[KeyFigure]) -> Sequence[KeyFigure]:
    """Return the rows for a change chart. If the arms alternated in time slices, omit rows without an interval."""
    return [row for row in rows if row.low is not None] if any(row.interleaved for row in rows) else rows


def pair_values_by_round(
    blocks: pd.DataFrame, arm: str, against: str, metric: str
) -> tuple[pd.Series[float], pd.Series[float]]:
    """Return the metric's values for the baseline arm `against` and for `arm`, in the rounds that both completed.

    The two Series are indexed by round. `blocks` holds the rows of `frames.rounds` for one workload.
    """
    before, after = (blocks[blocks["arm"] == name].groupby("round")[metric].first() for name in (against, arm))
    common_rounds = before.index.intersection(after.index)
    return before[common_rounds], after[common_rounds]


@dataclass(frozen=True)
class GainVerdict:
    """The conclusion on whether a metric improved: a headline, a second sentence (`detail`) and a short form."""

    outcome: Literal["gain", "some gain", "no gain", "some loss", "loss", "nothing"]
    headline: str
    detail: str
    short: str


def assess_gain(rows: Sequence[KeyFigure], measure_name: str = "reads", where: str = "on this machine") -> GainVerdict:
    """Decide whether a summary's rows show a significant improvement, and word the conclusion.

    `measure_name` is the metric's name in that text, such as "reads" or "p99 latency".
    """
    with_interval = [row for row in rows if row.low is not None and row.high is not None]
    if not rows or len(with_interval) < len(rows):
        n = min((len(row.rounds) for row in rows if row not in with_interval), default=0)
        return GainVerdict("nothing", "Inconclusive.", explain_no_interval(n), "inconclusive")
    better, worse = ([row for row in rows if row.significant_direction == shows] for shows in ("better", "worse"))
    min_gain = min(_get_gain_bounds(row)[0] for row in rows)
    max_gain = max(_get_gain_bounds(row)[1] for row in rows)
    if len(better) == len(rows):
        summary = _describe_change(rows, measure_name)
        bound = f"The gain is at least {_format_effect_size(min_gain, math.floor)}."
        return GainVerdict("gain", f"Yes: {summary}.", bound, summary)
    if len(worse) == len(rows):
        summary = _describe_change(rows, measure_name)
        bound = f"The loss is at least {_format_effect_size(max_gain, math.floor)}."
        return GainVerdict("loss", f"No: {summary}.", bound, summary)
    unchanged = [row for row in rows if row.significant_direction == "nothing"]
    if better:
        summary = f"{_describe_change(better, measure_name)} for {_format_workload_names(better)}"
        other = (
            f"{_format_workload_names(worse)}: {_describe_change(worse, measure_name)}"
            if worse
            else f"{_format_workload_names(unchanged)}: no significant difference"
        )
        return GainVerdict("some gain", f"In part: {summary}.", f"For {other}.", summary)
    if worse:
        summary = f"{_describe_change(worse, measure_name)} for {_format_workload_names(worse)}"
        rest = assess_gain(unchanged).short
        return GainVerdict("some loss", f"{summary}.", f"For {_format_workload_names(unchanged)}: {rest}.", summary)
    return GainVerdict(
        "nothing" if max_gain >= INCONCLUSIVE_GAIN else "no gain",
        *describe_no_significant_change("gain", rows, max_gain, where),
    )


def describe_no_significant_change(
    effect: str, rows: Sequence[KeyFigure], max_effect: float, where: str, of: str = ""
) -> tuple[str, str, str]:
    """Return the headline, second sentence and short form of a summary in which no change is significant.

    `max_effect` is the largest effect that any row's confidence interval allows. For example,
    effect="gain", where="on this machine" and max_effect=0.04 give:
    - "No significant gain."
    - "Any gain on this machine is under 4 %."
    - "no significant gain (−2 … +4 %)"
    """
    low, high = min(row.low or 0.0 for row in rows), max(row.high or 0.0 for row in rows)
    limits = formatting.format_change_interval(low, high)
    if max_effect >= INCONCLUSIVE_GAIN:
        between = limits.replace("…", "and")
        return "Inconclusive.", f"The change{of} is between {between} %.", f"inconclusive ({limits} %)"
    upper_bound = f"Any {effect} {where} is under {_format_effect_size(max(max_effect, 0.001), math.ceil)}."
    return f"No significant {effect}.", upper_bound, f"no significant {effect} ({limits} %)"


def format_changes_with_intervals(rows: Sequence[KeyFigure]) -> str:
    """List each row's change and confidence interval: `get-user +2 % (−6 … +11), search-users …`."""
    parts = []
    for row in rows:
        change = f"{formatting.format_relative_change(row.change)} ({formatting.format_row_interval(row)})"
        parts.append(f"{_format_workload_names([row])} {'no CI' if row.low is None else change}")
    return ", ".join(parts)


def explain_no_interval(n: int, unit: str = "round") -> str:
    """Explain why n rounds, or runs, give no confidence interval."""
    if not n:
        return f"No {unit} has values to compare."
    if n >= intervals.MIN_ROUNDS:
        return f"The {unit}s give no confidence interval: one has no value, or all are equal."
    verb = "gives" if n == 1 else "give"
    return f"{format_quantity(n, unit)} {verb} no confidence interval; {intervals.MIN_ROUNDS} are needed."


def truncate_short_summary(short: str) -> str:
    """Truncate a run's one-line result to `MAX_SHORT_LENGTH`, which long user-defined names can exceed."""
    return short if len(short) <= MAX_SHORT_LENGTH else f"{short[: MAX_SHORT_LENGTH - 1]}…"


def _get_gain_bounds(row: KeyFigure) -> tuple[float, float]:
    """Return the smallest and the largest gain within the row's confidence interval."""
    low, high = row.low or 0.0, row.high or 0.0
    return (low, high) if row.better == "more" else (-high, -low)


def _format_effect_size(share: float, rounding: formatting.Rounding) -> str:
    return f"{formatting.format_abs_percent(share, rounding)} %"


def _describe_change(rows: Sequence[KeyFigure], measure_name: str) -> str:
    """Describe rows that changed in one direction: `12 % more reads`, `3 to 7 % lower p99 latency`."""
    sizes = formatting.format_min_to_max((abs(row.change or 0.0) for row in rows), formatting.format_abs_percent)
    up, down = ("more", "fewer") if rows[0].better == "more" else ("higher", "lower")
    return f"{sizes} % {up if (rows[0].change or 0) > 0 else down} {measure_name}"


def _format_workload_names(rows: Sequence[KeyFigure]) -> str:
    return format_names_or_count([row.label.partition(",")[0] for row in rows], "load")

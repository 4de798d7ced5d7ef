"""Changes between two arms measured in paired rounds, and the conclusion that their confidence intervals support."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np
import numpy.typing as npt

from labkit._internal.names import remove_budget_suffix
from labkit._internal.number_formatting import (
    finite_or_none,
    format_abs_percent,
    format_change_interval,
    format_min_to_max,
    format_names_or_count,
    format_number,
    format_quantity,
    format_relative_change,
)
from labkit.analysis import frames
from labkit.analysis.formatting import capitalize_first, format_row_interval
from labkit.analysis.frames import search_hit_ratio
from labkit.analysis.frames.measured_blocks import list_result_blocks
from labkit.analysis.statistics import compare, intervals
from labkit.analysis.statistics.change import Change
from labkit.analysis.summaries import measures
from labkit.results.schema.answer import MAX_SHORT_LENGTH, Answer, BetterDirection, KeyFigure
from labkit.results.store import Run

MAX_SUMMARY_ROWS = 6
"""The maximum number of table rows in a run's summary."""
METRIC_LABELS_AND_DIRECTIONS: dict[str, tuple[str, BetterDirection]] = {
    "requests_per_s": ("requests/s", "more"),
    "p50_ms": (measures.P50, "less"),
    "p99_ms": (measures.P99, "less"),
}


class ChangeRow(KeyFigure):
    """A summary row that also has a name for sentences. A run's `Answer` keeps only the fields of KeyFigure."""

    subject: str  # such as "search-users" for the label "search-users, no hits"


def get_subject(row: KeyFigure) -> str:
    """Return the name by which a sentence refers to a row."""
    return row.subject if isinstance(row, ChangeRow) else row.label


def build_paired_row(
    label: str,
    measure: str,
    better: BetterDirection,
    before: npt.ArrayLike,
    after: npt.ArrayLike,
    widened_by: float = 1.0,
    *,
    pooled: Sequence[float] = (),
) -> KeyFigure:
    """Build a summary row from one value per arm and paired round. The change is the ratio of the row's two figures.

    `pooled` holds these figures, as the run's tables show them. Without it, they are the rounds' geometric means.
    """
    samples = [np.asarray(values, dtype=np.float64) for values in (before, after)]
    figures = pooled or [intervals.geometric_mean(sample) for sample in samples]
    limits = intervals.pooled_ratio(samples[0], samples[1], figures, widened_by)
    change, low, high = (finite_or_none(float(limit) - 1) for limit in limits)
    is_positive = (samples[0] > 0) & (samples[1] > 0)
    return KeyFigure(
        label=label,
        measure=measure,
        before=finite_or_none(figures[0]),
        value=finite_or_none(figures[1]),
        change=None if low is None else change,
        low=low,
        high=high,
        better=better,
        rounds=tuple(round(float(ratio) - 1, 4) for ratio in samples[1][is_positive] / samples[0][is_positive]),
    )


def get_interval_widening_factor(run: Run) -> float:
    """Return the factor by which the run's confidence intervals are widened to allow for early stopping."""
    return max((block.ci_widening_factor for block in list_result_blocks(run)), default=1.0)


def build_change_row(label: str, measure: str, better: BetterDirection, change: Change, subject: str = "") -> KeyFigure:
    """Build a summary row from a change. Without an interval, the row has no change.

    `subject` replaces `label` in sentences.
    """
    before, value, relative, low, high = map(finite_or_none, change[:5])
    return ChangeRow(
        label=label,
        subject=subject or label,
        measure=measure,
        before=before,
        value=value,
        change=None if low is None else relative,
        low=low,
        high=high,
        is_range=change.is_range and low is not None,
        better=better,
        rounds=tuple(round(share, 4) for share in change.by_round),
        interleaved=change.source != "rounds",
        separate=change.source == "separate turns",
    )


def build_arm_comparison_rows(run: Run, arm: str, against: str, metric: str) -> list[KeyFigure]:
    """Return a summary row for each workload that both arms measured in the same rounds.

    `metric` is a key of `METRIC_LABELS_AND_DIRECTIONS`.
    """
    rows = []
    for workload, cpus in {block.workload: block.node_cpus for block in list_result_blocks(run)}.items():
        if change := compare.compare_arm_pair(run, workload, arm, against).get(metric):
            label, subject = search_hit_ratio.workload_label(run, workload), remove_budget_suffix(workload, cpus)
            rows.append(build_change_row(label, *METRIC_LABELS_AND_DIRECTIONS[metric], change, subject))
    return rows


def build_throughput_and_latency_rows(run: Run, arm: str, against: str) -> dict[str, list[KeyFigure]]:
    """Return the summary rows of throughput, p50 and p99, by metric. A fixed request rate has no throughput rows."""
    metrics = [name for name in METRIC_LABELS_AND_DIRECTIONS if name != "requests_per_s" or not frames.is_open(run)]
    return {metric: build_arm_comparison_rows(run, arm, against, metric) for metric in metrics}


def choose_verb_for_change(row: KeyFigure) -> str:
    """Word the verdict of a row that has a confidence interval, as in "rose" or "was slightly lower"."""
    verbs = {
        "higher": "rose",
        "lower": "fell",
        "slightly higher": "was slightly higher",
        "slightly lower": "was slightly lower",
    }
    return verbs.get(row.verdict, "did not change significantly")


def format_rate(row: KeyFigure) -> str:
    """Format a summary row's throughput, such as `13,300/s`."""
    return f"{format_number(row.value)}/s"


@dataclass(frozen=True)
class GainVerdict:
    """The conclusion on whether a metric improved: a headline, a second sentence (`detail`) and a short form."""

    outcome: Literal["gain", "some gain", "slight gain", "no gain", "some loss", "loss", "nothing"]
    headline: str
    detail: str
    short: str


def assess_gain(rows: Sequence[KeyFigure], measure_name: str = "reads", where: str = "on this machine") -> GainVerdict:
    """Decide whether a summary's rows show a significant improvement of at least 10 %, and word the conclusion.

    `measure_name` is the metric's name in that text, such as "reads" or "p99 latency".
    """
    without_interval = [row for row in rows if row.low is None or row.high is None]
    if not rows or without_interval:
        rounds = min((len(row.rounds) for row in without_interval), default=0)
        return GainVerdict("nothing", "Inconclusive.", explain_no_interval(rounds), "inconclusive")
    better = [row for row in rows if row.substantial_direction == "better"]
    worse = [row for row in rows if row.substantial_direction == "worse"]
    unchanged = [row for row in rows if row.substantial_direction == "nothing"]
    if len(better) == len(rows):
        return _conclude_gain(rows, measure_name)
    if len(worse) == len(rows):
        return _conclude_loss(rows, measure_name)
    if better and worse:
        summary = _describe_change_of_workloads(better, measure_name)
        detail = f"For {_format_workload_names(worse)}: {_describe_change(worse, measure_name)}."
        return GainVerdict("some gain", f"In part: {summary}.", detail, summary)
    if better:
        summary = _describe_change_of_workloads(better, measure_name)
        return GainVerdict("some gain", f"In part: {summary}.", _describe_unchanged(unchanged, measure_name), summary)
    if worse:
        summary = _describe_change_of_workloads(worse, measure_name)
        return GainVerdict("some loss", f"{summary}.", _describe_unchanged(unchanged, measure_name), summary)
    return _conclude_small_change(rows, measure_name, where)


def _conclude_gain(rows: Sequence[KeyFigure], measure_name: str) -> GainVerdict:
    summary = _describe_change(rows, measure_name)
    min_gain = min(_get_gain_bounds(row)[0] for row in rows)
    bound = f"The gain is at least {format_abs_percent(min_gain, math.floor)} %."
    return GainVerdict("gain", f"Yes: {summary}.", bound, summary)


def _conclude_loss(rows: Sequence[KeyFigure], measure_name: str) -> GainVerdict:
    summary = _describe_change(rows, measure_name)
    max_gain = max(_get_gain_bounds(row)[1] for row in rows)
    bound = f"The loss is at least {format_abs_percent(max_gain, math.floor)} %."
    return GainVerdict("loss", f"No: {summary}.", bound, summary)


def _conclude_small_change(rows: Sequence[KeyFigure], measure_name: str, where: str) -> GainVerdict:
    """Word the conclusion on rows that all have a confidence interval, and no substantial change."""
    noun = "throughput" if rows[0].better == "more" else measure_name
    texts = describe_small_change(rows, f" {where}", noun)
    if any(row.significant_direction == "better" for row in rows):
        return GainVerdict("slight gain", *texts)
    if any(row.verdict == "inconclusive" for row in rows):
        return GainVerdict("nothing", *texts)
    return GainVerdict("no gain", *texts)


def _describe_change_of_workloads(rows: Sequence[KeyFigure], measure_name: str) -> str:
    return f"{_describe_change(rows, measure_name)} for {_format_workload_names(rows)}"


def _describe_unchanged(rows: Sequence[KeyFigure], measure_name: str) -> str:
    """Describe the rows without a substantial change in a sentence, after those that have one."""
    return f"For {_format_workload_names(rows)}: {assess_gain(rows, measure_name).short}."


def describe_small_change(rows: Sequence[KeyFigure], of: str = "", noun: str = "") -> tuple[str, str, str]:
    """Return the headline, second sentence and short form of a summary in which no change is substantial.

    All rows must have a confidence interval. For example, of=" on this machine" gives:
    - "About the same."
    - "The change on this machine is +2 % (95 % CI −1 … +4)."
    - "about the same (−1 … +4 %)"

    A slight change is followed by `noun`, as in "Slightly lower throughput." If only some rows have it, the headline
    names those rows, and the second sentence covers the others.
    """
    slight = next((row.verdict for row in rows if row.is_slight), None)
    verdict = "about the same" if all(row.is_about_the_same for row in rows) else "inconclusive"
    if slight:
        verdict = f"{slight} {noun}".strip()
        if others := [row for row in rows if row.verdict != slight]:
            verdict += f" for {_format_workload_names([row for row in rows if row.verdict == slight])}"
            *_, rest = describe_small_change(others)
            return f"{capitalize_first(verdict)}.", f"For {_format_workload_names(others)}: {rest}.", verdict
    limits = format_change_interval(min(row.low or 0 for row in rows), max(row.high or 0 for row in rows))
    sizes = format_min_to_max((row.change or 0.0 for row in rows), format_relative_change)
    return f"{capitalize_first(verdict)}.", f"The change{of} is {sizes} (95 % CI {limits}).", f"{verdict} ({limits} %)"


def format_change_with_interval(row: KeyFigure, *, names_interval: bool = False) -> str:
    """Format a row's change as `+2 % (−6 … +11)`, or with `names_interval` as `+2 % (95 % CI −6 … +11)`."""
    name = "95 % CI " if names_interval else ""
    return f"{format_relative_change(row.change)} ({name}{format_row_interval(row)})"


def format_span(row: KeyFigure, unit: str) -> str:
    """Format a row's two figures, as in `from 400 to 600 per second`."""
    return f"from {format_number(row.before)} to {format_number(row.value)} {unit}"


def format_changes_with_intervals(rows: Sequence[KeyFigure]) -> str:
    """List each row's change and confidence interval: `get-user +2 % (−6 … +11), search-users …`."""
    parts = []
    for row in rows:
        change = "no CI" if row.low is None else format_change_with_interval(row)
        parts.append(f"{_format_workload_names([row])} {change}")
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


def _describe_change(rows: Sequence[KeyFigure], measure_name: str) -> str:
    """Describe rows that changed in one direction: `12 % more reads`, `3 to 7 % lower p99 latency`."""
    sizes = format_min_to_max((abs(row.change or 0.0) for row in rows), format_abs_percent)
    up, down = ("more", "fewer") if rows[0].better == "more" else ("higher", "lower")
    return f"{sizes} % {up if (rows[0].change or 0) > 0 else down} {measure_name}"


def _format_workload_names(rows: Sequence[KeyFigure]) -> str:
    return format_names_or_count([get_subject(row) for row in rows], "load")


def describe_omitted_rows(total: int) -> str:
    """Return the `rows_note` of a summary that keeps `MAX_SUMMARY_ROWS` of `total` rows; empty if all of them fit."""
    return f"The summary lists {MAX_SUMMARY_ROWS} of {total:,} figures." if total > MAX_SUMMARY_ROWS else ""


def mention_omitted_labels(summary: Answer, total: int, plural_noun: str) -> Answer:
    """Set `rows_note`, such as "The summary lists 6 of 14 routes.", if the rows have fewer than `total` labels."""
    listed = len({row.label for row in summary.rows})
    if not 0 < listed < total:
        return summary
    return summary.with_changes(rows_note=f"The summary lists {listed} of {total:,} {plural_noun}.")

"""The summary of a concurrency-sweep run: each arm's peak throughput, and the effect of adding users."""

import itertools
import math
from dataclasses import dataclass

import pandas as pd

from labkit._internal.number_formatting import (
    finite_or_none,
    format_duration,
    format_min_to_max,
    format_number,
    format_percent,
    format_quantity,
)
from labkit.analysis.formatting import arm_label, format_arm_with_article
from labkit.analysis.frames import search_hit_ratio
from labkit.analysis.frames.block_stats import blocks
from labkit.analysis.html_charts import Axis, Chart, Plot, Series
from labkit.analysis.html_charts.markup import TONES
from labkit.analysis.statistics import intervals
from labkit.analysis.summaries import caveats, measures, read_load_summary
from labkit.analysis.summaries.paired_changes import MAX_SUMMARY_ROWS, describe_omitted_rows, mention_omitted_labels
from labkit.experiments.concurrency_sweep import findings, scalability_law
from labkit.results.schema import LoadBlock
from labkit.results.schema.answer import MIN_SUBSTANTIAL_CHANGE, Answer, FollowUp, KeyFigure
from labkit.results.store import Run

PLATEAU_SHARE = 0.9
"""A curve counts as flat once it reaches this share of its peak throughput."""
_MAX_HEADING_CHARS = 70
"""If a heading that lists each arm's peak throughput would exceed this, give only the lowest and highest peak."""


@dataclass(frozen=True)
class _ThroughputCurve:
    """One arm's results by number of users: requests_per_s, its confidence limits (low, high), p99_ms and rounds."""

    arm: str
    levels: pd.DataFrame

    @property
    def peak_per_s(self) -> float:
        return float(self.levels["requests_per_s"].max())

    @property
    def peak_users(self) -> int:
        return int(self.levels.index[int(self.levels["requests_per_s"].argmax())])

    @property
    def plateau_users(self) -> int:
        """The smallest number of users that reached `PLATEAU_SHARE` of the peak throughput."""
        return int(self.levels.index[self.levels["requests_per_s"] >= PLATEAU_SHARE * self.peak_per_s].min())

    @property
    def max_users(self) -> int:
        return int(self.levels.index.max())

    def value_at(self, users: int, column: str) -> float | None:
        return finite_or_none(self.levels[column].loc[users])


@read_load_summary.mark_inconclusive_on_failure
def summarize_run(run: Run) -> Answer:
    """Summarize each arm's peak throughput, and whether throughput fell, levelled off or still rose with more users."""
    curves = _build_throughput_curves(run)
    first = curves[0]
    peak_labels = [f"{format_number(curve.peak_per_s)}/s ({arm_label(curve.arm)})" for curve in curves]
    main_sentence = f"Peak: {' and '.join(peak_labels)}."
    if len(curves) > 2 or len(main_sentence) > _MAX_HEADING_CHARS:
        peaks = format_min_to_max(curve.peak_per_s for curve in curves)
        main_sentence = f"The peak was {peaks} requests/s, depending on the arm."
    rounds = min(int(curve.levels["rounds"].loc[curve.peak_users]) for curve in curves)
    few_rounds = [caveats.warn_about_too_few_rounds(rounds)] if rounds < intervals.MIN_ROUNDS else []
    workload = search_hit_ratio.workload_label(run, run._blocks_of(LoadBlock)[0].workload)
    rows = [*map(_build_peak_row, curves), *map(_build_p99_at_max_users_row, curves)]
    summary = Answer(
        question="How does throughput change as users are added?",
        says=main_sentence,
        adds=_describe_trend(run, curves),
        short="at best " + ", ".join(peak_labels),
        setup=f"{workload}, {_format_users(first.levels.index.tolist())}",
        rows=tuple(rows[:MAX_SUMMARY_ROWS]),
        rows_note=describe_omitted_rows(len(rows)),
        doubts=(
            *caveats.warn_about_confounded_arms(run),
            *caveats.warn_about_failed_requests(run),
            *caveats.warn_about_busy_generator(run),
            *few_rounds,
        ),
        next=(
            *_build_latency_follow_ups(first),
            read_load_summary.build_bottleneck_question(
                run,
                first.arm,
                f"What limited {format_arm_with_article(first.arm)} at {format_quantity(first.max_users, 'user')}?",
            ),
            _build_more_nodes_follow_up(run),
        ),
    )
    return mention_omitted_labels(summary, len(curves), "arms")


def build_summary_chart(run: Run) -> Chart | None:
    """Chart throughput against the number of users, with a line for each arm."""
    curves = _build_throughput_curves(run)
    series = [
        Series(
            arm_label(curve.arm),
            curve.levels.index.tolist(),
            curve.levels["requests_per_s"].tolist(),
            tone,
            "line and dots",
            curve.levels["low"].tolist(),
            curve.levels["high"].tolist(),
        )
        for curve, tone in zip(curves, itertools.cycle(TONES), strict=False)
    ]
    hint = "with 95 % CI" if any(curve.levels["low"].notna().any() for curve in curves) else ""
    return Plot("Requests per second", series, Axis("users", log=True), Axis(unit="requests/s"), hint=hint)


def _build_throughput_curves(run: Run) -> list[_ThroughputCurve]:
    return [
        _ThroughputCurve(str(arm), levels.set_index("vus"))
        for arm, levels in findings.compute_stats_with_intervals(run).groupby("arm", sort=False)
    ]


def _format_users(numbers: list[int]) -> str:
    return f"{format_min_to_max(numbers)} {'user' if max(numbers) == 1 else 'users'}"


def _describe_trend(run: Run, curves: list[_ThroughputCurve]) -> str:
    """Describe whether throughput fell, levelled off, or may still rise with more users."""
    if any(curve.peak_per_s <= 0 for curve in curves):
        return "One arm served no requests." if any(curve.peak_per_s for curve in curves) else "No request was served."
    if any(len(curve.levels) < 2 for curve in curves):
        return "Too few levels of concurrency were measured to show a trend."
    if idle := [curve for curve in curves if not curve.value_at(curve.max_users, "requests_per_s")]:
        users = format_quantity(idle[0].max_users, "user")
        return f"With {users}, {format_arm_with_article(idle[0].arm)} served no requests."
    laws = findings.fit_usl_per_arm(run)
    falling = [curve for curve in curves if _has_throughput_fallen(run, curve)]
    if falling:
        subject = (
            "Throughput" if len(falling) == len(curves) else f"On {format_arm_with_article(falling[0].arm)}, throughput"
        )
        falling = falling if len(falling) == len(curves) else falling[:1]
        if all(curve.arm in laws and laws[curve.arm].users_at_peak_throughput <= curve.max_users for curve in falling):
            knees = [max(1, round(laws[curve.arm].users_at_peak_throughput)) for curve in falling]
            return f"{subject} falls beyond about {_format_users(knees)}."
        return f"{subject} was lower with {_format_users([curve.max_users for curve in falling])}."
    if rising := [curve for curve in curves if curve.plateau_users == curve.max_users]:
        where = "" if len(rising) == len(curves) else f" on {format_arm_with_article(rising[0].arm)}"
        return f"More than {format_quantity(rising[0].max_users, 'user')} may raise throughput{where}."
    users = _format_users([curve.plateau_users for curve in curves])
    return f"It took {users} to reach {format_percent(PLATEAU_SHARE)} of the peak."


def _has_throughput_fallen(run: Run, curve: _ThroughputCurve) -> bool:
    """Return whether throughput fell significantly, and to at least 10 % below its peak, as users were added."""
    if (curve.value_at(curve.max_users, "requests_per_s") or 0.0) > (1 - MIN_SUBSTANTIAL_CHANGE) * curve.peak_per_s:
        return False
    all_blocks = blocks(run)
    arm_blocks = all_blocks[all_blocks["arm"] == curve.arm]
    return scalability_law.has_throughput_decline(arm_blocks["vus"].tolist(), arm_blocks["requests_per_s"].tolist())


def _build_peak_row(curve: _ThroughputCurve) -> KeyFigure:
    return KeyFigure(
        label=f"{arm_label(curve.arm)}, at best",
        measure="requests/s",
        value=curve.peak_per_s,
        low=curve.value_at(curve.peak_users, "low"),
        high=curve.value_at(curve.peak_users, "high"),
        better="more",
        remark=f"with {format_quantity(curve.peak_users, 'user')}",
    )


def _build_p99_at_max_users_row(curve: _ThroughputCurve) -> KeyFigure:
    label = f"{arm_label(curve.arm)}, {format_quantity(curve.max_users, 'user')}"
    return KeyFigure(label=label, measure=measures.P99, value=curve.value_at(curve.max_users, "p99_ms"), better="less")


def _build_latency_follow_ups(curve: _ThroughputCurve) -> list[FollowUp]:
    fewer_users = curve.plateau_users if curve.plateau_users < curve.max_users else int(curve.levels.index.min())
    p99 = {users: curve.value_at(users, "p99_ms") for users in (fewer_users, curve.max_users)}
    text = " and ".join(
        f"{format_duration(ms)} with {format_quantity(users, 'user')}" for users, ms in p99.items() if ms
    )
    text = f"On {format_arm_with_article(curve.arm)} the p99 was {text}." if text else ""
    question = FollowUp(question="What happens to latency?", answer=text, section="Where does throughput stop growing?")
    return [question] if text else []


def _build_more_nodes_follow_up(run: Run) -> FollowUp:
    estimate = findings.extrapolate_to_more_nodes(run, run.parameter("up_to_nodes", int))
    if isinstance(estimate, str):
        text = f"Not estimated: {estimate}."
    else:
        limits = (
            format_number(float(estimate.low[-1]), 2, math.floor),
            format_number(float(estimate.high[-1]), 2, math.ceil),
        )
        text = (
            f"Not measured. Extrapolated, {estimate.nodes[-1]:.0f} nodes would give "
            f"{' to '.join(limits)} requests/s at best, if they share resources like those measured."
        )
    return FollowUp(question="What would more nodes give?", answer=text, section="What would more replicas give?")

"""The summary of a measuring-honestly run: whether a server stall shows in the p99 of a closed and an open workload."""

import math
from typing import Any

from labkit._internal.number_formatting import (
    finite_or_none,
    format_abs_percent,
    format_duration,
    format_percent,
    format_quantity,
)
from labkit.analysis import frames
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.html_charts import Annotation, Axis, Chart, Plot, Series, SideBySideCharts, Tone
from labkit.analysis.statistics.intervals import binomial_upper_quantile
from labkit.analysis.summaries import measures
from labkit.experiments.measuring_honestly import findings
from labkit.results.checkers.arm_comparisons import CLOSED_LOOP, OPEN_LOOP
from labkit.results.schema.answer import Answer, Caveat, FollowUp, KeyFigure
from labkit.results.store import Run

SLOW_SHARE_OF_STALL = 0.1
"""A request counts as affected by a stall if its latency exceeds this share of the stall's duration."""
_ARM_LABELS = {CLOSED_LOOP: "closed loop", OPEN_LOOP: "constant rate"}
_TITLES: dict[str, tuple[str, Tone]] = {
    CLOSED_LOOP: ("Closed loop: users wait", "blue"),
    OPEN_LOOP: ("Constant rate: requests keep coming", "red"),
}
_CHART_COLUMNS = 100


def summarize_run(run: Run) -> Answer:
    """Summarize whether a server stall shows in the p99 of a closed loop, and in that of an open workload.

    The other results of the run appear as follow-up questions.
    """
    loads = _index_results_by_arm(run)
    stalls = {arm: stall for arm in loads if (stall := findings.find_stall_interval(run, arm))}
    noise_question, notes = _build_false_positive_follow_up(run)
    follow_ups = (*_build_averaged_p99_follow_ups(run, loads), noise_question)
    if reason := _explain_incomparable_loads(loads, stalls):
        return Answer(
            question="Does a load test show that the server stalled?",
            says="Inconclusive.",
            adds=reason,
            short="inconclusive: no stall measured",
            doubts=_warn_of_littles_law_deviation(run),
            next=follow_ups,
            notes=notes,
        )
    stall_ms = [1e3 * (end - begin) for begin, end in stalls.values()]
    slow_ms = SLOW_SHARE_OF_STALL * min(stall_ms)
    slow = [findings.count_responses_slower_than(run, arm, slow_ms) for arm in _ARM_LABELS]
    closed, open_load = loads[CLOSED_LOOP], loads[OPEN_LOOP]
    p99 = [format_duration(load.p99_ms) for load in (closed, open_load)]
    says, adds = _describe_stall_in_p99(closed.p99_ms, open_load.p99_ms, slow_ms)
    slow_counts = (
        f"{slow[0]:,} of the loop's {closed.requests:,} requests were slow, and {slow[1]:,} of {open_load.requests:,} "
        "at a constant rate. Waiting users send no requests."
    )
    slow_label = f"slower than {format_duration(slow_ms)}"
    return Answer(
        question=f"Does a load test show that the server stalled for {format_duration(min(stall_ms))}?",
        says=says,
        adds=adds,
        short=f"p99 of a stall: closed loop {p99[0]}, constant rate {p99[1]}",
        rows=(
            _build_comparison_row("latency", measures.P99, closed.p99_ms, open_load.p99_ms),
            _build_comparison_row("service time", measures.P99, closed.service_p99_ms, open_load.service_p99_ms),
            KeyFigure(label=slow_label, measure="requests", before=slow[0], value=slow[1]),
            KeyFigure(label="all", measure="requests", before=int(closed.requests), value=int(open_load.requests)),
            _build_comparison_row("stall", "ms", *stall_ms),
        ),
        sides=(_ARM_LABELS[CLOSED_LOOP], _ARM_LABELS[OPEN_LOOP]),
        doubts=_warn_of_littles_law_deviation(run),
        next=(
            FollowUp(question="How many requests hit the stall?", answer=slow_counts, section="Coordinated omission"),
            *follow_ups,
        ),
        notes=notes,
    )


def build_summary_chart(run: Run) -> Chart | None:
    """Chart the maximum latency over time for both workloads on one scale, and mark the stall and the p99."""
    loads = {arm: load for arm, load in _index_results_by_arm(run).items() if load.requests}
    y = Axis(unit="ms", high=1.2 * max((load.max_ms for load in loads.values()), default=0))
    plots = []
    for arm, load in loads.items():
        title, tone = _TITLES[arm]
        spans = findings.latency_by_time_bin(run, arm, load.measured_s / _CHART_COLUMNS)
        series = Series("slowest request", spans["second"].tolist(), spans["max_ms"].tolist(), tone, "columns")
        marks = [Annotation(f"p99: {format_duration(load.p99_ms)}", y=load.p99_ms, tone=tone)]
        if stall := findings.find_stall_interval(run, arm):
            marks.append(Annotation("stall", x=stall[0], until=stall[1]))
        x = Axis("when the request was due", "s", high=load.measured_s)
        plots.append(Plot(title, [series], x, y, marks, hint="slowest request, ms", height=12))
    return SideBySideCharts(plots) if plots else None


def _index_results_by_arm(run: Run) -> dict[str, Any]:
    """Return the throughput and latency of the closed and the open workload, keyed by `CLOSED_LOOP` and `OPEN_LOOP`.

    A key is missing if the run ended before that workload was measured.
    """
    by_arm = {row.arm: row for row in iter_rows(frames.headline(run))}
    return {arm: by_arm[arm] for arm in _ARM_LABELS if arm in by_arm}


def _explain_incomparable_loads(loads: dict[str, Any], stalls: dict[str, tuple[float, float]]) -> str:
    """Return why the closed-loop and the open-loop measurement cannot be compared; empty if they can."""
    if len(loads) < len(_ARM_LABELS):
        return "The run was interrupted before both loads were measured."
    if missed := [f"the {name}" for arm, name in _ARM_LABELS.items() if arm not in stalls]:
        return f"No stall occurred in the measured part of {' or '.join(missed)}."
    return "" if all(load.requests for load in loads.values()) else "One of the two load tests got no correct response."


def _describe_stall_in_p99(closed_ms: float, open_ms: float, slow_ms: float) -> tuple[str, str]:
    closed, open_value = format_duration(closed_ms), format_duration(open_ms)
    if max(closed_ms, open_ms) <= slow_ms:
        detail = f"The p99 was {closed} in a closed loop and {open_value} at a constant rate."
        return "Neither p99 shows the stall.", detail
    if closed_ms <= slow_ms:
        return f"A closed loop hides the stall: its p99 was {closed}.", f"At a constant rate the p99 was {open_value}."
    # The threshold `slow_ms` is a fraction of the stall's duration. If the stall was short, even a normal p99 exceeds
    # the threshold. To detect a hidden stall in that case too, compare the closed loop's p99 with the open workload's.
    if closed_ms < open_ms / 2:
        return f"A closed loop hides most of the stall: its p99 was {closed}.", f"At a constant rate: {open_value}."
    return f"The closed loop did not hide the stall: its p99 was {closed}.", f"At a constant rate: {open_value}."


def _build_comparison_row(label: str, measure: str, closed: float, open_value: float) -> KeyFigure:
    before, value = finite_or_none(closed), finite_or_none(open_value)
    return KeyFigure(label=label, measure=measure, before=before, value=value)


def _build_averaged_p99_follow_ups(run: Run, loads: dict[str, Any]) -> list[FollowUp]:
    if OPEN_LOOP not in loads or not loads[OPEN_LOOP].requests:
        return []
    spans = iter_rows(findings.compare_averaged_with_true_p99(run, OPEN_LOOP))
    worst = max(spans, key=lambda row: abs(math.log(row.averaged_ms / row.pooled_ms)))
    text = (
        f"No. The mean p99 of {worst.span_s:g} s spans was {format_duration(worst.averaged_ms)}; "
        f"the p99 of all requests was {format_duration(worst.pooled_ms)}."
    )
    return [FollowUp(question="Can I average percentiles?", answer=text, section="Percentiles are not averaged")]


def _warn_of_littles_law_deviation(run: Run) -> tuple[Caveat, ...]:
    """Warn if Little's law is violated in the closed loops that were run to check it (`1 user`, `16 users`, …)."""
    checks = frames.littles_law(run)
    deviations = checks.loc[checks["arm"].str.fullmatch(r"[0-9,]+ users?") & ~checks["ok"], "deviation_percent"].abs()
    if deviations.empty:
        return ()
    size = format_percent(deviations.max() / 100)
    phrase = f"Little's law is off by up to {size}: requests may be lost or mistimed"
    return (Caveat(phrase=phrase, tag="Little's law"),)


def _build_false_positive_follow_up(run: Run) -> tuple[FollowUp, tuple[str, ...]]:
    """Return a follow-up question on the A/A tests' false positives, and a note on the smallest detectable change."""
    comparisons, notes = findings.compare_server_with_itself(run), []
    false_positives, max_by_chance = int(comparisons["differs"].sum()), binomial_upper_quantile(len(comparisons))
    comparison_count = format_quantity(len(comparisons), "comparison")
    text = f"In {false_positives} of {comparison_count} the server seemed to differ from itself. "
    if comparisons.empty:
        text = "No comparison of the server with itself was finished."
    elif false_positives <= max_by_chance:
        text += f"Chance explains up to {max_by_chance}."
    else:
        text += f"Chance explains only {max_by_chance}: the confidence intervals are too narrow here."
    if len(widths := (comparisons["relative_high"] - comparisons["relative_low"]).dropna()):
        pairs = format_quantity(int(comparisons["n"].iloc[0]), "pair")
        half_width = format_abs_percent(float(widths.median()) / 2)
        notes.append(
            f"With {pairs} of rounds, a real difference of {half_width} % would be missed about half of the time."
        )
    question = FollowUp(question="Can noise look like a result?", answer=text, section="Noise: a server against itself")
    return question, tuple(notes)

"""Diagnosis of why a statement's execution time differs between the primary and a replica.

It is based on EXPLAIN (ANALYZE, BUFFERS). A cause is named only if the plans, page counts and timings show it.
"""

import itertools
import math
import statistics
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

import numpy as np
from markupsafe import Markup

from labkit._internal.number_formatting import (
    format_duration,
    format_number,
    format_quantity,
    format_two_significant_digits,
)
from labkit.analysis.html_charts import Bar, BarChart, Chart, Tone
from labkit.analysis.html_charts.markup import tag
from labkit.analysis.html_charts.notebook_output import CellOutput, build_html_output
from labkit.analysis.statistics import intervals
from labkit.results.schema.events import CONTROL_ROWS, MIN_EXPLAIN_EXECUTIONS, StatementExplained, StatementTimings

Cause = Literal[
    "no difference", "another plan", "colder cache", "visibility check", "replay conflicts", "less CPU", "cannot tell"
]
NON_CAUSES: tuple[Cause, ...] = ("no difference", "cannot tell")
_Evidence = dict[Cause, str]
"""Cause of a timing difference -> a sentence with the evidence for it. The main cause comes first."""
_DIFFERENT_FACTOR, _SIMILAR_FACTOR = 1.05, 1.15
"""Two execution times differ if the confidence interval of their ratio shows a difference of more than 5 %.

Otherwise they count as equal if the interval rules out a difference of 15 %.
"""
_BATCHES = MIN_EXPLAIN_EXECUTIONS
_PAGE_TOLERANCE = 0.1
_MIN_MS = 0.001  # the resolution of EXPLAIN's timings
_VISIBILITY_NOTE = (
    "In a sequential scan the primary trusts a page's all-visible flag. A replica does not, and checks each row."
)
_VACUUM_HINT = (
    " If the rows changed recently, try again after VACUUM (FREEZE): checking such rows costs a replica more."
)


@dataclass(frozen=True)
class TimingDiagnosis(Chart):
    """A statement's timing on the primary and on a replica, with the cause of any difference.

    A notebook displays it as a chart; `str()` returns its sentences.

    Attributes:
        ratio: the replica's time ÷ the primary's. The executions are split into six batches, and the fastest execution
            of each batch is compared. `low` and `high` are the ratio's 95 % confidence interval, NaN for fewer than six
            executions per server.
        says: a sentence that compares the times.
        because: sentences that explain `cause` and its evidence, or why the cause is unknown.
        also: further causes that the evidence supports.
        is_short_of_cpu: whether mean times show that the replica gets less CPU. `ratio` may not show that, because it
            compares the fastest executions.
    """

    measured: StatementExplained
    ratio: float
    low: float
    high: float
    cause: Cause
    says: str
    because: str
    also: tuple[Cause, ...] = ()
    is_short_of_cpu: bool = False

    def __str__(self) -> str:
        return f"{self.says} {self.because}".strip()

    def _repr_pretty_(self, printer: object, _: bool) -> None:
        printer.text(str(self))  # type: ignore[attr-defined]

    @property
    def is_ratio_known(self) -> bool:
        """Whether the confidence interval shows that the times differ, or that they are about equal."""
        return _are_times_different(self.low, self.high) or _are_times_similar(self.low, self.high)

    def build_bar_chart(self) -> BarChart:
        """Return a bar chart of the time on each server, labelled with its scan types and page count."""
        servers: list[tuple[StatementTimings, str, Tone]] = [
            (self.measured.primary, "primary", "blue"),
            (self.measured.replica, "replica", "red"),
        ]
        bars = []
        for timings, role, tone in servers:
            took_ms = _estimate_typical_ms(timings.took_ms)
            details = f"{list_scan_types(timings)}, {format_quantity(timings.hit + timings.read, 'page')}"
            bars.append(Bar(f"{timings.node}, {role}", took_ms, format_duration(took_ms), details, tone=tone))
        executions = format_quantity(len(self.measured.primary.took_ms), "turn")
        return BarChart(f"Execution time of {self.measured.statement}", bars, f"the fastest of {executions}")

    def html(self) -> Markup:
        return tag("div", self.build_bar_chart().html(), tag("p", tag("b", self.says), " ", self.because))

    def to_cell_outputs(self) -> list[CellOutput]:
        return [*self.build_bar_chart().to_cell_outputs(), build_html_output(tag("b", self.says) + f" {self.because}")]


def diagnose_replica_slowdown(measured: StatementExplained) -> TimingDiagnosis:
    """Compare a statement's executions on the primary and the replica, and find the cause of any difference."""
    primary, replica = measured.primary, measured.replica
    ratio, low, high = _estimate_time_ratio(primary.took_ms, replica.took_ms)
    times = f"{format_number(ratio, 3)} times as long"
    limits = f"{format_number(low, 3, math.floor)} to {format_number(high, 3, math.ceil)}"
    conclusion = f"The replica takes {times} ({limits})."
    evidence: _Evidence = {}
    if replica.cancelled:
        executions = format_quantity(replica.cancelled + len(replica.took_ms), "execution")
        evidence["replay conflicts"] = (
            f"Replay conflicts cancelled {replica.cancelled:,} of {executions} on {replica.node}."
        )
    if math.isnan(low):
        conclusion = "The timing comparison is inconclusive." if evidence else "Inconclusive."
        turns = format_quantity(len(primary.took_ms), "turn")
        evidence["cannot tell"] = f"There was time for only {turns}; a confidence interval needs six."
    elif _are_times_different(low, high):
        evidence |= _diagnose_timing_difference(primary, replica, low)
    elif _are_times_similar(low, high):
        conclusion = f"Both take about as long: the replica takes {ratio:.2f} times as long."
        evidence["no difference"] = ""
        if primary.plan != replica.plan:
            evidence["no difference"] = f"Yet the plans differ: {_describe_plan_difference(primary, replica)}."
    else:
        evidence["cannot tell"] = "The times vary too much to name a cause."
    if throttling := "" if "less CPU" in evidence else _describe_cpu_throttling(primary, replica):
        conclusion, evidence["less CPU"] = f"At best: {conclusion[0].lower()}{conclusion[1:]}", throttling
    cause, *other_causes = [name for name in evidence if name not in NON_CAUSES] or list(evidence)
    explanation = " ".join(filter(None, [*evidence.values(), _describe_cold_start(primary, replica)]))
    return TimingDiagnosis(
        measured, ratio, low, high, cause, conclusion, explanation, tuple(other_causes), bool(throttling)
    )


def list_scan_types(timings: StatementTimings) -> str:
    """List the scan types in the plan, such as `Seq Scan`."""
    kinds = [line.strip().partition(" Scan")[0] + " Scan" for line in timings.plan if " Scan" in line]
    return " + ".join(dict.fromkeys(kinds)) or "no scan"


def _find_fastest_per_batch(took_ms: tuple[float, ...]) -> list[float]:
    """Split the execution times into batches and return each batch's minimum, because noise only adds time."""
    return _aggregate_per_batch(took_ms, min)


def _aggregate_per_batch(took_ms: tuple[float, ...], aggregate: Callable[[list[float]], float]) -> list[float]:
    return [max(aggregate(batch.tolist()), _MIN_MS) for batch in np.array_split(took_ms, min(_BATCHES, len(took_ms)))]


def _estimate_typical_ms(took_ms: tuple[float, ...]) -> float:
    return statistics.geometric_mean(_find_fastest_per_batch(took_ms))


def _average_per_batch(took_ms: tuple[float, ...]) -> list[float]:
    return _aggregate_per_batch(took_ms, statistics.fmean)


def _estimate_time_ratio(
    before: tuple[float, ...],
    after: tuple[float, ...],
    per_batch: Callable[[tuple[float, ...]], list[float]] = _find_fastest_per_batch,
) -> tuple[float, float, float]:
    ratio, low, high = map(float, intervals.paired_ratio(per_batch(before), per_batch(after)))
    if len(before) < _BATCHES:
        return ratio, math.nan, math.nan
    # `low` is NaN if all batches had the same ratio. Treat that ratio as exact.
    return (ratio, ratio, ratio) if math.isnan(low) else (ratio, low, high)


def _are_times_different(low: float, high: float) -> bool:
    return low > _DIFFERENT_FACTOR or high < 1 / _DIFFERENT_FACTOR


def _are_times_similar(low: float, high: float) -> bool:
    return low > 1 / _SIMILAR_FACTOR and high < _SIMILAR_FACTOR


def _diagnose_timing_difference(primary: StatementTimings, replica: StatementTimings, low: float) -> _Evidence:
    slow, fast = (replica, primary) if low > 1 else (primary, replica)
    if primary.plan != replica.plan:
        return {"another plan": f"The plans differ: {_describe_plan_difference(primary, replica)}."}
    pages, fast_pages = (timings.hit + timings.read + timings.temporary for timings in (slow, fast))
    if abs(pages - fast_pages) > _PAGE_TOLERANCE * max(pages, fast_pages):
        page_counts = f"{slow.node} handles {format_quantity(pages, 'page')} and {fast.node} {fast_pages:,}"
        return {
            "cannot tell": f"Cause unknown: the plan is the same, but {page_counts}. Compare their data and work_mem."
        }
    evidence: _Evidence = {}
    if slow.read - fast.read > _PAGE_TOLERANCE * pages:
        fetches = f"{slow.node} fetches {slow.read:,} of its {pages:,} pages from outside shared_buffers"
        evidence["colder cache"] = (
            f"The plan is the same, but one cache is colder: {fetches}, {fast.node} {fast.read:,}."
        )
        if slow is replica and primary.all_visible_rows:
            evidence["colder cache"] += " The added cost of the replica's visibility checks is unknown."
    cpu, cpu_low, _ = _estimate_time_ratio(fast.control_ms, slow.control_ms)
    control = f"a statement that reads no table takes {format_number(cpu, 3)} times as long there"
    if cpu_low > _DIFFERENT_FACTOR:
        evidence["less CPU"] = f"{slow.node} gets less CPU: {control}."
    if "colder cache" in evidence:
        return evidence
    # Find out how much of the slowdown is left once the servers' different CPU speeds are factored out.
    remaining_ratio, remaining_low, _ = _estimate_time_ratio(
        _normalise_by_control_time(fast), _normalise_by_control_time(slow), list
    )
    same = "the plan and the pages are the same"
    if not remaining_low > (_DIFFERENT_FACTOR if evidence else 1):
        return evidence or {"cannot tell": f"Cause unknown: {same}, and {control}. {slow.node} may get less CPU."}
    extra_ms = _estimate_typical_ms(slow.took_ms) * (1 - 1 / remaining_ratio)
    # Rule out the replica's row visibility checks as the cause if they cannot account for `extra_ms`. The control query
    # only generates and counts rows, yet takes longer per row than a visibility check. So all checks together cost at
    # most the number of checked rows × the control query's time per row.
    if slow is primary or extra_ms > primary.all_visible_rows * _estimate_typical_ms(replica.control_ms) / CONTROL_ROWS:
        why = "" if slow is primary else ", and no sequential scan reads enough all-visible pages to explain it"
        hint = " The primary may be busier." if slow is primary else (_VACUUM_HINT if pages > 0 else "")
        reason = f"The rest is unexplained: {same}{why}." if evidence else f"Cause unknown: {same}{why}.{hint}"
        return evidence | {"cannot tell": reason}
    per_row_ns = format_two_significant_digits(1e6 * extra_ms / primary.all_visible_rows)
    rows = format_quantity(primary.all_visible_rows, "row")
    cost = f"Cost: {per_row_ns} ns for each of {rows}; frozen rows cost least."
    lead_in = "Plan, page count and CPU speed do not explain the difference."
    if evidence:
        lead_in = "Part of the gap is unexplained."
    return evidence | {"visibility check": f"{lead_in} {_VISIBILITY_NOTE} {cost}"}


def _normalise_by_control_time(timings: StatementTimings) -> tuple[float, ...]:
    """Factor out CPU speed: divide each batch's fastest time by that of the control query, which reads no table."""
    took_ms, control_ms = _find_fastest_per_batch(timings.took_ms), _find_fastest_per_batch(timings.control_ms)
    return tuple(took / control for took, control in zip(took_ms, control_ms, strict=True))


def _describe_cpu_throttling(primary: StatementTimings, replica: StatementTimings) -> str:
    """Return evidence that the replica gets less CPU on average; empty if there is none.

    CPU throttling or contention slows only some executions, so compare means, not minimums.
    """
    time_ratio, time_low, _ = _estimate_time_ratio(primary.took_ms, replica.took_ms, _average_per_batch)
    cpu_ratio, cpu_low, _ = _estimate_time_ratio(primary.control_ms, replica.control_ms, _average_per_batch)
    if not (time_low > _SIMILAR_FACTOR and cpu_low > _SIMILAR_FACTOR):
        return ""
    statement = f"the statement takes {format_number(time_ratio, 3)} times as long there"
    control = f"one that reads no table {format_number(cpu_ratio, 3)} times"
    return f"{replica.node} gets less CPU: on average {statement}, and {control}."


def _describe_plan_difference(primary: StatementTimings, replica: StatementTimings) -> str:
    """Describe the first line in which the two plans differ."""
    pairs = itertools.zip_longest(primary.plan, replica.plan, fillvalue="nothing")
    one, other = next(pair for pair in pairs if pair[0] != pair[1])
    return f"{primary.node} has {one.strip()} where {replica.node} has {other.strip()}"


def _describe_cold_start(primary: StatementTimings, replica: StatementTimings) -> str:
    """Report if the replica's first execution read far more pages from outside shared_buffers than the primary's."""
    extra_pages = replica.first_read - replica.read - (primary.first_read - primary.read)
    if extra_pages <= max(_PAGE_TOLERANCE * (replica.hit + replica.read), 10):
        return ""
    pages = format_quantity(extra_pages, "page")
    return f"On its first run, the replica also had to fetch {pages} more than the primary."

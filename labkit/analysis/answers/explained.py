"""Why a statement takes another time on a replica. A cause is named only where plans, pages and times show it."""

from __future__ import annotations

import itertools
import math
import statistics
from dataclasses import dataclass
from typing import Literal

import numpy as np
from markupsafe import Markup

from labkit.analysis.answers import digits
from labkit.analysis.charts import Bar, Bars, Chart, Tone
from labkit.analysis.charts.markup import tag
from labkit.analysis.statistics import intervals
from labkit.run.schema.events import Explained
from labkit.run.schema.explained import CONTROL_ROWS, Executions
from labkit.units import count

Cause = Literal["no difference", "another plan", "colder cache", "visibility check", "cannot tell"]
_DIFFERS, _ALIKE = 1.05, 1.15
"""A range of the ratio wholly beyond the first shows a difference; else one wholly within the second shows none."""
_PARTS = 6
_MORE_PAGES = 0.1
_LEAST_MS = 0.001  # the last digit of EXPLAIN
_VISIBILITY = (
    "In a sequential scan the primary trusts a page that is marked as visible to all. "
    "A replica does not, and checks each row."
)


@dataclass(frozen=True)
class Explanation(Chart):
    """A statement on a primary and on a replica. It shows itself in a notebook, and prints as its sentences.

    Attributes:
        ratio: the replica's time ÷ the primary's, from the fastest execution in each sixth of the turns. `low` and
            `high` are its 95 % range, NaN for fewer than six turns.
        says: how the times compare. `because`: the `cause` with its evidence, or why it cannot be told.
    """

    measured: Explained
    ratio: float
    low: float
    high: float
    cause: Cause
    says: str
    because: str

    def __str__(self) -> str:
        return f"{self.says} {self.because}".strip()

    def _repr_pretty_(self, printer: object, _: bool) -> None:
        printer.text(str(self))  # type: ignore[attr-defined]

    @property
    def is_ratio_known(self) -> bool:
        """Whether the times are shown to differ, or to be alike."""
        return _differ(self.low, self.high) or _alike(self.low, self.high)

    def bars(self) -> Bars:
        """The time on each server, beside the scans of its plan and its pages."""
        sides: list[tuple[Executions, str, Tone]] = [
            (self.measured.primary, "primary", "blue"),
            (self.measured.replica, "replica", "red"),
        ]
        bars = []
        for side, role, tone in sides:
            took_ms, small = _typical(side.took_ms), f"{scans(side)}, {count(side.hit + side.read, 'page')}"
            bars.append(Bar(f"{side.node}, {role}", took_ms, digits.duration(took_ms), small, tone=tone))
        turns = count(len(self.measured.primary.took_ms), "turn")
        return Bars(f"Execution time of {self.measured.statement}", bars, f"the fastest ones of {turns}")

    def html(self) -> Markup:
        return tag("div", self.bars().html(), tag("p", tag("b", self.says), " ", self.because))


def explanation(measured: Explained) -> Explanation:
    """What these executions show."""
    primary, replica = measured.primary, measured.replica
    ratio, low, high = _ratio(primary.took_ms, replica.took_ms)
    times = f"{digits.figure(ratio, 3)} times as long"
    says = (
        f"On the replica it takes {times} ({digits.figure(low, 3, math.floor)} to {digits.figure(high, 3, math.ceil)})."
    )
    cause: Cause = "cannot tell"
    if math.isnan(low):
        says, because = "Cannot tell.", f"There was time for {count(len(primary.took_ms), 'turn')}; a range takes six."
    elif _differ(low, high):
        cause, because = _cause(primary, replica, low)
    elif _alike(low, high):
        cause, says = "no difference", f"It takes about as long on both: on the replica {times}."
        because = "" if primary.plan == replica.plan else f"Yet the plans differ: {_plans(primary, replica)}."
    else:
        because = "The times scatter too much to tell whether they differ."
    return Explanation(measured, ratio, low, high, cause, says, f"{because} {_at_first(primary, replica)}".strip())


def scans(side: Executions) -> str:
    """The kinds of scans in its plan: `Seq Scan`."""
    kinds = [line.strip().partition(" Scan")[0] + " Scan" for line in side.plan if " Scan" in line]
    return " + ".join(dict.fromkeys(kinds)) or "no scan"


def _fastest(took_ms: tuple[float, ...]) -> list[float]:
    """Of each part of the turns. Other programs only ever add time, so the fastest execution says most."""
    return [max(float(part.min()), _LEAST_MS) for part in np.array_split(took_ms, min(_PARTS, len(took_ms)))]


def _typical(took_ms: tuple[float, ...]) -> float:
    return statistics.geometric_mean(_fastest(took_ms))


def _ratio(before: tuple[float, ...], after: tuple[float, ...]) -> tuple[float, float, float]:
    middle, low, high = map(float, intervals.ratio_of_pairs(_fastest(before), _fastest(after)))
    if len(before) < _PARTS:
        return middle, math.nan, math.nan
    return (middle, middle, middle) if math.isnan(low) else (middle, low, high)  # alike to EXPLAIN's last digit


def _differ(low: float, high: float) -> bool:
    return low > _DIFFERS or high < 1 / _DIFFERS


def _alike(low: float, high: float) -> bool:
    return low > 1 / _ALIKE and high < _ALIKE


def _cause(primary: Executions, replica: Executions, low: float) -> tuple[Cause, str]:
    slow, fast = (replica, primary) if low > 1 else (primary, replica)
    if primary.plan != replica.plan:
        return "another plan", f"The plans differ: {_plans(primary, replica)}."
    pages, others = (side.hit + side.read + side.temporary for side in (slow, fast))
    if abs(pages - others) > _MORE_PAGES * max(pages, others):
        differ = f"{slow.node} handles {count(pages, 'page')} and {fast.node} {others:,}"
        return "cannot tell", f"Cannot tell why: the plan is the same, but {differ}. Compare their data and work_mem."
    if slow.read - fast.read > _MORE_PAGES * pages:
        fetches = f"{slow.node} fetches {slow.read:,} of its {pages:,} pages from outside shared_buffers"
        return "colder cache", f"The plan is the same, but one cache is colder: {fetches}, {fast.node} {fast.read:,}."
    same = "the plan and the pages are the same"
    if slow is primary:
        return "cannot tell", f"Cannot tell why: {same}. The primary may be busier."
    if (control := min(replica.control_ms) / max(min(primary.control_ms), _LEAST_MS)) >= low:
        too = f"a statement that reads no table takes {digits.figure(control, 3)} times as long there"
        return "cannot tell", f"Cannot tell why: {same}, and {too}. The replica may get less CPU."
    extra_ms = _typical(replica.took_ms) - _typical(primary.took_ms)
    # Checking a row costs less than making one and counting it, as the control does. More than that has another cause.
    if not 0 < extra_ms <= primary.all_visible_rows * _typical(replica.control_ms) / CONTROL_ROWS:
        return "cannot tell", f"Cannot tell why: {same}, and no sequential scan is large enough to explain it."
    each_ns = digits.rough(1e6 * extra_ms / primary.all_visible_rows)
    cost = f"That is {each_ns} ns for each of {count(primary.all_visible_rows, 'row')}."
    return "visibility check", f"The plan, the pages and the speed of the CPU do not explain it. {_VISIBILITY} {cost}"


def _plans(primary: Executions, replica: Executions) -> str:
    """Where they part."""
    pairs = itertools.zip_longest(primary.plan, replica.plan, fillvalue="nothing")
    one, other = next(pair for pair in pairs if pair[0] != pair[1])
    return f"{primary.node} has {one.strip()} where {replica.node} has {other.strip()}"


def _at_first(primary: Executions, replica: Executions) -> str:
    """The turns warm a cache, so one that was colder before them shows only in the first execution."""
    more = replica.first_read - replica.read - (primary.first_read - primary.read)
    if more <= max(_MORE_PAGES * (replica.hit + replica.read), 10):
        return ""
    return f"The first time, the replica also had to fetch {count(more, 'page')} more than the primary."

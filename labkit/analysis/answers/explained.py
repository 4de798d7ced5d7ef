"""Why a statement takes another time on a replica. A cause is named only where plans, pages and times show it."""

from __future__ import annotations

import itertools
import math
import statistics
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

import numpy as np
from markupsafe import Markup

from labkit._internal.units import count
from labkit.analysis.answers import digits
from labkit.analysis.charts import Bar, Bars, Chart, Tone
from labkit.analysis.charts.markup import tag
from labkit.analysis.charts.notebook import Output, html_output
from labkit.analysis.statistics import intervals
from labkit.results.schema.events import Explained
from labkit.results.schema.explained import CONTROL_ROWS, FEWEST_TURNS, Executions

Cause = Literal[
    "no difference", "another plan", "colder cache", "visibility check", "replay conflicts", "less CPU", "cannot tell"
]
UNNAMED: tuple[Cause, ...] = ("no difference", "cannot tell")
_Found = dict[Cause, str]
"""Causes with their evidence, the main one first."""
_DIFFERS, _ALIKE = 1.05, 1.15
"""A range of the ratio wholly beyond the first shows a difference; else one wholly within the second shows none."""
_PARTS = FEWEST_TURNS
_MORE_PAGES = 0.1
_LEAST_MS = 0.001  # the last digit of EXPLAIN
_VISIBILITY = (
    "In a sequential scan the primary trusts a page that is marked as visible to all. "
    "A replica does not, and checks each row."
)
_RECENT = " If its rows have changed lately, try again after VACUUM (FREEZE): checking such rows costs a replica more."


@dataclass(frozen=True)
class Explanation(Chart):
    """A statement on a primary and on a replica. It shows itself in a notebook, and prints as its sentences.

    Attributes:
        ratio: the replica's time ÷ the primary's, from the fastest execution in each sixth of the turns. `low` and
            `high` are its 95 % range, NaN for fewer than six turns.
        says: how the times compare. `because`: the `cause` with its evidence, or why it cannot be told.
        also: further causes that are shown.
        is_held_up: whether "less CPU" is the replica's and shows only in the means, whatever the `ratio` says.
    """

    measured: Explained
    ratio: float
    low: float
    high: float
    cause: Cause
    says: str
    because: str
    also: tuple[Cause, ...] = ()
    is_held_up: bool = False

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

    def outputs(self) -> list[Output]:
        return [*self.bars().outputs(), html_output(tag("b", self.says) + f" {self.because}")]


def explanation(measured: Explained) -> Explanation:
    """What these executions show."""
    primary, replica = measured.primary, measured.replica
    ratio, low, high = _ratio(primary.took_ms, replica.took_ms)
    times = f"{digits.figure(ratio, 3)} times as long"
    says = (
        f"On the replica it takes {times} ({digits.figure(low, 3, math.floor)} to {digits.figure(high, 3, math.ceil)})."
    )
    found: _Found = {}
    if replica.cancelled:
        tries = count(replica.cancelled + len(replica.took_ms), "execution")
        found["replay conflicts"] = f"Replay conflicts ended {replica.cancelled:,} of {tries} on {replica.node}."
    if math.isnan(low):
        says = "Cannot tell how the times compare." if found else "Cannot tell."
        found["cannot tell"] = f"There was time for {count(len(primary.took_ms), 'turn')}; a range takes six."
    elif _differ(low, high):
        found |= _causes(primary, replica, low)
    elif _alike(low, high):
        says = f"It takes about as long on both: on the replica {ratio:.2f} times as long."
        found["no difference"] = (
            "" if primary.plan == replica.plan else f"Yet the plans differ: {_plans(primary, replica)}."
        )
    else:
        found["cannot tell"] = "The times scatter too much to name a cause."
    if held_up := "" if "less CPU" in found else _held_up(primary, replica):
        says, found["less CPU"] = f"At best: {says[0].lower()}{says[1:]}", held_up
    cause, *also = [each for each in found if each not in UNNAMED] or list(found)
    because = " ".join(filter(None, [*found.values(), _at_first(primary, replica)]))
    return Explanation(measured, ratio, low, high, cause, says, because, tuple(also), bool(held_up))


def scans(side: Executions) -> str:
    """The kinds of scans in its plan: `Seq Scan`."""
    kinds = [line.strip().partition(" Scan")[0] + " Scan" for line in side.plan if " Scan" in line]
    return " + ".join(dict.fromkeys(kinds)) or "no scan"


def _fastest(took_ms: tuple[float, ...]) -> list[float]:
    """Of each part of the turns. Other programs only ever add time, so the fastest execution says most."""
    return _of_parts(took_ms, min)


def _of_parts(took_ms: tuple[float, ...], one: Callable[[list[float]], float]) -> list[float]:
    return [max(one(part.tolist()), _LEAST_MS) for part in np.array_split(took_ms, min(_PARTS, len(took_ms)))]


def _typical(took_ms: tuple[float, ...]) -> float:
    return statistics.geometric_mean(_fastest(took_ms))


def _means(took_ms: tuple[float, ...]) -> list[float]:
    return _of_parts(took_ms, statistics.fmean)


def _ratio(
    before: tuple[float, ...],
    after: tuple[float, ...],
    of_parts: Callable[[tuple[float, ...]], list[float]] = _fastest,
) -> tuple[float, float, float]:
    middle, low, high = map(float, intervals.ratio_of_pairs(of_parts(before), of_parts(after)))
    if len(before) < _PARTS:
        return middle, math.nan, math.nan
    return (middle, middle, middle) if math.isnan(low) else (middle, low, high)  # alike to EXPLAIN's last digit


def _differ(low: float, high: float) -> bool:
    return low > _DIFFERS or high < 1 / _DIFFERS


def _alike(low: float, high: float) -> bool:
    return low > 1 / _ALIKE and high < _ALIKE


def _causes(primary: Executions, replica: Executions, low: float) -> _Found:
    slow, fast = (replica, primary) if low > 1 else (primary, replica)
    if primary.plan != replica.plan:
        return {"another plan": f"The plans differ: {_plans(primary, replica)}."}
    pages, others = (side.hit + side.read + side.temporary for side in (slow, fast))
    if abs(pages - others) > _MORE_PAGES * max(pages, others):
        differ = f"{slow.node} handles {count(pages, 'page')} and {fast.node} {others:,}"
        return {"cannot tell": f"Cannot tell why: the plan is the same, but {differ}. Compare their data and work_mem."}
    found: _Found = {}
    if slow.read - fast.read > _MORE_PAGES * pages:
        fetches = f"{slow.node} fetches {slow.read:,} of its {pages:,} pages from outside shared_buffers"
        found["colder cache"] = f"The plan is the same, but one cache is colder: {fetches}, {fast.node} {fast.read:,}."
        if slow is replica and primary.all_visible_rows:
            found["colder cache"] += " Cannot tell how much the replica's check of each row adds."
    cpu, cpu_low, _ = _ratio(fast.control_ms, slow.control_ms)
    control = f"a statement that reads no table takes {digits.figure(cpu, 3)} times as long there"
    if cpu_low > _DIFFERS:
        found["less CPU"] = f"{slow.node} gets less CPU: {control}."
    if "colder cache" in found:
        return found
    # What is left when each time is counted in the control's of the same server and part.
    rest, rest_low, _ = _ratio(_in_controls(fast), _in_controls(slow), list)
    same = "the plan and the pages are the same"
    if not rest_low > (_DIFFERS if found else 1):
        return found or {"cannot tell": f"Cannot tell why: {same}, and {control}. It may get less CPU."}
    extra_ms = _typical(slow.took_ms) * (1 - 1 / rest)
    # Checking a row costs less than making one and counting it, as the control does. More than that has another cause.
    if slow is primary or extra_ms > primary.all_visible_rows * _typical(replica.control_ms) / CONTROL_ROWS:
        why = "" if slow is primary else ", and no sequential scan meets enough all-visible pages to explain it"
        perhaps = " The primary may be busier." if slow is primary else _RECENT * (pages > 0)
        said = f"Cannot tell the rest: {same}{why}." if found else f"Cannot tell why: {same}{why}.{perhaps}"
        return found | {"cannot tell": said}
    each_ns = digits.rough(1e6 * extra_ms / primary.all_visible_rows)
    cost = f"That is {each_ns} ns for each of {count(primary.all_visible_rows, 'row')}; frozen rows cost least."
    left = (
        "That does not explain all of it."
        if found
        else "The plan, the pages and the speed of the CPU do not explain it."
    )
    return found | {"visibility check": f"{left} {_VISIBILITY} {cost}"}


def _in_controls(side: Executions) -> tuple[float, ...]:
    return tuple(
        took / control for took, control in zip(_fastest(side.took_ms), _fastest(side.control_ms), strict=True)
    )


def _held_up(primary: Executions, replica: Executions) -> str:
    """A limit on the CPU, or another program, lets some executions through at full speed: it shows in the means."""
    took, took_low, _ = _ratio(primary.took_ms, replica.took_ms, _means)
    cpu, cpu_low, _ = _ratio(primary.control_ms, replica.control_ms, _means)
    if not (took_low > _ALIKE and cpu_low > _ALIKE):
        return ""
    times = f"{digits.figure(took, 3)} times as long there, and one that reads no table {digits.figure(cpu, 3)} times"
    return f"{replica.node} gets less CPU: on average the statement takes {times}."


def _plans(primary: Executions, replica: Executions) -> str:
    """Where the two plans differ."""
    pairs = itertools.zip_longest(primary.plan, replica.plan, fillvalue="nothing")
    one, other = next(pair for pair in pairs if pair[0] != pair[1])
    return f"{primary.node} has {one.strip()} where {replica.node} has {other.strip()}"


def _at_first(primary: Executions, replica: Executions) -> str:
    """The turns warm a cache, so one that was colder before them shows only in the first execution."""
    more = replica.first_read - replica.read - (primary.first_read - primary.read)
    if more <= max(_MORE_PAGES * (replica.hit + replica.read), 10):
        return ""
    return f"The first time, the replica also had to fetch {count(more, 'page')} more than the primary."

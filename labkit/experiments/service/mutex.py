"""Whether the mutex of a round-robin can explain the loss that the original report blamed on it."""

from __future__ import annotations

import math
from dataclasses import dataclass

import pandas as pd

from labkit._internal import names
from labkit._internal.names import Policy
from labkit.analysis import frames
from labkit.analysis.answers import digits
from labkit.analysis.frames.rows import each
from labkit.analysis.statistics import compare, intervals
from labkit.analysis.statistics.queueing import least_added_s
from labkit.analysis.words import Words, count, instead, number, span
from labkit.experiments.service.attribution import change_of
from labkit.results.schema.events import PickCost
from labkit.results.store import Run

LOCKED: Policy = "round-robin-locked"


@dataclass(frozen=True)
class MutexRates:
    """Requests/s of the original's get-user test, read from the primary, and through the mutex from replicas."""

    before_per_s: float
    after_per_s: float

    @property
    def lost(self) -> float:
        """The share of throughput that was lost."""
        return 1 - self.after_per_s / self.before_per_s

    @property
    def needed_ns(self) -> float:
        """What the mutex must have added to each request, at least, to cost that."""
        return 1e9 * least_added_s(self.before_per_s, self.after_per_s)


def claim() -> MutexRates:
    """Raises RunUnreadable if the original report's figures are missing."""
    rates = frames.reference().set_index(["workload", "arm"])["requests_per_s"]
    before, after = (float(rates[names.GET_USER, arm]) for arm in compare.ARMS)
    return MutexRates(before, after)


def table(run: Run) -> pd.DataFrame:
    """What a pick of each policy costs (median, 95 % interval), and how many times that the original's loss needs."""
    needed_ns = claim().needed_ns
    rows: dict[str, dict[str, str]] = {}
    for cost in run.events_of(PickCost):
        middle, low, high = intervals.median(cost.pick_ns)
        by = _by(cost)
        rows.setdefault(cost.policy, {}).update(
            {
                f"a pick {by}, ns": f"{number(float(middle))} ({span(float(low), float(high))})",
                f"needed, times a pick {by}": number(needed_ns / float(middle)),
            }
        )
    if not rows:
        return instead("timed picks", "none")
    if any(pair.arm in rows for pair in compare.comparisons(run)):
        for row in each(compare.arms(run, ["requests_per_s"])):
            if row.arm in rows:
                rows[row.arm][f"requests/s against {row.against}"] = change_of(row)
    return Words(pd.DataFrame.from_dict(rows, orient="index").fillna(""))


def slowest_pick_ns(run: Run) -> float | None:
    """The upper limit of what a pick with the mutex takes; None if none was timed."""
    locked = [cost.pick_ns for cost in run.events_of(PickCost) if cost.policy == LOCKED]
    return max((digits.known(float(intervals.median(ns)[2])) or max(ns) for ns in locked), default=None)


def note(run: Run) -> list[str]:
    """How much of the original's loss a mutex explains, by the slowest picks; empty if none was timed."""
    if (most_ns := slowest_pick_ns(run)) is None:
        return []
    original = claim()
    explained = most_ns / original.needed_ns
    says = f"explains at most {digits.percent(explained, math.ceil)} of" if explained < 1 else "may explain"
    return [
        f"A mutex {says} the original report's loss of {digits.percent(original.lost)}: that needs "
        f"{digits.figure(original.needed_ns / 1e3, 2)} µs a request, and a pick takes up to "
        f"{digits.figure(most_ns / 1e3, 2, math.ceil)} µs."
    ]


def _by(cost: PickCost) -> str:
    return "alone" if cost.threads == 1 else f"by {count(cost.threads, 'thread')} at once"

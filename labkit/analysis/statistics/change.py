"""The change of a figure from a baseline to a candidate, with its confidence interval. Every estimator returns one."""

import math
from enum import Enum
from typing import Any, Literal, NamedTuple

from labkit.results.schema.answer import ChangeVerdict, judge_change

COMPARISON_COLUMNS = [
    "baseline",
    "other",
    "difference",
    "low",
    "high",
    "relative",
    "relative_low",
    "relative_high",
    "n",
]


class IntervalKind(Enum):
    """The observations from which a confidence interval comes. The value completes "It comes from"."""

    WITHIN_RUN = "the rounds or turns of one run, and omits the noise between runs"
    PAIRED_RUNS = "pairs of runs, so drift between the pairs cancels (labkit.compare does not pair runs)"
    """The arms of each run are a pair, and have alternated within it."""
    PAIRS_IN_BOTH_ORDERS = "pairs of runs in both orders, which reduces drift (labkit.compare does not pair runs)"
    PAIRS_IN_ONE_ORDER = (
        "pairs of runs in a fixed order, in which a steady drift looks like a change "
        "(labkit.compare does not pair runs)"
    )
    UNPAIRED_RUNS = "unpaired runs, as in labkit.compare; for runs that alternated, pass paired=True"


class Change(NamedTuple):
    """A figure of a baseline and of a candidate, and the relative change with its 95 % CI. Unknown values are NaN.

    A run's summary shows a change as a `KeyFigure`, which `paired_changes.build_change_row` builds.
    """

    baseline: float
    other: float
    relative: float = math.nan  # other ÷ baseline − 1
    relative_low: float = math.nan
    relative_high: float = math.nan
    n: int = 0  # the number of observations: paired rounds, batches of turns, or the smaller group's rounds or runs
    by_round: tuple[float, ...] = ()  # the relative change in each paired round or batch
    source: Literal["rounds", "turns", "separate turns"] = "rounds"
    kind: IntervalKind | None = None  # only from `load_comparison.estimate_change`, which chooses among estimators
    is_separated: bool = False  # whether one imported log clearly beats the other throughout; see `segment_ranges`
    is_range: bool = False  # whether the limits are the range of those logs' segments, instead of a CI

    @property
    def interval(self) -> tuple[float, float] | None:
        return None if math.isnan(self.relative_low) else (self.relative_low, self.relative_high)

    @property
    def verdict(self) -> ChangeVerdict:
        return judge_change(self.relative, self.relative_low, self.relative_high)

    def to_columns(self) -> dict[str, Any]:
        """Return the values of `COMPARISON_COLUMNS`."""
        baseline, other, relative, low, high, n = self[:6]
        values = (baseline, other, other - baseline, baseline * low, baseline * high, relative, low, high, n)
        return dict(zip(COMPARISON_COLUMNS, values, strict=True))

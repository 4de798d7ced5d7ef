"""Rows of paired rounds, and what their ranges show of a gain."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit._internal.units import count, named
from labkit.analysis import frames
from labkit.analysis.answers import digits
from labkit.analysis.frames import interleaved_turns, searches
from labkit.analysis.frames.recorded import counted
from labkit.analysis.statistics import intervals
from labkit.results.schema.answer import MOST_SHORT, Better, Row
from labkit.results.store import Run

MOST_ROWS = 6
"""The most rows that an answer has."""
TOO_WIDE = 0.3
"""A range that holds both no change and a gain of this share tells too little for "no gain shown"."""
MEASURES: dict[str, tuple[str, Better]] = {
    "requests_per_s": ("requests/s", "more"),
    "p50_ms": ("p50, ms", "less"),
    "p99_ms": ("p99, ms", "less"),
}


def paired(
    label: str, measure: str, better: Better, before: npt.ArrayLike, after: npt.ArrayLike, widened_by: float = 1.0
) -> Row:
    """Figures of the same rounds on two sides. Its values are geometric means, so they agree with its change."""
    sides = [np.asarray(side, dtype=np.float64) for side in (before, after)]
    limits = intervals.widened(intervals.ratio_of_pairs(*sides), widened_by)
    middle, low, high = (digits.known(float(limit) - 1) for limit in limits)
    both = (sides[0] > 0) & (sides[1] > 0)
    return Row(
        label=label,
        measure=measure,
        before=typical(sides[0]),
        value=typical(sides[1]),
        change=None if low is None else middle,
        low=low,
        high=high,
        better=better,
        rounds=tuple(round(float(ratio) - 1, 4) for ratio in sides[1][both] / sides[0][both]),
    )


def typical(values: npt.ArrayLike) -> float | None:
    """The geometric mean; the plain one where some value is zero."""
    sample = np.asarray(values, dtype=np.float64)
    sample = sample[~np.isnan(sample)]
    if not len(sample):
        return None
    return float(np.exp(np.log(sample).mean()) if (sample > 0).all() else sample.mean())


def widening(run: Run) -> float:
    """How many times as wide the ranges of a run's changes are."""
    return max((block.widening for block in counted(run)), default=1.0)


def of_arms(run: Run, arm: str, against: str, metric: str) -> list[Row]:
    """A row for each workload that both arms of a run measured in the same rounds. `metric`: one of `MEASURES`.

    If the arms also took turns, the change of throughput is that of the turns, and the values are those of the rounds.
    """
    rounds, rows = frames.rounds(run), []
    widened_by = widening(run)
    for workload, blocks in rounds.groupby("workload", sort=False):
        before, after = pairs(blocks, arm, against, metric)
        if not len(before):
            continue
        label = searches.label(run, str(workload))
        if metric == "requests_per_s" and (rates := interleaved_turns.paired_rates(run, str(workload), arm, against)):
            row = paired(label, *MEASURES[metric], *rates)
            rows.append(row.changed(before=typical(before), value=typical(after), interleaved=True))
        else:
            rows.append(paired(label, *MEASURES[metric], before, after, widened_by))
    return rows


def rate_beside_ratio(row: Row) -> str:
    """Label a ratio with its rate; not if the ratio is from turns, which the rate of continuous load may contradict."""
    return "" if row.interleaved else f"{digits.figure(row.value)}/s"


def worth_drawing(rows: Sequence[Row]) -> Sequence[Row]:
    """Leave out the rows without a confidence interval where interleaved turns gave others one."""
    return [row for row in rows if row.low is not None] if any(row.interleaved for row in rows) else rows


def pairs(blocks: pd.DataFrame, arm: str, against: str, metric: str) -> tuple[pd.Series[float], pd.Series[float]]:
    """A figure of `against` and of `arm` in the rounds that both have. `blocks`: one workload of `frames.rounds`."""
    before, after = (blocks[blocks["arm"] == name].groupby("round")[metric].first() for name in (against, arm))
    both = before.index.intersection(after.index)
    return before[both], after[both]


@dataclass(frozen=True)
class Gain:
    """What some rows of one measure show together, in the words of an Answer."""

    shown: Literal["gain", "some gain", "no gain", "some loss", "loss", "nothing"]
    says: str
    adds: str
    short: str


def gain(rows: Sequence[Row], what: str = "reads", where: str = "on this machine") -> Gain:
    """The answer to "is it better?". `what` is the measure as a sentence names it: `reads`, `p99 latency`."""
    ranged = [row for row in rows if row.low is not None and row.high is not None]
    if not rows or len(ranged) < len(rows):
        n = min((len(row.rounds) for row in rows if row not in ranged), default=0)
        return Gain("nothing", "Cannot tell.", no_range(n), "cannot tell")
    better, worse = ([row for row in rows if row.shows == shows] for shows in ("better", "worse"))
    least = min(_gains(row)[0] for row in rows)
    most = max(_gains(row)[1] for row in rows)
    if len(better) == len(rows):
        said = _by(rows, what)
        return Gain("gain", f"Yes: {said}.", f"The gain is at least {_size(least, math.floor)}.", said)
    if len(worse) == len(rows):
        said = _by(rows, what)
        return Gain("loss", f"No: {said}.", f"The loss is at least {_size(most, math.floor)}.", said)
    unmoved = [row for row in rows if row.shows == "nothing"]
    if better:
        said = f"{_by(better, what)} for {_named(better)}"
        other = f"{_named(worse)}: {_by(worse, what)}" if worse else f"{_named(unmoved)}: no gain is shown"
        return Gain("some gain", f"In part: {said}.", f"For {other}.", said)
    if worse:
        said, rest = f"{_by(worse, what)} for {_named(worse)}", gain(unmoved).short
        return Gain("some loss", f"{said}.", f"For {_named(unmoved)}: {rest}.", said)
    return Gain("nothing" if most >= TOO_WIDE else "no gain", *not_shown("gain", rows, most, where))


def not_shown(what: str, rows: Sequence[Row], most: float, where: str, of: str = "") -> tuple[str, str, str]:
    """`says`, `adds` and `short` where no range shows `what`, such as a gain; `most` is the largest that one allows."""
    limits = digits.change_range(min(row.low or 0.0 for row in rows), max(row.high or 0.0 for row in rows))
    if most >= TOO_WIDE:
        between = limits.replace("…", "and")
        return "Cannot tell.", f"The change{of} lies between {between} %.", f"cannot tell ({limits} %)"
    under = f"If there is one {where}, it is under {_size(max(most, 0.001), math.ceil)}."
    return f"No {what} shown.", under, f"no {what} shown ({limits} %)"


def listed(rows: Sequence[Row]) -> str:
    """`get-user +2 % (−6 … +11), search-users …`."""
    return ", ".join(
        f"{_named([row])} "
        + (f"{digits.change(row.change)} ({digits.range_of(row)})" if row.low is not None else "no range")
        for row in rows
    )


def no_range(n: int, unit: str = "round") -> str:
    """Why so many rounds, or runs, show nothing."""
    if not n:
        return f"No {unit} gave figures to compare."
    if n >= intervals.FEWEST:
        return f"The {unit}s give no range: one has no figure, or all are alike."
    return f"{count(n, unit)} {'gives' if n == 1 else 'give'} no range; it takes {intervals.FEWEST}."


def fitted(short: str) -> str:
    """For a list: names that users gave may be of any length."""
    return short if len(short) <= MOST_SHORT else f"{short[: MOST_SHORT - 1]}…"


def _gains(row: Row) -> tuple[float, float]:
    """The least and the most that its range leaves of a gain."""
    low, high = row.low or 0.0, row.high or 0.0
    return (low, high) if row.better == "more" else (-high, -low)


def _size(share: float, rounding: digits.Rounding) -> str:
    return f"{digits.points(share, rounding)} %"


def _by(rows: Sequence[Row], what: str) -> str:
    """`12 % more reads`, `3 to 7 % lower p99 latency`, of rows that changed in one direction."""
    sizes = digits.span((abs(row.change or 0.0) for row in rows), digits.points)
    up, down = ("more", "fewer") if rows[0].better == "more" else ("higher", "lower")
    return f"{sizes} % {up if (rows[0].change or 0) > 0 else down} {what}"


def _named(rows: Sequence[Row]) -> str:
    return named([row.label.partition(",")[0] for row in rows], "load")

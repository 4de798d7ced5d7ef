"""Rows of an answer as a picture: each change with its 95 % range, and a dot for each round."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass

from markupsafe import Markup

from labkit.analysis.answers import digits
from labkit.analysis.answers.drift import drift_note
from labkit.analysis.charts.markup import Chart, Tone, at, legend, tag
from labkit.analysis.charts.scales import Scale
from labkit.results.schema.answer import Row

_TITLES = {
    "requests/s": "Requests per second",
    "mean, ms": "Mean latency, ms",
    "p50, ms": "Median latency, ms",
    "p99, ms": "Latency of the slowest 1 % (p99), ms",
}
_CHANGE = Markup("change,<br>95 % range")
_BETTER = {"more": "more is better →", "less": "← less is better", None: ""}
_TONES: dict[str, Tone] = {"better": "blue", "worse": "red", "nothing": "grey"}


@dataclass(frozen=True)
class Changes(Chart):
    """`sides` name what is compared; `unit` is what a dot stands for."""

    rows: Sequence[Row]
    sides: tuple[str, str]
    unit: str = "round"

    def html(self) -> Markup:
        scale, in_turns = self.scale(), any(row.interleaved for row in self.rows)
        # A label at the very edge would run into the name beside it.
        inner = [tick for tick in scale.ticks(5) if 0.04 < scale.share(tick) < 0.96]
        ticks = [tag("span", change_tick(tick), style=at(left=scale.share(tick))) for tick in inner]
        names = [tag("span.n", side) for side in self.sides]
        parts = [
            tag(
                "div.head",
                tag("span", "" if in_turns else f"in a typical {self.unit}"),
                names,
                tag("span.track", ticks),
                tag("span.n", _CHANGE),
            )
        ]
        for (measure, better), rows in itertools.groupby(self.rows, lambda row: (row.measure, row.better)):
            parts.append(tag("div.measure", measure_title(measure), " ", tag("small", _BETTER[better])))
            parts += [_row(row, scale) for row in rows]
        keys = [("95 % range: grey if it includes “same”", "range")] * any(row.low is not None for row in self.rows)
        units = dict.fromkeys("batch of turns" if row.interleaved else self.unit for row in self.rows if row.rounds)
        keys += [(f"one {' or '.join(units)}", "round")] * bool(units)
        return tag("figure.changes", parts, legend(keys), [tag("small", note) for note in drift_note(self.rows)])

    def scale(self) -> Scale:
        """All ranges, and the rounds that lie near them."""
        limits = [limit for row in self.rows for limit in (row.low, row.high) if limit is not None]
        rounds = [each for row in self.rows for each in row.rounds]
        low, high = min([-0.05, *(limits or rounds)]), max([0.05, *(limits or rounds)])
        room = high - low
        near = [each for each in rounds if low - room / 2 <= each <= high + room / 2]
        return Scale(min([low, *near]) - room / 12, max([high, *near]) + room / 12)


def measure_title(measure: str) -> str:
    return _TITLES.get(measure, measure)


def row_tone(row: Row) -> Tone:
    return _TONES[row.shows]


def change_tick(share: float) -> str:
    return digits.change(share) if abs(share) > 1e-9 else "same"


def _row(row: Row, scale: Scale) -> Markup:
    drawn = [tag("i.zero", style=at(left=scale.share(0)))]
    if row.low is not None and row.high is not None:
        left = scale.share(row.low)
        drawn.append(tag("i.range", style=at(left=left, width=scale.share(row.high) - left)))
    for each in row.rounds:
        beyond = "" if scale.low <= each <= scale.high else "beyond"
        drawn.append(tag(f"i.round.{beyond}", style=at(left=scale.share(each)), title=digits.change(each)))
    if row.change is not None:
        drawn.append(tag("i.middle", style=at(left=scale.share(row.change)), title=digits.change(row.change)))
    return tag(
        f"div.row.{row_tone(row)}",
        tag("span", row.label),
        tag("span.n.before", digits.figure(row.before)),
        tag("span.n", digits.figure(row.value)),
        tag("span.track", drawn),
        tag("span.n.change", digits.change(row.change), tag("small", digits.range_of(row))),
    )

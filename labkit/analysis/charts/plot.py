"""Lines, dots and columns over two axes. Shapes are SVG that stretches; words are HTML, and keep their size."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Literal

from markupsafe import Markup

from labkit.analysis.answers.digits import figure
from labkit.analysis.charts.labels import placed
from labkit.analysis.charts.markup import Chart, Tone, at, legend, tag, titled
from labkit.analysis.charts.scales import Axis, Scale, tick

Shape = Literal["line", "dashed", "dotted", "dots", "line and dots", "columns"]
_SIZE = 10_000  # of the drawing, in both directions
_TALL = 14  # lines of text: from here on there is room for more ticks along y


@dataclass(frozen=True)
class Series:
    """Points of one kind. NaN breaks a line. Columns are as wide as the least step of x, and later ones cover earlier.

    `low` and `high` give each point a range, `labels` words beside it.
    """

    name: str
    x: Sequence[float]
    y: Sequence[float]
    tone: Tone = "blue"
    shape: Shape = "line"
    low: Sequence[float] = ()
    high: Sequence[float] = ()
    labels: Sequence[str] = ()


@dataclass(frozen=True)
class Mark:
    """Words at a place: a line at `x` or at `y`, or with `until` the span from `x` to there."""

    text: str
    x: float | None = None
    y: float | None = None
    until: float | None = None
    tone: Tone = "grey"


@dataclass(frozen=True)
class Plot(Chart):
    """The title says what the y axis shows. `height` is in lines of text. `dividers` are faint lines at these x."""

    title: str
    series: Sequence[Series]
    x: Axis
    y: Axis = field(default_factory=Axis)
    marks: Sequence[Mark] = ()
    hint: str = ""
    height: float = 14
    dividers: Sequence[float] = ()

    def html(self) -> Markup:
        below = tag("div.foot", keys(self.series) if len(self.series) > 1 else "", tag("span.axis", self.x.label))
        return titled("plot", self.title, self.area(), below, hint=self.hint)

    def scales(self) -> tuple[Scale, Scale]:
        """Return the scales of x and y, which take in all series and marks."""
        xs = [*(x for each in self.series for x in each.x), *(x for m in self.marks for x in (m.x, m.until))]
        ys = [*(y for each in self.series for y in (*each.y, *each.high)), *(mark.y for mark in self.marks)]
        return self.x.scale(xs, room=0.04), self.y.scale(ys, room=0.14 if self.marks else 0.06)

    def area(self, ticks: int = 6) -> Markup:
        """Axes and shapes, with so many ticks along x at most. A report's script reads values off its scales."""
        x, y = self.scales()
        levels = 6 if self.height >= _TALL else 4
        dividers = "".join(f"M{_SIZE * x.share(each):.0f} 0V{_SIZE}" for each in self.dividers)
        shapes = tag(
            "svg",
            tag("path.dividers", d=dividers) if dividers else "",
            [_shapes(each, x, y) for each in self.series],
            viewBox=f"0 0 {_SIZE} {_SIZE}",
            preserveAspectRatio="none",
            role="img",
            aria_label=f"{self.title} by {self.x.label}",
        )
        return tag(
            "div.area",
            [tag("span.y", tag("b", tick(each)), style=at(bottom=y.share(each))) for each in y.ticks(levels)],
            [tag("span.x", tick(each), style=at(left=x.share(each))) for each in x.ticks(ticks)],
            shapes,
            [self._dot(each, *point, x, y) for each in self.series if "dots" in each.shape for point in _points(each)],
            [_mark(mark, x, y) for mark in self.marks],
            placed(
                (x.share(px), y.share(py), label) for each in self.series for px, py, label in _points(each) if label
            ),
            style=f"--lines:{self.height:g}",
            data_x=_limits(x, self.x.unit or self.x.name),
            data_y=_limits(y, self.y.unit),
        )

    def _dot(self, series: Series, px: float, py: float, label: str, x: Scale, y: Scale) -> Markup:
        unit = self.x.unit or (self.x.name.removesuffix("s") if px == 1 else self.x.name)
        said = f"{label or series.name}: {figure(py)} {self.y.unit} at {figure(px)} {unit}"
        place = at(left=x.share(px), bottom=y.share(py))
        return tag(f"i.dot.{series.tone}", style=place, title=" ".join(said.split()), data_name=series.name)


def keys(series: Iterable[Series]) -> Markup:
    """The legend of these series."""
    return legend((each.name, f"{each.tone}.{_class(each.shape)}") for each in series)


def _limits(scale: Scale, unit: str) -> str:
    return f"{scale.low:.7g} {scale.high:.7g} {'log' if scale.log else 'lin'} {unit}".strip()


def _class(shape: Shape) -> str:
    return shape.partition(" ")[0]


def _points(series: Series) -> Iterator[tuple[float, float, str]]:
    for px, py, label in zip(series.x, series.y, series.labels or itertools.repeat(""), strict=False):
        if math.isfinite(px) and math.isfinite(py):
            yield float(px), float(py), label


def _shapes(series: Series, x: Scale, y: Scale) -> Markup:
    def place(px: float, py: float) -> str:
        return f"{_SIZE * x.share(px):.0f} {_SIZE * (1 - y.share(py)):.0f}"

    path = ""
    if series.shape == "columns":
        half = min((b - a for a, b in itertools.pairwise(series.x)), default=1.0) / 2
        path = "".join(
            f"M{place(px - half, y.low)} {place(px - half, py)} {place(px + half, py)} {place(px + half, y.low)}z"
            for px, py, _ in _points(series)
            if py
        )
    elif series.shape != "dots":
        pieces = itertools.groupby(zip(series.x, series.y, strict=True), lambda point: math.isfinite(sum(point)))
        # A piece of one point is drawn as a dot.
        path = "".join(f"M{' '.join(place(*point) for point in piece)}h0" for whole, piece in pieces if whole)
    ranges = "".join(
        f"M{place(px, low)} {place(px, high)}"
        for px, low, high in zip(series.x, series.low, series.high, strict=False)
        if math.isfinite(px + low + high)
    )
    paths = [tag(f"path.{kind}", d=d) for kind, d in ((_class(series.shape), path), ("range", ranges)) if d]
    return tag(f"g.{series.tone}", paths, data_name=series.name)


def _mark(mark: Mark, x: Scale, y: Scale) -> Markup:
    words = tag("b", mark.text)
    if mark.x is None:
        return tag(f"span.mark.level.{mark.tone}", words, style=at(bottom=y.share(mark.y or 0.0)))
    left = x.share(mark.x)
    if mark.until is None:
        return tag(f"span.mark.moment.{mark.tone}.{'late' * (left > 0.7)}", words, style=at(left=left))
    return tag(f"span.mark.span.{mark.tone}", words, style=at(left=left, width=x.share(mark.until) - left))

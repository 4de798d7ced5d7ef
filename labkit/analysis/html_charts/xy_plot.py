"""Plots of lines, dots and columns on x and y axes.

The data is drawn as SVG, which stretches to the page's width. Labels are HTML, so their font size stays the same.
"""

import itertools
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from markupsafe import Markup

from labkit._internal.number_formatting import format_number
from labkit.analysis.html_charts.markup import (
    Chart,
    Tone,
    format_css_position,
    render_legend,
    render_titled_figure,
    tag,
)
from labkit.analysis.html_charts.scales import Axis, Scale, format_tick

Shape = Literal["line", "dashed", "dotted", "dots", "line and dots", "columns"]
_VIEWBOX = 10_000  # width and height of the SVG viewBox
_TALL_PLOT_LINES = 14  # a plot at least this many text lines high gets more y ticks
_LINE_HEIGHT = 0.075  # a label's line height, as a fraction of the plot's height
_CHAR_WIDTH = 0.02  # a character's width, as a fraction of the plot's width on a narrow screen
_LEADER_STYLE = "border:solid var(--grey);border-width:1px 0 0 1px;width:.3em;opacity:.5;pointer-events:none"


@dataclass(frozen=True)
class Series:
    """One data series. NaN breaks a line.

    With the shape "columns", each point is a bar as wide as the smallest step between x values. Later series are drawn
    over earlier ones. `low` and `high` hold the ends of each point's error bar, and `labels` holds each point's label.
    For stacked columns, `base` holds the y value at which each one starts.
    """

    name: str
    x: Sequence[float]
    y: Sequence[float]
    tone: Tone = "blue"
    shape: Shape = "line"
    low: Sequence[float] = ()
    high: Sequence[float] = ()
    labels: Sequence[str] = ()
    base: Sequence[float] = ()


@dataclass(frozen=True)
class Annotation:
    """A labelled vertical line at `x`, a horizontal line at `y`, or a shaded band from `x` to `until`."""

    text: str
    x: float | None = None
    y: float | None = None
    until: float | None = None
    tone: Tone = "grey"


@dataclass(frozen=True)
class Plot(Chart):
    """An x-y plot. `title` also labels the y axis, and `height` is in lines of text.

    A faint vertical line is drawn at each x value in `dividers`, such as between rounds.
    """

    title: str
    series: Sequence[Series]
    x: Axis
    y: Axis = field(default_factory=Axis)
    marks: Sequence[Annotation] = ()
    hint: str = ""
    height: float = 14
    dividers: Sequence[float] = ()

    def html(self) -> Markup:
        legend = render_series_legend(self.series) if len(self.series) > 1 else ""
        footer = tag("div.foot", legend, tag("span.axis", self.x.label))
        return render_titled_figure("plot", self.title, self.render_axes_and_data(), footer, hint=self.hint)

    def compute_scales(self) -> tuple[Scale, Scale]:
        """Return the x and y scales, which cover all series and annotations."""
        xs = [*(x for series in self.series for x in series.x), *(x for m in self.marks for x in (m.x, m.until))]
        ys = [*(y for series in self.series for y in (*series.y, *series.high)), *(mark.y for mark in self.marks)]
        return self.x.compute_scale(xs, margin=0.04), self.y.compute_scale(ys, margin=0.14 if self.marks else 0.06)

    def render_axes_and_data(self, ticks: int = 6) -> Markup:
        """Render the axes and the data, with at most `ticks` ticks on the x axis.

        The attributes `data-x` and `data-y` describe the scales to the report's JavaScript.
        """
        x, y = self.compute_scales()
        y_tick_count = 6 if self.height >= _TALL_PLOT_LINES else 4
        dividers = "".join(f"M{_VIEWBOX * x.to_axis_fraction(divider):.0f} 0V{_VIEWBOX}" for divider in self.dividers)
        shapes = tag(
            "svg",
            tag("path.dividers", d=dividers) if dividers else "",
            [_render_series(series, x, y) for series in self.series],
            viewBox=f"0 0 {_VIEWBOX} {_VIEWBOX}",
            preserveAspectRatio="none",
            role="img",
            aria_label=f"{self.title} by {self.x.label}",
        )
        return tag(
            "div.area",
            [
                tag("span.y", tag("b", format_tick(tick)), style=format_css_position(bottom=y.to_axis_fraction(tick)))
                for tick in y.ticks(y_tick_count)
            ],
            [
                tag("span.x", format_tick(tick), style=format_css_position(left=x.to_axis_fraction(tick)))
                for tick in x.ticks(ticks)
            ],
            shapes,
            [
                self._render_dot(series, *point, x, y)
                for series in self.series
                if "dots" in series.shape
                for point in _iter_finite_points(series)
            ],
            [_render_annotation(mark, x, y) for mark in self.marks],
            _render_labels(
                (x.to_axis_fraction(px), y.to_axis_fraction(py), label)
                for series in self.series
                for px, py, label in _iter_finite_points(series)
                if label
            ),
            style=f"--lines:{self.height:g}",
            data_x=_format_scale_attribute(x, self.x.unit or self.x.name),
            data_y=_format_scale_attribute(y, self.y.unit),
        )

    def _render_dot(self, series: Series, px: float, py: float, label: str, x: Scale, y: Scale) -> Markup:
        unit = self.x.unit or (self.x.name.removesuffix("s") if px == 1 else self.x.name)
        tooltip = f"{label or series.name}: {format_number(py)} {self.y.unit} at {format_number(px)} {unit}"
        position = format_css_position(left=x.to_axis_fraction(px), bottom=y.to_axis_fraction(py))
        return tag(f"i.dot.{series.tone}", style=position, title=" ".join(tooltip.split()), data_name=series.name)


def render_series_legend(series: Iterable[Series]) -> Markup:
    return render_legend((line.name, f"{line.tone}.{_get_shape_css_class(line.shape)}") for line in series)


def _format_scale_attribute(scale: Scale, unit: str) -> str:
    return f"{scale.low:.7g} {scale.high:.7g} {'log' if scale.log else 'lin'} {unit}".strip()


def _get_shape_css_class(shape: Shape) -> str:
    return shape.partition(" ")[0]


def _iter_finite_points(series: Series) -> Iterator[tuple[float, float, str]]:
    for px, py, label in zip(series.x, series.y, series.labels or itertools.repeat(""), strict=False):
        if math.isfinite(px) and math.isfinite(py):
            yield float(px), float(py), label


def _render_series(series: Series, x: Scale, y: Scale) -> Markup:
    def to_svg_xy(px: float, py: float) -> str:
        return f"{_VIEWBOX * x.to_axis_fraction(px):.0f} {_VIEWBOX * (1 - y.to_axis_fraction(py)):.0f}"

    path = ""
    if series.shape == "columns":
        half = min((b - a for a, b in itertools.pairwise(series.x)), default=1.0) / 2
        path = "".join(
            f"M{to_svg_xy(px - half, base)} {to_svg_xy(px - half, py)} "
            f"{to_svg_xy(px + half, py)} {to_svg_xy(px + half, base)}z"
            for px, py, base in zip(series.x, series.y, series.base or itertools.repeat(y.low), strict=False)
            if math.isfinite(px + py) and py not in (0, base)
        )
    elif series.shape != "dots":
        pieces = itertools.groupby(zip(series.x, series.y, strict=True), lambda point: math.isfinite(sum(point)))
        # The SVG command "h0", a line of length zero, makes an isolated point visible as a dot.
        path = "".join(
            f"M{' '.join(to_svg_xy(*point) for point in piece)}h0" for is_finite, piece in pieces if is_finite
        )
    error_bars = "".join(
        f"M{to_svg_xy(px, low)} {to_svg_xy(px, high)}"
        for px, low, high in zip(series.x, series.low, series.high, strict=False)
        if math.isfinite(px + low + high)
    )
    paths = [
        tag(f"path.{kind}", d=d) for kind, d in ((_get_shape_css_class(series.shape), path), ("range", error_bars)) if d
    ]
    return tag(f"g.{series.tone}", paths, data_name=series.name)


def _render_annotation(mark: Annotation, x: Scale, y: Scale) -> Markup:
    label = tag("b", mark.text)
    if mark.x is None:
        return tag(
            f"span.mark.level.{mark.tone}", label, style=format_css_position(bottom=y.to_axis_fraction(mark.y or 0.0))
        )
    left = x.to_axis_fraction(mark.x)
    if mark.until is None:
        return tag(
            f"span.mark.moment.{mark.tone}.{'late' if left > 0.7 else ''}", label, style=format_css_position(left=left)
        )
    position = format_css_position(left=left, width=x.to_axis_fraction(mark.until) - left)
    return tag(f"span.mark.span.{mark.tone}", label, style=position)


class PlacedLabel(NamedTuple):
    """The label of the point (x, y), drawn at `height`. Positions are fractions of the plot's width and height."""

    text: str
    x: float
    y: float
    height: float
    extends_left: bool
    needs_leader: bool
    """Whether the label is so far above its point that a leader line must connect the two."""


def stack_labels(
    labels: Iterable[tuple[float, float, str]], char_width: float = _CHAR_WIDTH, line_height: float = _LINE_HEIGHT
) -> Iterator[PlacedLabel]:
    """Position (x, y, text) labels so that they do not overlap.

    Labels are placed from the lowest point upwards. Each is raised above any label or labelled point that it would
    cover.
    """
    occupied: list[tuple[float, float, float]] = []
    points, min_distance = sorted(labels, key=lambda label: label[1]), line_height / 2
    for x, y, text in points:
        extends_left, width = x > 0.6, char_width * len(text)
        left, right = (x - width, x) if extends_left else (x, x + width)
        covered = [other for begin, end, other in occupied if begin < right and left < end]
        covered += [
            other for dot, other, _ in points if left < dot < right and dot != x and abs(other - y) < min_distance
        ]
        height = max([y, *(other + line_height for other in covered)])
        occupied.append((left, right, height))
        yield PlacedLabel(text, x, y, height, extends_left, height - y > min_distance)


def _render_labels(labels: Iterable[tuple[float, float, str]]) -> Iterator[Markup]:
    for label in stack_labels(labels):
        height = min(label.height, 1.0)
        if label.needs_leader:
            position = format_css_position(left=label.x, bottom=label.y, height=height - label.y)
            yield tag("span", style=f"{position};{_LEADER_STYLE}")
        position = format_css_position(left=label.x, bottom=height)
        yield tag(f"span.label.{'late' if label.extends_left else ''}", label.text, style=position)

"""Bar charts with plain or stacked bars, and a chart that splits one duration into phases."""

from collections.abc import Sequence
from dataclasses import dataclass

from markupsafe import Markup

from labkit._internal.number_formatting import finite_or_none, format_number, format_value_interval
from labkit.analysis.html_charts.markup import (
    COLOURS,
    Chart,
    Tone,
    format_css_position,
    render_legend,
    render_titled_figure,
    tag,
)
from labkit.analysis.html_charts.scales import Axis, Scale


@dataclass(frozen=True)
class Segment:
    """One segment of a stacked bar or one phase of a phase chart. `text` is its formatted value.

    In a bar, the hex code `colour` replaces `tone`, for a chart with more segments than there are tones.
    """

    name: str
    value: float
    text: str = ""
    tone: Tone = "grey"
    colour: str = ""

    @property
    def fill(self) -> str:
        return self.colour or COLOURS[self.tone]

    @property
    def css(self) -> str:
        return f"--c:{self.colour};" if self.colour else ""


@dataclass(frozen=True)
class Bar:
    """One bar of a BarChart, which is a stacked bar if it has `parts`.

    `text` is printed next to the bar, and defaults to the formatted value. `small` follows it in a smaller font.
    """

    label: str
    value: float | None
    text: str = ""
    small: str = ""
    low: float | None = None
    high: float | None = None
    tone: Tone = "blue"
    parts: Sequence[Segment] = ()


@dataclass(frozen=True)
class BarChart(Chart):
    """Horizontal bars that start at zero. `most` sets the axis maximum, so that adjacent charts can share a scale."""

    title: str
    bars: Sequence[Bar]
    hint: str = ""
    most: float | None = None

    def compute_scale(self) -> Scale:
        return Axis(high=self.most).compute_scale(
            (value for bar in self.bars for value in (bar.value, bar.high)), margin=0
        )

    def html(self) -> Markup:
        scale = self.compute_scale()
        parts = [part for bar in self.bars for part in bar.parts]
        legend = render_legend(((part.name, part.tone) for part in parts), {part.name: part.css for part in parts})
        rows = tag("div.rows", [_render_bar(bar, scale) for bar in self.bars])
        return render_titled_figure("bars", self.title, rows, legend, hint=self.hint)


def _render_bar(bar: Bar, scale: Scale) -> Markup:
    value, low, high = (finite_or_none(number) for number in (bar.value, bar.low, bar.high))
    shapes, start = [], 0.0
    for part in bar.parts or [Segment(bar.label, value or 0.0, bar.text, bar.tone)]:
        left = scale.to_axis_fraction(start)
        position = format_css_position(left=left, width=scale.to_axis_fraction(start + part.value) - left)
        tooltip = f"{part.name}: {part.text or format_number(part.value)}"
        shapes.append(tag(f"i.{part.tone}", style=part.css + position, title=tooltip))
        start += part.value
    if low is not None and high is not None:
        position = format_css_position(
            left=scale.to_axis_fraction(low), width=scale.to_axis_fraction(high) - scale.to_axis_fraction(low)
        )
        shapes.append(tag("u", style=position, title=format_value_interval(low, high)))
    small = tag("small", bar.small) if bar.small else ""
    value_label = tag("span.value", tag("b", bar.text or format_number(bar.value)), " ", small)
    return tag("div", tag("span.name", bar.label), tag("span.track", shapes), value_label)


@dataclass(frozen=True)
class PhaseChart(Chart):
    """A duration split into consecutive phases. Widths are proportional to time, unless a label needs more room."""

    title: str
    parts: Sequence[Segment]

    def html(self) -> Markup:
        total = sum(part.value for part in self.parts) or 1.0
        boxes = [
            tag(f"span.{part.tone}", tag("b", part.text), part.name, style=f"flex-grow:{100 * part.value / total:.3g}")
            for part in self.parts
        ]
        return render_titled_figure("phases", self.title, tag("div", boxes))

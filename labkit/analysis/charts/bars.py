"""Bars: values with their ranges, or made of parts."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from markupsafe import Markup

from labkit.analysis.answers.digits import figure, known, value_range
from labkit.analysis.charts.markup import Chart, Tone, at, legend, tag, titled
from labkit.analysis.charts.scales import Axis, Scale


@dataclass(frozen=True)
class Part:
    """A part of a whole. `text` is its value in words."""

    name: str
    value: float
    text: str = ""
    tone: Tone = "grey"


@dataclass(frozen=True)
class Bar:
    """`text` stands at its end, the value if it is empty; `small` after that. With `parts` it is made of them."""

    label: str
    value: float | None
    text: str = ""
    small: str = ""
    low: float | None = None
    high: float | None = None
    tone: Tone = "blue"
    parts: Sequence[Part] = ()


@dataclass(frozen=True)
class Bars(Chart):
    """Bars from zero. Those that stand beside others get the same `most`, the value at the right edge."""

    title: str
    bars: Sequence[Bar]
    hint: str = ""
    most: float | None = None

    def scale(self) -> Scale:
        return Axis(high=self.most).scale((value for bar in self.bars for value in (bar.value, bar.high)), room=0)

    def html(self) -> Markup:
        scale = self.scale()
        keys = legend((part.name, part.tone) for bar in self.bars for part in bar.parts)
        rows = tag("div.rows", [_bar(bar, scale) for bar in self.bars])
        return titled("bars", self.title, rows, keys, hint=self.hint)


def _bar(bar: Bar, scale: Scale) -> Markup:
    value, low, high = (known(each) for each in (bar.value, bar.low, bar.high))
    drawn, begins = [], 0.0
    for part in bar.parts or [Part(bar.label, value or 0.0, bar.text, bar.tone)]:
        place = at(left=scale.share(begins), width=scale.share(begins + part.value) - scale.share(begins))
        drawn.append(tag(f"i.{part.tone}", style=place, title=f"{part.name}: {part.text or figure(part.value)}"))
        begins += part.value
    if low is not None and high is not None:
        place = at(left=scale.share(low), width=scale.share(high) - scale.share(low))
        drawn.append(tag("u", style=place, title=value_range(low, high)))
    said = tag("span.value", tag("b", bar.text or figure(bar.value)), " ", tag("small", bar.small) if bar.small else "")
    return tag("div", tag("span.name", bar.label), tag("span.track", drawn), said)


@dataclass(frozen=True)
class Phases(Chart):
    """Where a span of time went: its parts in their order, each as wide as it was long where its words allow."""

    title: str
    parts: Sequence[Part]

    def html(self) -> Markup:
        whole = sum(part.value for part in self.parts) or 1.0
        boxes = [
            tag(f"span.{part.tone}", tag("b", part.text), part.name, style=f"flex-grow:{100 * part.value / whole:.3g}")
            for part in self.parts
        ]
        return titled("phases", self.title, tag("div", boxes))

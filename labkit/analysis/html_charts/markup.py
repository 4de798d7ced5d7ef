"""The Chart base class, colours and HTML helpers. Any string that is not Markup is escaped."""

import itertools
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Literal

from markupsafe import Markup, escape

from labkit._internal import names
from labkit.analysis.html_charts.notebook_output import CellOutput, display_outputs

Tone = Literal["blue", "red", "green", "purple", "yellow", "sky", "grey", "pale"]
"""Colours that colour-blind readers can distinguish. Red marks a loss, a worse result or the second of two arms."""
TONES: tuple[Tone, ...] = ("blue", "red", "green", "purple", "yellow", "sky", "grey")
COLOURS = dict(zip(TONES, ("#0072b2", "#c4480a", "#00855f", "#b0558a", "#b87800", "#4aa3d6", "#7b848f"), strict=True))
"""Colour name -> hex code in the light theme. The style sheet answer.css has the same values."""
COLOURS["pale"] = "#dde1e6"  # for an empty share, such as idle cores; no series gets it
_ARM_TONES: dict[str, Tone] = {
    names.PRIMARY_ONLY: "blue",
    names.REPLICAS: "red",
    names.shorten_arm_name(names.REPLICAS): "red",
    names.PRIMARY_ONLY_MORE_CONNECTIONS: "green",
}


def assign_arm_colours(arms: Iterable[str]) -> dict[str, Tone]:
    """Assign a colour to each distinct arm. The standard arms have the same colour in every chart."""
    distinct = list(dict.fromkeys(arms))
    used_tones = {_ARM_TONES[arm] for arm in distinct if arm in _ARM_TONES}
    free_tones = itertools.cycle([tone for tone in TONES if tone not in used_tones])
    return {arm: _ARM_TONES[arm] if arm in _ARM_TONES else next(free_tones) for arm in distinct}


def tag(name: str, /, *content: str | Iterable[str], **attributes: object) -> Markup:
    """Build an HTML element: `tag("p.small.faint", "text", data_x=1)`. None and empty attributes are omitted."""
    element, *classes = name.split(".")
    all_attributes = {"class": " ".join(filter(None, classes))} | attributes
    rendered = "".join(
        f' {key.replace("_", "-")}="{escape(value)}"'
        for key, value in all_attributes.items()
        if value not in (None, "")
    )
    inner_html = "".join(escape(part) for item in content for part in ([item] if isinstance(item, str) else item))
    return Markup(f"<{element}{rendered}>{inner_html}</{element}>")


def format_css_position(**shares: float) -> str:
    """Return inline CSS that positions an element by fractions of its parent: `left=0.25` gives `left:25%`."""
    return ";".join(f"{name}:{100 * share:.4g}%" for name, share in shares.items())


def render_titled_figure(
    kind: str, title: str, *content: str | Iterable[str], hint: str = "", **attributes: object
) -> Markup:
    """Build a <figure> of the CSS class `kind`, with the title as its caption."""
    caption = tag("figcaption", title, " ", tag("small", hint) if hint else "") if title else ""
    return tag(f"figure.{kind}", caption, *content, **attributes)


def render_legend(entries: Iterable[tuple[str, str]], styles: Mapping[str, str] | None = None) -> Markup:
    """Build a legend from pairs of a name and its swatch's CSS classes, each name once. `styles` has inline styles."""
    keys = [
        tag("span", tag(f"i.{kind}", style=(styles or {}).get(name)), name, data_name=name)
        for name, kind in dict(entries).items()
        if name
    ]
    return tag("div.legend", keys) if keys else Markup()


@cache
def read_style_sheet() -> str:
    """Return the style sheet for charts and run summaries. Its rules apply only inside the CSS class `lk`."""
    return "".join(file.read_text(encoding="utf-8") for file in sorted(Path(__file__).parent.glob("*.css")))


def with_style_sheet(content: Markup) -> str:
    """Prepend the style sheet, for notebooks, which do not load labkit's CSS."""
    return f"<style>{read_style_sheet()}</style>{content}"


def strip_style_sheet(html: str) -> str:
    """Remove labkit's prepended style sheet, for a page that already has it. Other HTML is returned unchanged."""
    return html.partition("</style>")[2] if html.startswith("<style>.lk") else html


class Chart(ABC):
    """The base class of charts, which render as HTML in reports and as images in notebooks."""

    @abstractmethod
    def html(self) -> Markup:
        """Return the chart's HTML, to be placed inside an element of the CSS class `lk`."""

    def to_cell_outputs(self) -> list[CellOutput]:
        """Convert the chart to notebook cell outputs: images, plain tables and text."""
        # Import on demand, because the module loads matplotlib, which is slow.
        from labkit.analysis.html_charts.cell_outputs import chart_to_cell_outputs

        return list(chart_to_cell_outputs(self))

    def _ipython_display_(self) -> None:
        display_outputs(self.to_cell_outputs())

    def _repr_html_(self) -> str:
        return with_style_sheet(tag("div.lk", self.html()))

    def _repr_pretty_(self, printer: object, _: bool) -> None:
        printer.text(getattr(self, "title", type(self).__name__))  # type: ignore[attr-defined]


@dataclass(frozen=True)
class SideBySideCharts(Chart):
    """Charts side by side, or stacked on a narrow screen."""

    charts: Sequence[Chart]

    def html(self) -> Markup:
        return tag("div.beside", [chart.html() for chart in self.charts])


@dataclass(frozen=True)
class StackedCharts(Chart):
    """Charts stacked vertically."""

    charts: Sequence[Chart]

    def html(self) -> Markup:
        return tag("div.below", [chart.html() for chart in self.charts])

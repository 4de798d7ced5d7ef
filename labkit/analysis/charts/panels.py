"""Small plots next to each other on one scale, and a choice between such views that needs no script."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from markupsafe import Markup

from labkit.analysis.charts.markup import Chart, tag, titled
from labkit.analysis.charts.plot import Plot, keys

CHOICE = '<form class="views choice"'
"""How a chart with buttons begins."""
_MOST_IN_LINE = 3  # plots that share the ticks of the first; more wrap, and each has its own
_CHOSEN, _NOT_CHOSEN = (Markup(f'<input type="radio" name="view"{state}>') for state in (" checked", ""))


@dataclass(frozen=True)
class Panels(Chart):
    """Named rows of plots. The plots of a row get one scale. `note` says what is missing from them."""

    title: str
    rows: Mapping[str, Sequence[Plot]]
    hint: str = ""
    note: str = ""

    def html(self) -> Markup:
        plots = [plot for row in self.rows.values() for plot in row]
        series = [each for plot in plots for each in plot.series if each.name]
        foot = tag("div.foot", keys(series), tag("span.axis", plots[0].x.label))
        rows = [_row(name, row) for name, row in self.rows.items()]
        return titled("panels", self.title, rows, foot, tag("small", self.note) if self.note else "", hint=self.hint)


@dataclass(frozen=True)
class Overview(Chart):
    """One workload: a row for each metric and a column for each arm, all on one time axis."""

    title: str
    metrics: Sequence[Panels]

    def html(self) -> Markup:
        rows = [(metric, plots) for metric in self.metrics for plots in metric.rows.values()]
        end = max((x for _, plots in rows for plot in plots for each in plot.series for x in each.x), default=1.0)
        drawn = []
        for metric, plots in rows:
            legend = keys(each for plot in plots for each in plot.series if each.name)
            note = tag("small", metric.note) if metric.note else ""
            drawn.append(titled("panels", metric.title, _plots(self.title, plots, end), legend, note, hint=metric.hint))
        return titled("overview", self.title, drawn, tag("span.axis", rows[0][1][0].x.label))


def _row(name: str, plots: Sequence[Plot]) -> Markup:
    return tag("b.of", name) + _plots(name, plots)


def on_shared_axes(plots: Sequence[Plot], end: float | None = None) -> list[Plot]:
    """Give the plots the same axes; x reaches at least to `end`."""
    series = [each for plot in plots for each in plot.series]
    x = plots[0].x.scale([end, *(value for each in series for value in each.x)], room=0.03)
    y = plots[0].y.scale(value for each in series for value in each.y)
    axes = {"x": replace(plots[0].x, low=x.low, high=x.high), "y": replace(plots[0].y, low=y.low, high=y.high)}
    return [replace(plot, x=axes["x"], y=axes["y"]) for plot in plots]


def _plots(name: str, plots: Sequence[Plot], end: float | None = None) -> Markup:
    """Draw plots next to each other on shared axes."""
    drawn = [
        tag(
            "div.plot",
            tag("span.name", plot.title),
            replace(plot, title=f"{name}, {plot.title}").area(ticks=4)
            if plot.series
            else tag("small", "no sample in these rounds"),
            data_name=plot.title,
        )
        for plot in on_shared_axes(plots, end)
    ]
    return tag(f"div.{'in-line' if len(plots) <= _MOST_IN_LINE else 'wrapped'}", drawn)


@dataclass(frozen=True)
class Views(Chart):
    """Charts by their names: all of them, or with `choose` the one whose button is pressed. Paper shows all.

    `lines` stand below them, for what needs no chart.
    """

    title: str
    views: Mapping[str, Chart]
    lines: Sequence[str] = ()
    choose: bool = True

    def html(self) -> Markup:
        parts = [
            (tag("label", _NOT_CHOSEN if place else _CHOSEN, name) if self.choose else Markup()) + chart.html()
            for place, (name, chart) in enumerate(self.views.items())
        ]
        lines = [tag("p.nothing", line) for line in self.lines]
        # A form keeps its radio buttons apart from those of other charts on the page.
        return tag("form.views.choice" if self.choose else "div.views", parts, lines, aria_label=self.title)

"""Small plots side by side on shared axes, and CSS-only tabs that switch between charts."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from markupsafe import Markup

from labkit.analysis.html_charts.fault_labels import limit_labels
from labkit.analysis.html_charts.markup import Chart, render_titled_figure, tag
from labkit.analysis.html_charts.xy_plot import Plot, render_series_legend

TABS_OPENING_TAG = '<form class="views choice"'
"""The start of a tabbed chart's HTML, by which a report recognises it."""
# Up to this many plots fit in one row, where they share the y-axis labels. With more, each plot has its own labels.
_MAX_PER_ROW = 3
_CHECKED_RADIO, _UNCHECKED_RADIO = (Markup(f'<input type="radio" name="view"{state}>') for state in (" checked", ""))


@dataclass(frozen=True)
class PlotRows(Chart):
    """Named rows of plots. The plots of a row share their axes. `note` explains any missing data."""

    title: str
    rows: Mapping[str, Sequence[Plot]]
    hint: str = ""
    note: str = ""

    def html(self) -> Markup:
        plots = [plot for row in self.rows.values() for plot in row]
        series = [line for plot in plots for line in plot.series if line.name]
        foot = tag("div.foot", render_series_legend(series), tag("span.axis", plots[0].x.label))
        rows = [_render_row(name, row) for name, row in self.rows.items()]
        note = tag("small", self.note) if self.note else ""
        return render_titled_figure("panels", self.title, rows, foot, note, hint=self.hint)


@dataclass(frozen=True)
class WorkloadOverviewChart(Chart):
    """The plots of one workload: a row for each metric and a column for each arm, all on one time axis."""

    title: str
    metrics: Sequence[PlotRows]

    def html(self) -> Markup:
        rows = [(metric, plots) for metric in self.metrics for plots in metric.rows.values()]
        end = max((x for _, plots in rows for plot in plots for line in plot.series for x in line.x), default=1.0)
        figures = []
        for metric, plots in rows:
            legend = render_series_legend(line for plot in plots for line in plot.series if line.name)
            note = tag("small", metric.note) if metric.note else ""
            row = _render_plots(self.title, plots, end)
            figures.append(render_titled_figure("panels", metric.title, row, legend, note, hint=metric.hint))
        first_row = rows[0][1]
        axis = tag("span.axis", first_row[0].x.label)
        return render_titled_figure("overview", self.title, _render_mark_legend(first_row), figures, axis)


def _render_row(name: str, plots: Sequence[Plot]) -> Markup:
    return tag("b.of", name) + _render_mark_legend(plots) + _render_plots(name, plots)


def _render_mark_legend(plots: Sequence[Plot]) -> Markup:
    """Render the labels of the plots' vertical lines as a legend, because in small plots they would overlap."""
    entries = [tag(f"span.{tone}", label) for label, tone in list_mark_labels(plots)]
    return tag("div.operations", entries) if entries else Markup()


def list_mark_labels(plots: Sequence[Plot]) -> list[tuple[str, str]]:
    """List the label and the colour of the plots' vertical lines, from left to right."""
    return [
        (f"{plot.title}: {mark.text}" if len(plots) > 1 else mark.text, mark.tone)
        for plot in plots
        for mark in limit_labels(list(plot.marks))
    ]


def share_axes(plots: Sequence[Plot], end: float | None = None) -> list[Plot]:
    """Return the plots with identical axis limits, and unlabelled marks. The x axis extends at least to `end`."""
    series = [line for plot in plots for line in plot.series]
    marked = [mark.x for plot in plots for mark in plot.marks]
    x = plots[0].x.compute_scale([end, *marked, *(value for line in series for value in line.x)], margin=0.03)
    y = plots[0].y.compute_scale(value for line in series for value in line.y)
    x_axis, y_axis = replace(plots[0].x, low=x.low, high=x.high), replace(plots[0].y, low=y.low, high=y.high)
    return [replace(plot, x=x_axis, y=y_axis, marks=[replace(mark, text="") for mark in plot.marks]) for plot in plots]


def _render_plots(name: str, plots: Sequence[Plot], end: float | None = None) -> Markup:
    """Draw plots next to each other on shared axes."""
    rendered_plots = [
        tag(
            "div.plot",
            tag("span.name", plot.title),
            replace(plot, title=f"{name}, {plot.title}").render_axes_and_data(ticks=4)
            if plot.series
            else tag("small", "no sample in these rounds"),
            data_name=plot.title,
        )
        for plot in share_axes(plots, end)
    ]
    return tag(f"div.{'in-line' if len(plots) <= _MAX_PER_ROW else 'wrapped'}", rendered_plots)


@dataclass(frozen=True)
class ChartTabs(Chart):
    """Several named charts, with `footnotes` below them.

    If `as_tabs` is true, tabs show one chart at a time. Otherwise, and in print, all charts are shown.
    """

    title: str
    views: Mapping[str, Chart]
    footnotes: Sequence[str] = ()
    as_tabs: bool = True

    def html(self) -> Markup:
        parts = [
            (tag("label", _UNCHECKED_RADIO if index else _CHECKED_RADIO, name) if self.as_tabs else Markup())
            + chart.html()
            for index, (name, chart) in enumerate(self.views.items())
        ]
        lines = [tag("p.nothing", line) for line in self.footnotes]
        # The tabs are radio buttons. Each chart has its own <form>, so that its tabs do not switch other charts.
        return tag("form.views.choice" if self.as_tabs else "div.views", parts, lines, aria_label=self.title)

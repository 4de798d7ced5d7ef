"""Convert a chart to a notebook's outputs: images for figures, and plain HTML for tables and text."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import cast

from markupsafe import Markup

from labkit.analysis.html_charts.bars import Bar, BarChart, PhaseChart
from labkit.analysis.html_charts.change_chart import ChangeChart
from labkit.analysis.html_charts.grid_chart import GridChart, Legend
from labkit.analysis.html_charts.markup import COLOURS, Chart, SideBySideCharts, StackedCharts, Tone, tag
from labkit.analysis.html_charts.notebook_output import CellOutput, build_html_output
from labkit.analysis.html_charts.panels import ChartTabs, PlotRows, WorkloadOverviewChart, list_mark_labels, share_axes
from labkit.analysis.matplotlib_plots.chart_images import Drawable, render_image

_MAX_PER_ROW = 3


def chart_to_cell_outputs(chart: Chart) -> Iterator[CellOutput]:
    """Convert a chart to notebook cell outputs: images where possible, and otherwise HTML."""
    match chart:
        case SideBySideCharts() if all(isinstance(child, Drawable) for child in chart.charts):
            yield from _render_image_rows(cast("Sequence[Drawable]", chart.charts))
        case SideBySideCharts() | StackedCharts():
            yield from (output for child in chart.charts for output in child.to_cell_outputs())
        case ChangeChart():
            yield render_image([chart])
            yield from map(build_html_output, chart.list_notes())
        case PhaseChart():
            bars = [Bar(part.name, part.value, part.text, tone=part.tone) for part in chart.parts]
            yield render_image([BarChart(chart.title, bars)])
        case PlotRows() | WorkloadOverviewChart() | ChartTabs():
            yield from _render_time_series(chart)
        case GridChart() | Legend():
            yield _render_grid_or_legend(chart)
        case _:
            yield (
                render_image([chart]) if isinstance(chart, Drawable) else CellOutput({"text/html": chart._repr_html_()})
            )


def _render_image_rows(charts: Sequence[Drawable], title: str = "") -> Iterator[CellOutput]:
    per_row = len(charts) if len(charts) <= _MAX_PER_ROW else 2
    for first in range(0, len(charts), max(1, per_row)):
        yield render_image(charts[first : first + per_row], title)


def _render_time_series(chart: PlotRows | WorkloadOverviewChart | ChartTabs) -> Iterator[CellOutput]:
    if isinstance(chart, ChartTabs):
        yield from (output for view in chart.views.values() for output in view.to_cell_outputs())
        yield from map(build_html_output, chart.footnotes)
        return
    for panels in chart.metrics if isinstance(chart, WorkloadOverviewChart) else [chart]:
        for name, plots in panels.rows.items():
            resized = [replace(plot, height=9) for plot in share_axes(plots)]
            yield from _render_image_rows(resized, f"{name}: {panels.title}")
            if labels := [label for label, _ in list_mark_labels(plots)]:
                yield build_html_output(f"Vertical lines: {'; '.join(labels)}.")
        if panels.hint or panels.note:
            yield build_html_output(panels.hint, panels.note)


def _render_grid_or_legend(chart: GridChart | Legend) -> CellOutput:
    if isinstance(chart, Legend):
        keys = (tag("span", meaning, style=_format_background_css(tone)) for meaning, tone in chart.meanings.items())
        return build_html_output(Markup(" · ").join(keys))
    rows = [tag("tr", tag("td"), [tag("td", tag("b", name), " ") for name in chart.columns])]
    for name, cells in chart.rows.items():
        values = [
            tag("td", cell.text, " ", tag("em", cell.small), style=_format_background_css(cell.tone)) for cell in cells
        ]
        rows.append(tag("tr", tag("td", tag("b", name), " "), values))
    return build_html_output(tag("b", chart.title) + f" {chart.hint}", tag("table", rows))


def _format_background_css(tone: Tone | None) -> str:
    return f"background-color:{COLOURS[tone]}40" if tone else ""

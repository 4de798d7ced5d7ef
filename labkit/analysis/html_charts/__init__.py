"""Charts as HTML and SVG that fit any width, follow the page's light or dark theme, and need no JavaScript.

Each chart is a dataclass. Reports embed its HTML; notebooks show it as an image, which survives every export. The
matplotlib code belongs in `labkit.analysis.matplotlib_plots`.

    ChangeChart           relative changes with confidence intervals, and a dot for each round
    BarChart              plain or stacked bars, with optional confidence intervals
    PhaseChart            a duration split into consecutive phases
    Plot                  lines, dots and columns on x and y axes
    GridChart             a table with coloured cells
    PlotRows, ChartTabs   small plots on shared axes, and tabs to switch between them (`labkit.over_time`)
    SideBySideCharts      several charts in a row
    StackedCharts         several charts in a column
"""

# mypy: implicit-reexport
# ruff: noqa: F401
from labkit.analysis.html_charts.bars import Bar, BarChart, PhaseChart, Segment
from labkit.analysis.html_charts.change_chart import ChangeChart
from labkit.analysis.html_charts.grid_chart import GridCell, GridChart
from labkit.analysis.html_charts.markup import (
    Chart,
    SideBySideCharts,
    StackedCharts,
    Tone,
    read_style_sheet,
    with_style_sheet,
)
from labkit.analysis.html_charts.scales import Axis
from labkit.analysis.html_charts.xy_plot import Annotation, Plot, Series

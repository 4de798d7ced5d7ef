"""Charts as HTML and SVG: they fit any width, follow the page's light or dark colours, and need no script.

    Changes     rows of an answer: the change with its range, and a dot for each round
    Bars        values with ranges, or of several parts
    Phases      where a span of time went
    Plot        lines, dots and columns over two axes
    Grid        a table whose cells are coloured
    Panels, Views   small plots on one scale, and a choice between them: what `labkit.over_time` is made of
    Beside, Below   several of them as one

Each is a record. A report holds its HTML; a notebook shows it as an image, which survives every export.
"""

# mypy: implicit-reexport
# ruff: noqa: F401
from labkit.analysis.charts.bars import Bar, Bars, Part, Phases
from labkit.analysis.charts.changes import Changes
from labkit.analysis.charts.grid import Grid, GridCell
from labkit.analysis.charts.markup import Below, Beside, Chart, Tone, style, styled
from labkit.analysis.charts.plot import Mark, Plot, Series
from labkit.analysis.charts.scales import Axis

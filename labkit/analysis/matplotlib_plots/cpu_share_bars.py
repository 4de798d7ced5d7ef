"""`plots.cpu_shares`: the stacked bars of CPU use as a matplotlib figure."""

import math

from matplotlib.figure import Figure
from matplotlib.patches import Patch
from matplotlib.ticker import MaxNLocator

from labkit.analysis.formatting import SMALL_FONT_PT
from labkit.analysis.frames.load_groups import RunsByTitle
from labkit.analysis.html_charts.cpu_shares import build_cpu_shares_chart
from labkit.analysis.matplotlib_plots.over_time import create_pyplot_figure
from labkit.analysis.matplotlib_plots.style import (
    FigureSize,
    choose_figure_size,
    keep_dollar_signs,
    scale_font,
    style_context,
    wrap_text,
)

_BAR_HEIGHT, _LEGEND_COLUMNS, _LABEL_CHARS = 0.36, 4, 90


def cpu_shares(runs: RunsByTitle, *, figsize: FigureSize = None) -> Figure:
    """Plot who used the machine's cores, as a stacked bar for each workload and arm, and return the Figure.

        labkit.plots.cpu_shares({"primary only": before, "replicas": after})

    `runs` is as in `plots.side_by_side`, and `figsize` is the width and height in inches. A bar is as long as the
    machine has cores. It shows each node and busy container, the load generator, Docker's proxy, everything else, and
    idle time. Its label names any CPU quota. With Docker Desktop, the cores are those of the virtual machine, outside
    which the load generator runs. Raises BadInput if a run has no load.
    """
    chart = build_cpu_shares_chart(runs)
    legend_rows = math.ceil(len({part.name for bar in chart.bars for part in bar.parts}) / _LEGEND_COLUMNS)
    height_in = 1.6 + 0.6 * len(chart.bars) + 0.2 * max(0, legend_rows - 3)
    figure = create_pyplot_figure(choose_figure_size(figsize, 8.0, height_in))
    with style_context():
        ax, legend = figure.subplots(), {}
        for position, bar in enumerate(chart.bars):
            left = 0.0
            for part in bar.parts:
                ax.barh(position, part.value, _BAR_HEIGHT, left, color=part.fill, label=part.name)
                legend[part.name] = Patch(color=part.fill)
                left += part.value
            label = wrap_text(f"{bar.label}: {bar.text}", _LABEL_CHARS)
            ax.text(0, position - _BAR_HEIGHT * 0.6, label, va="bottom", size=scale_font(SMALL_FONT_PT))
        ax.set(xlim=(0, chart.most), ylim=(len(chart.bars) - 0.6, -0.7), yticks=[], xlabel="cores")
        ax.set_title("; ".join(filter(None, [chart.title, chart.hint])), loc="left")
        ax.xaxis.set_major_locator(MaxNLocator(steps=[1, 2, 5, 10]))
        ax.spines["left"].set_visible(False)
        figure.legend(legend.values(), legend, loc="outside lower left", ncols=_LEGEND_COLUMNS)
        keep_dollar_signs(figure)
    figure.alt = f"{chart.title}: {', '.join(f'{bar.label} {bar.text}' for bar in chart.bars)}"
    return figure

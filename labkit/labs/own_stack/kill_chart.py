"""Lab 4's chart of a kill, which counts writes as the audit does."""

import numpy as np
import numpy.typing as npt
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from labkit.analysis.matplotlib_plots.over_time import side_by_side
from labkit.labs.acknowledged_writes import tabulate_successes
from labkit.results.store import Run


def plot_acknowledged_writes(run: Run, title: str) -> Figure:
    """Plot the acknowledged writes and the errors per second. A success that acknowledges nothing is an error."""
    figure = side_by_side({title: run}, ["throughput", "errors"])
    writes_axes, errors_axes = figure.axes
    middles_s = np.asarray(writes_axes.lines[0].get_xdata(), float)
    width_s, successes = 2 * middles_s[0], tabulate_successes(run)
    edges_s = width_s * np.arange(len(middles_s) + 1)
    response_s, is_acknowledged = successes["second"] + successes["latency_ms"] / 1000, successes["is_acknowledged"]
    acknowledged, failed = (np.histogram(response_s[rows], edges_s)[0] for rows in (is_acknowledged, ~is_acknowledged))
    _replace_line(writes_axes, acknowledged / width_s)
    _replace_line(errors_axes, np.asarray(errors_axes.lines[0].get_ydata(), float) + failed / width_s)
    writes_axes.set_ylabel("acknowledged\nwrites/s")
    return figure


def _replace_line(axes: Axes, values: npt.NDArray[np.float64]) -> None:
    """Replace the values of a plot's line, and scale the y axis so that the labels of events keep their room."""
    line = axes.lines[0]
    old_peak = np.asarray(line.get_ydata(), float).max()
    headroom = axes.get_ylim()[1] / old_peak if old_peak else 1.1
    line.set_ydata(values)
    axes.set_ylim(0, headroom * values.max() or 1.0)

"""matplotlib figures of runs.

    side_by_side(runs, metrics)         metrics over time: a row for each metric, a column for each run
    by_users(runs)                      throughput, errors and latency against the number of users
    cpu_shares(runs)                    who used the machine's cores, as a stacked bar for each workload and arm

The other figures take DataFrames:

    beside(frame, panels, missing)      panels for each workload, with the arms side by side on one y axis
    headline(rounds, reference)         throughput with confidence intervals, next to the reference report's results
    differences(frame, original)        relative differences with confidence intervals
    ORIGINAL                            the panels of the reference report's charts, by title

These return a FigureWithAltText, which a notebook displays as SVG; its `savefig("x.png")` works as usual.
Only the figures of runs use pyplot, and nothing here changes matplotlib's global settings.
"""

from labkit.analysis.matplotlib_plots.cpu_share_bars import cpu_shares
from labkit.analysis.matplotlib_plots.over_time import side_by_side
from labkit.analysis.matplotlib_plots.panel_grid import Panel, beside
from labkit.analysis.matplotlib_plots.panels import (
    ACQUIRE,
    ACTIVE,
    CACHED,
    CONNECTIONS,
    CPU,
    CPU_OF_LIMIT,
    ECDF,
    ERRORS,
    HOST_CACHED,
    HOST_CPU,
    HOST_MEMORY,
    HOST_RECEIVED,
    HOST_SENT,
    LAG_BYTES,
    LAG_S,
    LATENCY,
    LOAD,
    MEMORY,
    ORIGINAL,
    READ,
    RECEIVED,
    SENT,
    SERVICE,
    THROTTLED,
    THROUGHPUT,
    WRITTEN,
)
from labkit.analysis.matplotlib_plots.style import FigureWithAltText
from labkit.analysis.matplotlib_plots.summary import differences, headline
from labkit.analysis.matplotlib_plots.user_counts import by_users

__all__ = [
    "ACQUIRE",
    "ACTIVE",
    "CACHED",
    "CONNECTIONS",
    "CPU",
    "CPU_OF_LIMIT",
    "ECDF",
    "ERRORS",
    "HOST_CACHED",
    "HOST_CPU",
    "HOST_MEMORY",
    "HOST_RECEIVED",
    "HOST_SENT",
    "LAG_BYTES",
    "LAG_S",
    "LATENCY",
    "LOAD",
    "MEMORY",
    "ORIGINAL",
    "READ",
    "RECEIVED",
    "SENT",
    "SERVICE",
    "THROTTLED",
    "THROUGHPUT",
    "WRITTEN",
    "FigureWithAltText",
    "Panel",
    "beside",
    "by_users",
    "cpu_shares",
    "differences",
    "headline",
    "side_by_side",
]

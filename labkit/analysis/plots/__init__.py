"""matplotlib figures of runs.

    side_by_side(runs, metrics)         metrics over time: a row for each metric, a column for each run

The other figures take frames:

    beside(frame, panels, missing)      panels for each workload, the arms next to each other on one y axis
    headline(rounds, reference)         throughput with intervals, beside the original report's
    differences(frame, original)        relative differences with intervals
    ORIGINAL                            the panels of the original report's charts, by their names

These return a sheet, which shows itself as SVG in a notebook; `sheet.savefig("x.png")` works as on any figure.
Only `side_by_side` uses pyplot, and nothing here changes matplotlib's settings for others.
"""

from labkit._internal import deprecation
from labkit.analysis.plots.grid import Panel, beside
from labkit.analysis.plots.over_time import side_by_side
from labkit.analysis.plots.panels import (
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
from labkit.analysis.plots.style import Sheet
from labkit.analysis.plots.summary import differences, headline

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
    "Panel",
    "Sheet",
    "beside",
    "differences",
    "headline",
    "side_by_side",
]

deprecation.names(__name__)

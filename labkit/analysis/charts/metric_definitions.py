"""The metrics that `labkit.over_time` can chart, each with its source, its unit and a hint for reading it."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Literal

from labkit._internal.number_formatting import MIB


@dataclass(frozen=True)
class MetricDefinition:
    """The definition of one chartable metric.

    `name` labels the metric's tab. `columns` names columns of the `per_second` frame, or metrics of the `resources`
    frame. By default, resource metrics are summed into one line per node. If `lines` holds a name for each column,
    every column is drawn as its own line. An `optional` metric is omitted if the run has no data on it.
    """

    name: str
    title: str
    unit: str
    columns: tuple[str, ...]
    hint: str
    frame: Literal["per_second", "resources", "ecdf"] = "resources"
    nodes: Literal["servers", "host"] = "servers"
    lines: tuple[str, ...] = ()
    divisor: float = 1.0  # the DataFrame's values are divided by this to get `unit`
    optional: bool = False
    # PostgreSQL-specific text to append to `hint`. Omitted for imported runs, which may have tested another system.
    postgres_hint: str = ""


def _define_latency_metric(name: str, title: str, prefix: str, hint: str) -> MetricDefinition:
    lines = ("p50", "p90", "p99")
    return MetricDefinition(
        name, title, "ms", tuple(f"{prefix}{line}_ms" for line in lines), hint, "per_second", lines=lines
    )


def _define_byte_metric(name: str, title: str, column: str, hint: str) -> MetricDefinition:
    unit = "MiB/s" if column.endswith("_per_s") else "MiB"
    return MetricDefinition(
        name, title, unit, (column,), hint, nodes="host" if name.startswith("host") else "servers", divisor=MIB
    )


_STEP_HINT = "A sudden jump between rounds means that the load or the machine changed."
_DIP_HINT = "A dip may be a checkpoint, vacuum or another program."
_CONNECTION_STATES = tuple(f"connections_{state}" for state in ("active", "idle", "idle_in_transaction", "other"))
_GROWTH_HINT = "Memory usage should not grow under a constant load."
_CACHE_HINT = "The kernel's page cache. If it stays level, the data fits in memory."
_TRAFFIC_HINT = "The servers receive requests and send responses."
_LOOPBACK_HINT = "Traffic includes the loopback interface, if the system counts it."
_LAG_HINT = "A read on a replica can be this stale. Without writes it should stay near zero."

METRICS = (
    MetricDefinition(
        "throughput", "Throughput", "requests/s", ("requests_per_s",), _STEP_HINT, "per_second", postgres_hint=_DIP_HINT
    ),
    MetricDefinition(
        "errors", "Errors", "per minute", ("errors_per_minute",), "Requests without a correct response.", "per_second"
    ),
    _define_latency_metric("latency", "Latency", "", "The further p99 is above p50, the more the latency varies."),
    MetricDefinition(
        "distribution",
        "Distribution of latency",
        "% of requests",
        ("share",),
        "The share of requests up to each latency. A steep curve means little variation; its flat end is the tail.",
        "ecdf",
    ),
    _define_latency_metric(
        "acquire time",
        "Waiting for a connection",
        "wait_",
        "If the wait is most of the latency, users queue for connections.",
    ),
    _define_latency_metric(
        "service time", "Latency without the wait for a connection", "service_", "Time spent using a connection."
    ),
    MetricDefinition(
        "connections", "Open connections", "", _CONNECTION_STATES, "Users wait if they outnumber connections."
    ),
    MetricDefinition(
        "active", "Connections running a query", "", _CONNECTION_STATES[:1], "Idle ones wait for their client."
    ),
    MetricDefinition(
        "pool in use",
        "Connections in use in the service's pools",
        "",
        ("pool_in_use",),
        "If requests wait while connections are free, the service is too busy to assign them.",
        optional=True,
    ),
    MetricDefinition(
        "pool size", "Open connections of the service's pools", "", ("pool_size",), "One pool per node.", optional=True
    ),
    MetricDefinition(
        "pool acquire time",
        "Waiting for a connection of the service's pools",
        "ms",
        ("acquire_ms",),
        "The mean wait, as the service measured it.",
        optional=True,
    ),
    MetricDefinition(
        "CPU",
        "CPU of servers, load generator and labkit",
        "% of one core",
        ("cpu_percent",),
        "See which servers are busy. On one machine, replicas use the same cores as the primary.",
    ),
    MetricDefinition(
        "CPU of limit",
        "CPU of the servers",
        "% of their limit",
        ("cpu_percent_of_limit",),
        "Near 100 % a server has no CPU left.",
        optional=True,
    ),
    MetricDefinition(
        "throttled",
        "Time throttled by a CPU limit",
        "%",
        ("throttled_percent",),
        "Above zero, the limit slows the server.",
        optional=True,
    ),
    MetricDefinition(
        "host CPU", "CPU of the host", "% of all cores", ("cpu_percent",), "At 100 % no CPU is left.", nodes="host"
    ),
    MetricDefinition(
        "load average",
        "Load average of the host",
        "tasks",
        ("load1", "load5", "load15", "runnable"),
        "Load average lags by a minute, so it includes the previous arm. The count of runnable tasks does not lag.",
        nodes="host",
        lines=("1 min", "5 min", "15 min", "runnable now"),
    ),
    _define_byte_metric(
        "memory", "Memory", "memory_bytes", f"{_GROWTH_HINT} Each server keeps its own copy of a page."
    ),
    _define_byte_metric("host memory", "Memory in use on the host", "memory_used_bytes", _GROWTH_HINT),
    _define_byte_metric("cached", "Cached memory of the servers", "cached_bytes", _CACHE_HINT),
    _define_byte_metric("host cached", "Cached memory of the host", "cached_bytes", _CACHE_HINT),
    _define_byte_metric(
        "data read", "Data read from storage", "read_bytes_per_s", "Near zero while the data is cached."
    ),
    _define_byte_metric(
        "data written",
        "Data written to storage",
        "written_bytes_per_s",
        "Under a read load, writes come from hint bits, statistics and replication.",
    ),
    _define_byte_metric("received", "Network received by the servers", "received_bytes_per_s", _TRAFFIC_HINT),
    _define_byte_metric("sent", "Network sent by the servers", "sent_bytes_per_s", _TRAFFIC_HINT),
    _define_byte_metric("host received", "Network received by the host", "received_bytes_per_s", _LOOPBACK_HINT),
    _define_byte_metric("host sent", "Network sent by the host", "sent_bytes_per_s", _LOOPBACK_HINT),
    MetricDefinition("lag", "Replication lag", "KiB of WAL", ("lag_bytes",), _LAG_HINT, divisor=1024),
    MetricDefinition("lag in time", "Replication lag in time", "s", ("lag_s",), _LAG_HINT),
)

_BY_NAME = {metric.name: metric for metric in METRICS}


def _define_overview_metric(name: str, title: str, hint: str = "", **changes: Any) -> MetricDefinition:
    return replace(_BY_NAME[name], title=title, hint=hint, postgres_hint="", **changes)


OVERVIEW_METRICS = (
    _define_overview_metric("throughput", "Throughput"),
    _define_overview_metric("latency", "Latency", "Includes the wait for a connection."),
    _define_overview_metric("CPU", "CPU"),
    _define_overview_metric("memory", "Memory", "Private and shared, without the page cache."),
    _define_overview_metric("cached", "Page cache", optional=True),
    _define_overview_metric("data read", "Disk reads", "Zero while the data is cached."),
    _define_overview_metric("data written", "Disk writes"),
    _define_overview_metric("received", "Network received", optional=True),
    _define_overview_metric("sent", "Network sent", optional=True),
    _define_overview_metric(
        "load average",
        "Load average",
        "The host's load average lags by a minute, so it includes the previous arm. Runnable tasks do not lag.",
        columns=("load1", "runnable"),
        lines=("1 min", "runnable now"),
    ),
)
"""The metrics that a report shows by default. Those with `optional=True` are measured only in containers."""

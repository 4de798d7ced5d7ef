"""What can be shown of a load over time: each metric with its source, its unit and what to look for."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Literal

from labkit._internal.units import MIB


@dataclass(frozen=True)
class Metric:
    """`name` is on its button. `columns` are those of `per_second`, or metrics of `resources`, which are added up for
    each node unless `lines` names a line for each. An `optional` one is left out where the run knows nothing of it."""

    name: str
    title: str
    unit: str
    columns: tuple[str, ...]
    hint: str
    frame: Literal["per_second", "resources", "ecdf"] = "resources"
    nodes: Literal["servers", "host"] = "servers"
    lines: tuple[str, ...] = ()
    per: float = 1.0  # of the frame's unit make one of `unit`
    optional: bool = False
    of_servers: str = ""  # more of the hint, where it is known that PostgreSQL answered


def _times(name: str, title: str, prefix: str, hint: str) -> Metric:
    lines = ("p50", "p90", "p99")
    return Metric(name, title, "ms", tuple(f"{prefix}{line}_ms" for line in lines), hint, "per_second", lines=lines)


def _bytes(name: str, title: str, column: str, hint: str) -> Metric:
    unit = "MiB/s" if column.endswith("_per_s") else "MiB"
    return Metric(name, title, unit, (column,), hint, nodes="host" if name.startswith("host") else "servers", per=MIB)


_STEPS = "A step between rounds: the load or the machine changed."
_DIP = "A dip may be a checkpoint, vacuum or another program."
_STATES = tuple(f"connections_{state}" for state in ("active", "idle", "idle_in_transaction", "other"))
_GROWTH = "It should not grow while the requests stay the same."
_CACHE = "The kernel's cache of files. If it stays level, the data fits."
_TRAFFIC = "Requests reach the servers, and answers leave them."
_LOOPBACK = "This includes the loopback interface, if the system counts it."
_LAG = "A read on a replica can be this stale. Without writes it should stay near zero."

METRICS = (
    Metric("throughput", "Throughput", "requests/s", ("requests_per_s",), _STEPS, "per_second", of_servers=_DIP),
    Metric("errors", "Errors", "per minute", ("errors_per_minute",), "Requests without a right answer.", "per_second"),
    _times("latency", "Latency", "", "The further p99 lies above p50, the less even the service is."),
    Metric(
        "distribution",
        "Distribution of latency",
        "% of requests",
        ("share",),
        "The share of requests that took at most so long. A steep curve means even service; its flat end is the tail.",
        "ecdf",
    ),
    _times(
        "acquire time",
        "Waiting for a connection",
        "wait_",
        "If this is most of the latency, users queue for connections.",
    ),
    _times("service time", "Latency without the wait for a connection", "service_", "What a request itself takes."),
    Metric("connections", "Open connections", "", _STATES, "More users than connections means waiting."),
    Metric("active", "Connections that run a query", "", _STATES[:1], "The others wait for their client."),
    Metric(
        "pool in use",
        "Connections of the service's pools that are in use",
        "",
        ("pool_in_use",),
        "If requests wait while some are free, the service is too busy to hand them out.",
        optional=True,
    ),
    Metric(
        "pool size", "Open connections of the service's pools", "", ("pool_size",), "One pool per node.", optional=True
    ),
    Metric(
        "pool acquire time",
        "Waiting for a connection of the service's pools",
        "ms",
        ("acquire_ms",),
        "The mean wait, as the service measured it.",
        optional=True,
    ),
    Metric(
        "CPU",
        "CPU of servers, load generator and lab",
        "% of one core",
        ("cpu_percent",),
        "See which servers are busy. On one machine, replicas use the same cores as the primary.",
    ),
    Metric(
        "CPU of limit",
        "CPU of the servers",
        "% of their limit",
        ("cpu_percent_of_limit",),
        "Near 100 % a server has no CPU left.",
        optional=True,
    ),
    Metric(
        "throttled",
        "Time that a CPU limit kept a server waiting",
        "%",
        ("throttled_percent",),
        "Above zero, the limit slows the server.",
        optional=True,
    ),
    Metric("host CPU", "CPU of the host", "% of all cores", ("cpu_percent",), "At 100 % no CPU is left.", nodes="host"),
    Metric(
        "load average",
        "Load average of the host",
        "tasks",
        ("load1", "load5", "load15", "runnable"),
        "Load average trails by a minute, and carries over from the previous arm. Runnable tasks do not.",
        nodes="host",
        lines=("1 min", "5 min", "15 min", "runnable now"),
    ),
    _bytes("memory", "Memory", "memory_bytes", f"{_GROWTH} Each server keeps its own copy of a page."),
    _bytes("host memory", "Memory in use on the host", "memory_used_bytes", _GROWTH),
    _bytes("cached", "Cached memory of the servers", "cached_bytes", _CACHE),
    _bytes("host cached", "Cached memory of the host", "cached_bytes", _CACHE),
    _bytes("data read", "Data read from storage", "read_bytes_per_s", "Reads of cached data need almost none."),
    _bytes(
        "data written",
        "Data written to storage",
        "written_bytes_per_s",
        "Under a read load, writes come from hint bits, statistics and replication.",
    ),
    _bytes("received", "Network received by the servers", "received_bytes_per_s", _TRAFFIC),
    _bytes("sent", "Network sent by the servers", "sent_bytes_per_s", _TRAFFIC),
    _bytes("host received", "Network received by the host", "received_bytes_per_s", _LOOPBACK),
    _bytes("host sent", "Network sent by the host", "sent_bytes_per_s", _LOOPBACK),
    Metric("lag", "Replication lag", "KiB of WAL", ("lag_bytes",), _LAG, per=1024),
    Metric("lag in time", "Replication lag in time", "s", ("lag_s",), _LAG),
)

_BY_NAME = {metric.name: metric for metric in METRICS}


def _brief(name: str, title: str, hint: str = "", **changes: Any) -> Metric:
    return replace(_BY_NAME[name], title=title, hint=hint, of_servers="", **changes)


OVERVIEW = (
    _brief("throughput", "Throughput"),
    _brief("latency", "Latency", "Includes the wait for a connection."),
    _brief("CPU", "CPU"),
    _brief("memory", "Memory", "Private and shared, without the page cache."),
    _brief("cached", "Page cache", optional=True),
    _brief("data read", "Disk reads", "Zero while the data is cached."),
    _brief("data written", "Disk writes"),
    _brief("received", "Network received", optional=True),
    _brief("sent", "Network sent", optional=True),
    _brief(
        "load average",
        "Load average",
        "The host's. It trails by a minute and carries over from the previous arm; runnable tasks do not.",
        columns=("load1", "runnable"),
        lines=("1 min", "runnable now"),
    ),
)
"""The metrics that a report shows without a click. The optional ones are measured only in containers."""

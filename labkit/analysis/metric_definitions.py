"""The table of metrics. `run.resources()`, `run.plot`, `labkit.over_time`, `side_by_side` and the report all read it.

CONTRIBUTING.md lists the steps for a new metric.
"""

from dataclasses import KW_ONLY, dataclass, replace
from typing import Any, Literal

from labkit._internal.number_formatting import MIB

_DIVISORS: dict[str, float] = {
    "": 1,  # a count
    "tasks": 1,
    "requests/s": 1,
    "per minute": 1,
    "s": 1,
    "ms": 1,
    "%": 1,
    "% of one core": 1,
    "% of all cores": 1,
    "% of their limit": 1,
    "% of requests": 0.01,
    "KiB of WAL": 1024,
    "MiB": MIB,
    "MiB/s": MIB,
}
"""Each unit, and the number by which the values of a frame are divided to get it."""
_OWN, _DOCKER = ("embedded", "docker"), ("docker",)  # the providers of labkit's own servers, and of containers
CONTAINER_PROVIDERS = ("docker", "compose")
"""The providers whose nodes are measured with `docker stats`."""
NOTABLE_DISK_MIB_PER_S = 1.0
"""A lower disk rate is a server's background activity, which a chart must not magnify."""
_DISK_COLUMNS = frozenset({"read_bytes_per_s", "written_bytes_per_s"})


@dataclass(frozen=True, kw_only=True)
class TableRow:
    """How `tables.side_by_side`, and so a hand-in, shows a metric of the nodes."""

    name: str = ""  # if it differs from the metric's name
    unit: str = ""  # another spelling of the metric's unit
    near_zero: float = 0.0  # A baseline up to this value, as an idle server has, gets no percentage.
    omit_if_missing: bool = False  # instead of a row that reads "not measured"
    servers_only: bool = False  # Other containers, such as a backend, get no row.
    in_brief: Literal["all nodes", "primary", "no node"] = "primary"  # whose rows `brief=True` keeps


@dataclass(frozen=True)
class MetricDefinition:
    """The definition of one metric.

    `key` is the metric's public name in `run.plot`, and `name` labels its tab in `over_time`. `columns` names columns
    of the `per_second` frame, or metrics of the `resources` frame. By default, resource metrics are summed into one
    line per node. If `lines` holds a name for each column, every column is drawn as its own line. An `optional` metric
    is omitted if the run has no data on it.
    """

    name: str
    title: str
    unit: str
    columns: tuple[str, ...]
    hint: str
    frame: Literal["per_second", "resources", "ecdf", "waits"] = "resources"
    nodes: Literal["servers", "host"] = "servers"  # whose samples to draw
    lines: tuple[str, ...] = ()
    providers: tuple[str, ...] = (*_OWN, "attach")  # the providers that can measure the metric
    optional: bool = False
    label: str = ""  # the name on a y axis, if it differs from `name`
    # The metric's column in `run.resources()`, if it has one.
    wide: str = ""
    why_absent: str = "the run has no values"  # the reason to show if there is no data and the run records none
    # PostgreSQL-specific text to append to `hint`. Omitted for imported runs, which may have tested another system.
    postgres_hint: str = ""
    _: KW_ONLY
    key: str
    # A metric of the servers that has a `wide` column gets a row in `tables.side_by_side`, unless this is None.
    table_row: TableRow | None = TableRow()

    def __post_init__(self) -> None:
        if self.unit not in _DIVISORS:
            raise ValueError(f"the unit {self.unit!r} of the metric {self.key} needs a divisor in _DIVISORS")

    @property
    def divisor(self) -> float:
        """The number by which the values of `columns` are divided to get `unit`."""
        if (self.columns, self.unit) == (("failures_per_minute",), "requests/s"):
            return 60.0
        return float(_DIVISORS[self.unit])

    @property
    def min_axis_top(self) -> float:
        """The value in `unit` that a y axis of this metric always covers."""
        return NOTABLE_DISK_MIB_PER_S if _DISK_COLUMNS.intersection(self.columns) else 0.0

    @property
    def is_per_node(self) -> bool:
        return self.frame == "resources" and not self.lines


COUNTER_RATES = {
    "cpu_seconds_total": ("cpu_percent", 100.0),
    "load_seconds_total": ("node_load", 1.0),
    "cpu_busy_seconds_total": ("cpu_busy_cores", 1.0),
    "cpu_idle_seconds_total": ("cpu_idle_cores", 1.0),
    "cpu_stolen_seconds_total": ("cpu_stolen_cores", 1.0),
    "throttled_seconds_total": ("throttled_percent", 100.0),
    "quota_periods_total": ("quota_periods_per_s", 1.0),
    "throttled_periods_total": ("throttled_periods_per_s", 1.0),
    "read_bytes_total": ("read_bytes_per_s", 1.0),
    "written_bytes_total": ("written_bytes_per_s", 1.0),
    "received_bytes_total": ("received_bytes_per_s", 1.0),
    "sent_bytes_total": ("sent_bytes_per_s", 1.0),
    "sessions_total": ("sessions_per_s", 1.0),
    "pool_opened_total": ("pool_opened_per_s", 1.0),
    "pool_acquires_total": ("pool_acquires_per_s", 1.0),
    "pool_acquire_seconds_total": ("pool_acquire_s_per_s", 1.0),
    "queries_total": ("queries_per_s", 1.0),
    "query_seconds_total": ("query_s_per_s", 1.0),
}
"""A sampled counter -> the name and scale factor of the rate that the `resources` frame derives from it."""


def _latency(key: str, name: str, title: str, prefix: str, hint: str, label: str = "") -> MetricDefinition:
    lines = ("p50", "p90", "p99")
    columns = tuple(f"{prefix}{line}_ms" for line in lines)
    reason = "no request succeeded"
    return MetricDefinition(
        name, title, "ms", columns, hint, "per_second", lines=lines, label=label, why_absent=reason, key=key
    )


def _server(key: str, name: str, title: str, unit: str, column: str, hint: str, **fields: Any) -> MetricDefinition:
    """Define a metric with one line per server. Its column in `run.resources()` has the name of its samples."""
    fields.setdefault("wide", column)
    return MetricDefinition(name, title, unit, (column,), hint, key=key, **fields)


def _optional(key: str, name: str, title: str, unit: str, column: str, hint: str, **fields: Any) -> MetricDefinition:
    """Define a metric of the servers that exists only with a CPU limit or with the HTTP service."""
    return MetricDefinition(name, title, unit, (column,), hint, optional=True, key=key, **fields)


def _host(key: str, name: str, title: str, unit: str, column: str, hint: str, wide: str = "") -> MetricDefinition:
    return MetricDefinition(name, title, unit, (column,), hint, nodes="host", wide=wide, key=key)


_STEP_HINT = "Look for sudden jumps between rounds."
_DIP_HINT = "Compare any dip with the servers' charts."
_ECDF_HINT = "The share of requests up to each latency. A steep curve means little variation; its flat end is the tail."
_ACQUIRE_HINT = "If the wait is most of the latency, users queue for connections."
_SERVICE_HINT = "Time spent using a connection."
_QUEUE_HINT = "Users wait if they outnumber connections."
_IDLE_HINT = "Idle ones wait for their client."
_POOL_HINT = "If requests wait while connections are free, the service is too busy to assign them."
_POOL_WAIT_HINT = "The mean wait, as the service measured it."
_CPU_HINT = "See which servers are busy. On one machine, replicas use the same cores as the primary."
_NODE_LOAD_HINT = "The mean number of a node's tasks that were running or waiting for a core."
_LOAD_AVERAGE_HINT = "It covers the whole host and lags by a minute."
_LIMIT_HINT = "Near 100 % a server has no CPU left."
_THROTTLE_HINT = "Above zero, the limit slows the server."
_GROWTH_HINT = "Memory usage should not grow under a constant load."
_MEMORY_HINT = f"{_GROWTH_HINT} Each server keeps its own copy of a page."
_CACHE_HINT = "The kernel's page cache."
_READ_HINT = "Near zero while the data is cached."
_WRITE_HINT = "A server can write under a read load too."
_TRAFFIC_HINT = "The servers receive requests and send responses."
_LOOPBACK_HINT = "Traffic includes the loopback interface, if the system counts it."
_LAG_HINT = "A read on a replica can be this stale. Without writes it should stay near zero."
_CONNECTION_STATES = tuple(f"connections_{state}" for state in ("active", "idle", "idle_in_transaction", "other"))
_LAG: dict[str, Any] = {"label": "replay lag", "why_absent": "no replica was streaming", "table_row": None}
_DISK_ROW = TableRow(near_zero=0.1)
_NETWORK_ROW = TableRow(near_zero=0.1, omit_if_missing=True, in_brief="no node")

METRICS = (
    MetricDefinition(
        "throughput",
        "Throughput",
        "requests/s",
        ("requests_per_s",),
        _STEP_HINT,
        "per_second",
        postgres_hint=_DIP_HINT,
        key="throughput",
    ),
    MetricDefinition(
        "errors",
        "Errors",
        "requests/s",
        ("failures_per_minute",),
        "Requests without a correct response.",
        "per_second",
        key="errors",
    ),
    _latency("latency", "latency", "Latency", "", "The further p99 is above p50, the more the latency varies."),
    MetricDefinition(
        "distribution", "Distribution of latency", "% of requests", ("share",), _ECDF_HINT, "ecdf", key="distribution"
    ),
    _latency("acquire_time", "acquire time", "Waiting for a connection", "wait_", _ACQUIRE_HINT, label="wait"),
    _latency("service_time", "service time", "Latency without the wait for a connection", "service_", _SERVICE_HINT),
    MetricDefinition(
        "connections",
        "Open connections",
        "",
        _CONNECTION_STATES,
        _QUEUE_HINT,
        label="open connections",
        wide="connections",
        key="connections",
        table_row=TableRow(near_zero=0.5, servers_only=True),
    ),
    _server(
        "active",
        "active",
        "Connections running a query",
        "",
        "connections_active",
        _IDLE_HINT,
        wide="active_connections",
        table_row=None,
    ),
    _optional("pool_in_use", "pool in use", "Connections in use in the service's pools", "", "pool_in_use", _POOL_HINT),
    _optional(
        "pool_size", "pool size", "Open connections of the service's pools", "", "pool_size", "One pool per node."
    ),
    _optional(
        "pool_acquire_time",
        "pool acquire time",
        "Waiting for a connection of the service's pools",
        "ms",
        "acquire_ms",
        _POOL_WAIT_HINT,
    ),
    _server(
        "cpu",
        "CPU",
        "CPU of servers, load generator and labkit",
        "% of one core",
        "cpu_percent",
        _CPU_HINT,
        providers=_OWN,
        table_row=TableRow(unit="% of a core", near_zero=5.0, in_brief="all nodes"),
    ),
    _optional(
        "cpu_of_limit",
        "CPU of limit",
        "CPU of the servers",
        "% of their limit",
        "cpu_percent_of_limit",
        _LIMIT_HINT,
        providers=_OWN,
    ),
    _optional(
        "throttled",
        "throttled",
        "Time throttled by a CPU limit",
        "%",
        "throttled_percent",
        _THROTTLE_HINT,
        providers=_OWN,
    ),
    _host(
        "host_cpu",
        "host CPU",
        "CPU of the host",
        "% of all cores",
        "cpu_percent",
        "At 100 % no CPU is left.",
        "host_cpu_percent",
    ),
    _server(
        "node_load",
        "node load",
        "Load average of each node",
        "tasks",
        "node_load",
        _NODE_LOAD_HINT,
        providers=_OWN,
        why_absent="the run has no values; releases up to 0.7 did not sample the load of a node",
        label="load average",
        table_row=TableRow(name="load average", near_zero=0.2),
    ),
    MetricDefinition(
        "load average",
        "Load average of the host",
        "tasks",
        ("load1", "load5", "load15", "runnable"),
        f"{_LOAD_AVERAGE_HINT} The count of runnable tasks is too low on a busy host.",
        nodes="host",
        lines=("1 min", "5 min", "15 min", "runnable now"),
        label="host load",
        key="load_average",
    ),
    _server("memory", "memory", "Memory", "MiB", "memory_bytes", _MEMORY_HINT, providers=_OWN),
    _host("host_memory", "host memory", "Memory in use on the host", "MiB", "memory_used_bytes", _GROWTH_HINT),
    _server(
        "cached",
        "cached",
        "Cached memory of the servers",
        "MiB",
        "cached_bytes",
        _CACHE_HINT,
        providers=_DOCKER,
        table_row=None,
    ),
    _host("host_cached", "host cached", "Cached memory of the host", "MiB", "cached_bytes", _CACHE_HINT),
    _server(
        "data_read",
        "data read",
        "Data read from storage",
        "MiB/s",
        "read_bytes_per_s",
        _READ_HINT,
        providers=_OWN,
        table_row=replace(_DISK_ROW, name="disk read"),
    ),
    _server(
        "data_written",
        "data written",
        "Data written to storage",
        "MiB/s",
        "written_bytes_per_s",
        _WRITE_HINT,
        providers=_OWN,
        table_row=replace(_DISK_ROW, name="disk written"),
    ),
    _server(
        "received",
        "received",
        "Network received by the servers",
        "MiB/s",
        "received_bytes_per_s",
        _TRAFFIC_HINT,
        providers=_DOCKER,
        table_row=replace(_NETWORK_ROW, name="network received"),
    ),
    _server(
        "sent",
        "sent",
        "Network sent by the servers",
        "MiB/s",
        "sent_bytes_per_s",
        _TRAFFIC_HINT,
        providers=_DOCKER,
        table_row=replace(_NETWORK_ROW, name="network sent"),
    ),
    _host(
        "host_received",
        "host received",
        "Network received by the host",
        "MiB/s",
        "received_bytes_per_s",
        _LOOPBACK_HINT,
    ),
    _host("host_sent", "host sent", "Network sent by the host", "MiB/s", "sent_bytes_per_s", _LOOPBACK_HINT),
    _server("lag", "lag", "Replication lag", "KiB of WAL", "lag_bytes", _LAG_HINT, **_LAG),
    _server("lag_time", "lag in time", "Replication lag in time", "s", "lag_s", _LAG_HINT, **_LAG),
    _server(
        "wal_size",
        "WAL size",
        "Size of pg_wal",
        "MiB",
        "pg_wal_bytes",
        "pg_wal grows to about max_wal_size, and further while a replication slot or the archiver retains WAL.",
        why_absent="no sample fell within the load; earlier releases sampled pg_wal only every 10 s",
        table_row=None,
    ),
)
METRICS_BY_KEY = {metric.key: metric for metric in METRICS}


def _add_up(key: str, label: str, first_key: str, second_key: str) -> MetricDefinition:
    first, second = METRICS_BY_KEY[first_key], METRICS_BY_KEY[second_key]
    columns = first.columns + second.columns
    return replace(first, key=key, name=key, title=label.capitalize(), label=label, columns=columns, wide="")


_LOAD_LINES = ("1 min average", "runnable now")
PLOT_METRICS = {metric.key: metric for metric in METRICS if metric.frame != "ecdf"} | {
    "load_average": replace(METRICS_BY_KEY["load_average"], columns=("load1", "runnable"), lines=_LOAD_LINES),
    "disk": _add_up("disk", "disk read + write", "data_read", "data_written"),
    "network": _add_up("network", "network in + out", "received", "sent"),
    "waits": MetricDefinition(
        "waits",
        "Active sessions by wait event, stacked",
        "",
        ("sessions",),
        "",
        "waits",
        label="active sessions",
        key="waits",
    ),
}
"""The metrics of `run.plot`: all that have a time axis, two sums, and the wait events."""


def _overview(key: str, title: str, hint: str = "") -> MetricDefinition:
    return replace(PLOT_METRICS[key], title=title, hint=hint, postgres_hint="")


OVERVIEW_METRICS = (
    _overview("throughput", "Throughput"),
    _overview("errors", "Errors"),
    _overview("latency", "Latency", "Includes the wait for a connection."),
    _overview("cpu", "CPU"),
    _overview("memory", "Memory", "Private and shared, without the page cache."),
    _overview("cached", "Page cache"),
    _overview("data_read", "Disk reads", "Zero while the data is cached."),
    _overview("data_written", "Disk writes"),
    _overview("received", "Network received"),
    _overview("sent", "Network sent"),
    _overview("node_load", "Load average of each node", _NODE_LOAD_HINT),
    replace(_overview("load_average", "Load average", _LOAD_AVERAGE_HINT), columns=("load1",), lines=_LOAD_LINES[:1]),
)
"""The metrics that a report shows by default. The others are in its section "Details".

Errors appear only if there are any, and the host's load average only if no node's load was measured.
"""

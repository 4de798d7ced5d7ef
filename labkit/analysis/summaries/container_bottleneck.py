"""The sentence which says that a container, such as the backend, limited a load, and not PostgreSQL."""

from __future__ import annotations

from labkit._internal.number_formatting import format_number
from labkit.analysis.frames.containers import tabulate_mean_usage
from labkit.analysis.frames.resource_samples import resources
from labkit.results.store import Run

_SATURATED_PERCENT = 90.0
_MAX_ONE_CORE_PERCENT = 110.0
_NEAR_LIMIT_PERCENT = 70.0
_MIN_THROTTLED_PERCENT = 25.0
_MIN_TRAFFIC_BYTES_PER_S = 1000.0  # A busy container with less traffic, such as a batch job, serves no requests.
_MIN_SAMPLES = 2
_METRICS = [
    "cpu_percent",
    "cpu_percent_of_limit",
    "cpu_limit_cores",
    "throttled_percent",
    "received_bytes_per_s",
    "sent_bytes_per_s",
]


def describe_container_bottleneck(run: Run) -> str:
    """Name the container whose CPU limited the load; "" if the measurements show none.

    No node may be near its CPU limit. The container must have network traffic, and must have used its CPU limit, or
    most of a saturated machine, or one full core. Only the first is certain.
    """
    if not run.record.containers:
        return ""
    usage = tabulate_mean_usage(run).reindex(columns=_METRICS).dropna(subset="cpu_percent")
    nodes = usage[usage.index.isin([node.name for node in run.record.nodes])]
    if nodes.empty or (nodes["cpu_percent_of_limit"] > _NEAR_LIMIT_PERCENT).any():
        return ""
    busiest_node, node_cpu = nodes["cpu_percent"].idxmax(), nodes["cpu_percent"].max()
    comparison = f"while the busiest PostgreSQL node, {busiest_node}, used {node_cpu:.0f} % of a core."
    samples = resources(run).query("metric == 'cpu_percent'")["node"].value_counts()
    candidates = usage[usage.index.isin(run.record.containers) & (samples[usage.index] >= _MIN_SAMPLES)]
    # The traffic is NaN for a container on the host's network, which therefore stays a candidate.
    is_offline = candidates["received_bytes_per_s"] + candidates["sent_bytes_per_s"] < _MIN_TRAFFIC_BYTES_PER_S
    candidates = candidates[~is_offline].sort_values("cpu_percent", ascending=False)
    # A container with bursts of work is throttled before its mean CPU usage reaches the limit.
    of_limit = candidates["cpu_percent_of_limit"]
    is_throttled = candidates["throttled_percent"] >= _MIN_THROTTLED_PERCENT
    at_limit = candidates[(of_limit >= _SATURATED_PERCENT) | (is_throttled & (of_limit > _NEAR_LIMIT_PERCENT))]
    if not at_limit.empty:
        name, row = at_limit.index[0], at_limit.iloc[0]
        used = f"{row['cpu_percent_of_limit']:.0f} % of its limit of {row['cpu_limit_cores']:g} CPU"
        return f"The bottleneck is {name}: it used {used}, {comparison}"
    if candidates.empty or (cpu := candidates["cpu_percent"].iloc[0]) < 1.5 * nodes["cpu_percent"].sum():
        return ""
    claim = f"The bottleneck is probably {candidates.index[0]}: it used {format_number(cpu)} % of a core"
    if _SATURATED_PERCENT <= cpu <= _MAX_ONE_CORE_PERCENT:
        return f"{claim}, all that one thread can use, {comparison}"
    host_percent = usage["cpu_percent"].get("host", 0.0)
    if (host := run.record.host) and host_percent >= _SATURATED_PERCENT and 2 * cpu > host_percent * host.sampled_cores:
        return f"{claim}, most of a saturated machine, {comparison}"
    return ""

"""Give every node of an experiment a CPU quota, as if each had a small machine of its own."""

import contextlib
import dataclasses
import math
from collections.abc import Callable, Iterator, Mapping

from labkit._internal import names
from labkit.clusters.capabilities import CpuLimitable
from labkit.clusters.cluster import Cluster
from labkit.clusters.cpu_limits import get_cpu_limit, keep_cpu_limits
from labkit.clusters.providers.provider_metadata import EMBEDDED, PROVIDER_DECLARATIONS, ProviderName
from labkit.clusters.system import machine, procfs, resource_limits
from labkit.loadgen.routing import ServingNodes
from labkit.loadgen.routing.arms import Arm

_CONNECTIONS_PER_CPU = 16
"""Connections per CPU of quota: enough to make a server use its whole quota, and few enough to keep it efficient."""


@contextlib.contextmanager
def adjustable_cpu_limits(cluster: Cluster) -> Iterator[Callable[[float | None], None]]:
    """Yield a function that sets the CPU limit of every node. The earlier limits are restored afterwards."""
    nodes = [node for node in cluster.nodes if isinstance(node.control, CpuLimitable)]

    def set_cpu_limit(cpus: float | None) -> None:
        for node in nodes:
            if cpus != get_cpu_limit(node):
                node.limit_cpu(cpus)

    with keep_cpu_limits(nodes):
        yield set_cpu_limit


def choose_connections_per_node(serving: Mapping[Arm, ServingNodes], cpus: float, generators: int) -> int | None:
    """Choose the number of connections per node under a quota, or return None to leave the arms unchanged.

    A throttled server spends more CPU per request the more connections it has. If all arms had the same total of
    connections, a lone primary would have twice as many as each of two replicas. The two replicas together would then
    seem more than twice as fast as the primary. So under a quota below one CPU, every node gets the same number of
    connections.

    A quota of one CPU or more may not be the bottleneck. The arms then keep equal totals, so that they differ only in
    their nodes.
    """
    if cpus >= 1:
        return None
    available = min(arm_nodes.connections // len(arm_nodes.nodes) for arm_nodes in serving.values())
    return min(max(2, generators, math.ceil(_CONNECTIONS_PER_CPU * cpus)), available)


def copy_with_connections_per_node(serving: ServingNodes, per_node: int | None) -> ServingNodes:
    return serving if per_node is None else dataclasses.replace(serving, connections=per_node * len(serving.nodes))


def explain_quota_unavailable(provider: ProviderName, nodes: int, cpus: float) -> str:
    """Explain why `nodes` nodes cannot each get a quota of `cpus` here, or return an empty string if they can."""
    if CpuLimitable not in PROVIDER_DECLARATIONS[provider].capabilities:
        return "labkit does not limit the CPU of attached servers"
    if provider == EMBEDDED.name and not procfs.can_list_children():
        return "embedded servers can be throttled only on Linux; use Docker"
    cores = resource_limits.read_current_limits().cores or machine.count_cores()
    if (needed := nodes * cpus + 1) > cores:
        return f"the servers and the load generator would need {needed:g} cores, and this machine has {cores:g}"
    return ""


def format_workload_label(workload: str, cpus: float | None) -> str:
    """Return a workload's name with its CPU quota, for tables and charts: "get-user, 0.25 CPU each"."""
    return workload + names.format_budget_suffix(cpus)

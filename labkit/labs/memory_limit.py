"""Lab 1's parameter `node_memory`: the smallest limit with which the lab runs, and the settings that fit a limit."""

import contextlib
import math

from labkit._internal.notices import print_notice
from labkit._internal.number_formatting import MIB, format_quantity
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.docker import container_limits
from labkit.errors import LabkitError
from labkit.kit.measuring.container_limits import read_container_limits

LABEL = "memory limit per server"
_MAX_BUFFERS_MIB = 256  # as in configs/postgresql/
# Memory that the kernel cannot reclaim, besides shared_buffers; rounded up from a container's cgroup counters.
_SERVER_MIB, _CONNECTION_MIB, _SORT_BYTES_PER_USER = 32, 2, 80
_MAX_SORT_MIB = 256  # the maintenance_work_mem with which seeding builds the indexes


def fit_settings(node_memory: str) -> dict[str, str]:
    """Return the shared_buffers for a valid memory limit."""
    buffers_mib = int(container_limits.BUFFERS_SHARE * container_limits.parse_memory(node_memory) / MIB)
    return {"shared_buffers": f"{min(buffers_mib, _MAX_BUFFERS_MIB)}MB"}


def find_problem(node_memory: str, provider: str, users: int, connections: int) -> str | None:
    """Explain why the lab cannot run with this memory limit; None if it can."""
    if provider != "docker":
        return 'node_memory: only containers have a memory limit; set provider = "docker", or leave it empty'
    try:
        limit_mib = container_limits.parse_memory(node_memory) / MIB
    except ValueError, OverflowError:
        return f"node_memory: {node_memory!r} is not an amount of memory, such as 160m or 1g"
    if limit_mib < (needed_mib := _estimate_needed_mib(users, connections)):
        sizes = f"{format_quantity(users, 'row')} and {format_quantity(connections, 'connection')}"
        return f"node_memory: {node_memory} is too small for {sizes}; use at least {needed_mib}m, or leave it empty"
    with contextlib.suppress(LabkitError):  # the start of the cluster reports a missing engine
        from labkit.clusters.providers.docker.engine import Engine  # imported late: the package docker is optional

        return container_limits.find_memory_limit_problem(node_memory, Engine().read_capacity(), "node_memory")
    return None


def warn_if_ignored(cluster: Cluster) -> None:
    """Print a notice if the servers have no memory limit, although `node_memory` is set."""
    failures: list[object] = []
    limits = read_container_limits(cluster, failures.append)
    if not failures and not any(limit.memory_bytes for limit in limits.values()):
        print_notice("`node_memory` has no effect: this copy of the lab does not pass it to `labkit.up`.", stderr=True)


def _estimate_needed_mib(users: int, connections: int) -> int:
    """Estimate the lowest limit at which the primary survives both the index builds and the loads."""
    sort_mib = min(users * _SORT_BYTES_PER_USER / MIB, _MAX_SORT_MIB)
    private_mib = _SERVER_MIB + max(sort_mib, connections * _CONNECTION_MIB)
    return max(math.ceil(private_mib / (1 - container_limits.BUFFERS_SHARE)), container_limits.MIN_MEMORY_BYTES // MIB)

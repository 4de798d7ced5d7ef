"""The conditions of a run, by label: limits, concurrent loads, omitted nodes, and a virtual machine around labkit.

Conditions are not warnings, because a user usually chose them.
"""

from collections.abc import Collection, Mapping

from labkit._internal.number_formatting import MIB, join_with_and
from labkit.analysis.formatting import format_arm_with_article
from labkit.analysis.frames.row_helpers import group_by
from labkit.results.schema.run_record import ContainerLimits, Host
from labkit.results.store import Run

CONCURRENT_LOAD = "concurrent load"
OMITTED_NODES = "left out of the load"
# Parts of kernel names, as in 6.6.87.2-microsoft-standard-WSL2 and 6.10.14-linuxkit. WSL1 has 4.4.0-19041-Microsoft.
_VIRTUAL_MACHINES = {"-microsoft-standard": "WSL2", "-linuxkit": "Docker Desktop"}


def describe_conditions(run: Run) -> dict[str, str]:
    """Describe the limits, the omitted nodes and the concurrent loads that a run has recorded."""
    conditions = describe_limits(run.record.container_limits, [node.name for node in run.record.nodes])
    if run.record.omitted_nodes:
        conditions[OMITTED_NODES] = f"{join_with_and(run.record.omitted_nodes)}, which did not respond"
    loads = dict.fromkeys(
        f"{load.workload} on {format_arm_with_article(load.target)}{' (part of the time)' if load.is_partial else ''}"
        for load in run.record.concurrent_loads
    )
    return conditions | ({CONCURRENT_LOAD: "; ".join(loads)} if loads else {})


def describe_limits(limits: Mapping[str, ContainerLimits], nodes: Collection[str]) -> dict[str, str]:
    """Describe the containers' limits, such as {"memory limit": "192 MiB for each node"}."""
    memory = {name: f"{limit.memory_bytes / MIB:,.0f} MiB" for name, limit in limits.items() if limit.memory_bytes}
    cpusets = {name: _format_cpuset(limit.cpuset) for name, limit in limits.items() if limit.cpuset}
    by_label = {"memory limit": memory, "cpuset": cpusets}
    return {label: _join_equal_limits(values, nodes) for label, values in by_label.items() if values}


def _format_cpuset(cores: Collection[int]) -> str:
    return f"{'cores' if len(cores) > 1 else 'core'} {join_with_and(map(str, cores))}"


def _join_equal_limits(values: Mapping[str, str], nodes: Collection[str]) -> str:
    clauses = []
    for value, names in group_by(sorted(values), values.__getitem__).items():
        is_each_node = len(names) > 1 and set(names) == set(nodes)
        clauses.append(f"{value} for {'each node' if is_each_node else join_with_and(names)}")
    return "; ".join(clauses)


def describe_virtual_machine(host: Host | None) -> dict[str, str]:
    """Name the virtual machine in which labkit itself ran, if the kernel's name shows one."""
    for marker, product in _VIRTUAL_MACHINES.items():
        if host and marker in host.os:
            return {"virtual machine": f"labkit ran inside {product}, where it cannot see the host's programs"}
    return {}

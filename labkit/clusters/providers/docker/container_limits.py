"""Checks of containers' CPU and memory limits: that the Docker host allows them, and that the engine applied them."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from labkit._internal.number_formatting import GIB, MIB
from labkit.clusters.capabilities import MIN_CPUS
from labkit.errors import BadInput

CPUS_VARIABLE, MEMORY_VARIABLE = "LABKIT_NODE_CPUS", "LABKIT_NODE_MEMORY"
MIN_MEMORY_BYTES = 128 * MIB
"""The lowest memory limit for a container. Below it, a new server runs out of memory and is killed during setup."""
BUFFERS_SHARE = 0.2
"""The share of a memory limit for shared_buffers that leaves room for connections and sorts."""
DEFAULT_CPU_PERIOD_US = 100_000
_UNITS = {"": 1, "b": 1, "k": 2**10, "kb": 2**10, "m": MIB, "mb": MIB, "g": GIB, "gb": GIB}


@dataclass(frozen=True)
class EngineCapacity:
    """The CPUs and memory of a Docker engine's host, and whether its kernel can limit them."""

    cpus: int
    memory_bytes: int
    limits_cpus: bool = True
    limits_memory: bool = True


def check_container_limits(environment: Mapping[str, str], capacity: EngineCapacity, node_memory: str = "") -> None:
    """Raise BadInput, with all problems, if the requested limits are invalid or Docker cannot enforce them."""
    memory_name = "node_memory" if node_memory else MEMORY_VARIABLE
    results = [
        _find_cpu_limit_problem(environment.get(CPUS_VARIABLE, ""), capacity),
        find_memory_limit_problem(node_memory or environment.get(MEMORY_VARIABLE, ""), capacity, memory_name),
    ]
    if problems := [problem for problem in results if problem]:
        raise BadInput(problems, subject="limits")


def list_ignored_limits(
    environment: Mapping[str, str], host_config: Mapping[str, Any], node_memory: str = ""
) -> list[str]:
    """Return the variables that request a limit, although the container with this HostConfig has none."""
    ignored = []
    if float(environment.get(CPUS_VARIABLE) or 0) and not parse_cpu_limit(host_config):
        ignored.append(CPUS_VARIABLE)
    if parse_memory(node_memory or environment.get(MEMORY_VARIABLE) or "0") and not host_config.get("Memory"):
        ignored.append("node_memory" if node_memory else MEMORY_VARIABLE)
    return ignored


def has_cpu_quota(host_config: Mapping[str, Any]) -> bool:
    """Return whether CpuQuota limits a container. It is 0 if it was never set, and -1 after its removal."""
    return int(host_config.get("CpuQuota") or 0) > 0


def parse_cpu_limit(host_config: Mapping[str, Any]) -> float:
    """Return the CPUs that a container's HostConfig allows, by CpuQuota or NanoCpus; 0 if it has no limit."""
    if has_cpu_quota(host_config):
        return int(host_config["CpuQuota"]) / int(host_config.get("CpuPeriod") or DEFAULT_CPU_PERIOD_US)
    return int(host_config.get("NanoCpus") or 0) / 1e9


def parse_cpuset(text: str) -> list[int]:
    """Return the numbers of the cores in a cpuset such as `0-2,5`."""
    cores = set[int]()
    for part in text.replace(",", " ").split():
        first, _, last = part.partition("-")
        cores.update(range(int(first), int(last or first) + 1))
    return sorted(cores)


def has_cpu_limit(host_config: Mapping[str, Any], cpus: float) -> bool:
    """Return whether a container's HostConfig allows `cpus` CPUs, apart from rounding to whole microseconds."""
    return math.isclose(parse_cpu_limit(host_config), cpus, rel_tol=1e-3)


def parse_memory(text: str) -> int:
    """Parse an amount of memory, such as `512m`, `1g` or `1073741824`, into bytes. Raises ValueError."""
    number = text.strip().rstrip("bkmgBKMG")
    unit = text.strip()[len(number) :].lower()
    if unit not in _UNITS:
        raise ValueError(f"{text!r} has no known unit")
    return int(float(number) * _UNITS[unit])


def _find_cpu_limit_problem(text: str, capacity: EngineCapacity) -> str | None:
    if not text:
        return None
    try:
        cpus = float(text)
    except ValueError:
        return f"{CPUS_VARIABLE}: {text!r} is not a number of CPUs, such as 0.25"
    if cpus == 0:
        return None
    if not MIN_CPUS <= cpus <= capacity.cpus:
        allowed = f"between {MIN_CPUS} and {capacity.cpus}"
        return f"{CPUS_VARIABLE}: {text} is out of range, the engine can give a node {allowed}"
    return (
        None if capacity.limits_cpus else f"{CPUS_VARIABLE}: the engine's kernel cannot limit CPU (CFS quota); unset it"
    )


def find_memory_limit_problem(text: str, capacity: EngineCapacity, name: str) -> str | None:
    """Explain why the engine cannot apply the memory limit in the variable or parameter `name`; None if it can."""
    if not text:
        return None
    try:
        wanted = parse_memory(text)
    except ValueError, OverflowError:
        return f"{name}: {text!r} is not an amount of memory, such as 512m or 1g"
    if wanted == 0:
        return None
    if not MIN_MEMORY_BYTES <= wanted <= capacity.memory_bytes:
        allowed = f"between {MIN_MEMORY_BYTES // MIB}m and {capacity.memory_bytes // MIB}m"
        return f"{name}: {text} is out of range, a node can have {allowed}"
    return None if capacity.limits_memory else f"{name}: the engine's kernel cannot limit memory; unset it"

"""The CPU, memory and task limits that cgroups or JupyterHub impose on this process."""

import contextlib
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from labkit._internal.optional_readings import OptionalReading
from labkit.clusters.system import machine

CGROUP_ROOT = Path("/sys/fs/cgroup")
PROC_SELF_CGROUP = Path("/proc/self/cgroup")


@dataclass(frozen=True)
class ResourceLimits:
    """The resources that this process may use. None means no limit."""

    cores: float | None
    """The CPU limit; None unless it is below the machine's CPU count."""
    memory_bytes: int
    """The memory limit, or the machine's total memory if that is lower; 0 if both are unknown."""
    tasks: int | None
    """The maximum number of processes and threads."""
    failure: str = ""
    """The exception's type and text, if the cgroups could not be read."""


def read_current_limits() -> ResourceLimits:
    """Return the lowest limits on CPU, memory and tasks among this process's cgroups.

    JupyterHub's variables CPU_LIMIT and MEM_LIMIT count as limits too, even where nothing enforces them.
    """
    quotas, memory, task_limits = list[float | None](), list[float | None](), list[float | None]()
    with OptionalReading() as cpu_reading:
        quotas = _read_cpu_quotas()
    with OptionalReading() as memory_reading:
        memory = _read_limit_files("memory", "memory.max", "memory.limit_in_bytes")
    with OptionalReading() as task_reading:
        task_limits = _read_limit_files("pids", "pids.max")
    cores = _pick_strictest_limit(*quotas, _read_jupyterhub_limit("CPU_LIMIT"))
    memory += [_read_jupyterhub_limit("MEM_LIMIT"), machine.read_total_memory_bytes()]
    tasks = _pick_strictest_limit(*task_limits)
    return ResourceLimits(
        cores=cores if cores and cores < machine.count_cores() else None,
        memory_bytes=int(_pick_strictest_limit(*memory) or 0),
        tasks=int(tasks) if tasks else None,
        failure=cpu_reading.failure or memory_reading.failure or task_reading.failure,
    )


def _read_cpu_quotas() -> list[float | None]:
    quotas = [_read_number(folder / "cpu.max", as_ratio=True) for folder in _iter_cgroup_folders("cpu")]
    quotas += [
        (_read_number(folder / "cpu.cfs_quota_us") or 0) / (_read_number(folder / "cpu.cfs_period_us") or 1)
        for folder in _iter_cgroup_folders("cpu")
    ]
    return quotas


def _read_limit_files(controller: str, *names: str) -> list[float | None]:
    return [_read_number(folder / name) for folder in _iter_cgroup_folders(controller) for name in names]


def _iter_cgroup_folders(controller: str) -> Iterator[Path]:
    """Yield the folders of this process's cgroup and its ancestors, for cgroup v1 and v2."""
    with contextlib.suppress(OSError):  # macOS has no cgroups
        for line in PROC_SELF_CGROUP.read_text(encoding="utf-8").splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers or controller in controllers.split(","):
                group = Path(path.lstrip("/"))
                yield from (CGROUP_ROOT / controllers / ancestor for ancestor in (group, *group.parents))


def _read_number(path: Path, *, as_ratio: bool = False) -> float | None:
    """Read a cgroup file's first number, divided by its second if `as_ratio`. None if it is missing or says `max`."""
    try:
        fields = path.read_text(encoding="utf-8").split()
        return float(fields[0]) / (float(fields[1]) if as_ratio else 1)
    except OSError, ValueError, IndexError:
        return None


def _read_jupyterhub_limit(name: str) -> float | None:
    try:
        return float(os.environ[name])
    except KeyError, ValueError:
        return None


def _pick_strictest_limit(*limits: float | None) -> float | None:
    return min((limit for limit in limits if limit and limit > 0), default=None)

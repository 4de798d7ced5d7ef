"""The CPU, memory and task limits that cgroups or JupyterHub impose on this process."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import psutil

CGROUP_ROOT = Path("/sys/fs/cgroup")
PROC_SELF_CGROUP = Path("/proc/self/cgroup")


@dataclass(frozen=True)
class ResourceLimits:
    """The resources that this process may use. None means no limit."""

    cores: float | None
    """The CPU limit; None unless it is below the machine's CPU count."""
    memory_bytes: int
    """The memory limit, or the machine's total memory if that is lower."""
    tasks: int | None
    """The maximum number of processes and threads."""


def read_current_limits() -> ResourceLimits:
    """Return the lowest limits on CPU, memory and tasks among this process's cgroups.

    JupyterHub's variables CPU_LIMIT and MEM_LIMIT count as limits too, even where nothing enforces them.
    """
    quotas = [_read_number(folder / "cpu.max", as_ratio=True) for folder in _iter_cgroup_folders("cpu")]
    quotas += [
        (_read_number(folder / "cpu.cfs_quota_us") or 0) / (_read_number(folder / "cpu.cfs_period_us") or 1)
        for folder in _iter_cgroup_folders("cpu")
    ]
    cores = _pick_strictest_limit(*quotas, _read_jupyterhub_limit("CPU_LIMIT"))
    memory = [
        _read_number(folder / name)
        for folder in _iter_cgroup_folders("memory")
        for name in ("memory.max", "memory.limit_in_bytes")
    ]
    tasks = _pick_strictest_limit(*(_read_number(folder / "pids.max") for folder in _iter_cgroup_folders("pids")))
    return ResourceLimits(
        cores=cores if cores and cores < (psutil.cpu_count() or 1) else None,
        memory_bytes=int(
            _pick_strictest_limit(*memory, _read_jupyterhub_limit("MEM_LIMIT"), psutil.virtual_memory().total) or 0
        ),
        tasks=int(tasks) if tasks else None,
    )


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
    except (OSError, ValueError, IndexError):
        return None


def _read_jupyterhub_limit(name: str) -> float | None:
    try:
        return float(os.environ[name])
    except (KeyError, ValueError):
        return None


def _pick_strictest_limit(*limits: float | None) -> float | None:
    return min((limit for limit in limits if limit and limit > 0), default=None)

"""What the administrator of a shared machine lets this process use: its control groups' limits, and a hub's."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import psutil

CGROUPS = Path("/sys/fs/cgroup")
MEMBER_OF = Path("/proc/self/cgroup")


@dataclass(frozen=True)
class Allowance:
    """None: no limit."""

    cores: float | None
    """Only where they are fewer than the machine has."""
    memory_bytes: int
    """All of the machine's, where there is no other limit."""
    tasks: int | None
    """Processes and threads."""


def given() -> Allowance:
    """The strictest of each limit. JupyterHub names its own in the environment, also where nothing enforces them."""
    quotas = [_number(folder / "cpu.max", per=True) for folder in _groups("cpu")]
    quotas += [
        (_number(folder / "cpu.cfs_quota_us") or 0) / (_number(folder / "cpu.cfs_period_us") or 1)
        for folder in _groups("cpu")
    ]
    cores = _least(*quotas, _of_hub("CPU_LIMIT"))
    memory = [
        _number(folder / name) for folder in _groups("memory") for name in ("memory.max", "memory.limit_in_bytes")
    ]
    tasks = _least(*(_number(folder / "pids.max") for folder in _groups("pids")))
    return Allowance(
        cores=cores if cores and cores < (psutil.cpu_count() or 1) else None,
        memory_bytes=int(_least(*memory, _of_hub("MEM_LIMIT"), psutil.virtual_memory().total) or 0),
        tasks=int(tasks) if tasks else None,
    )


def _groups(controller: str) -> Iterator[Path]:
    """The folders of this process's group and of those above it, in version 1 and 2."""
    with contextlib.suppress(OSError):  # not on macOS
        for line in MEMBER_OF.read_text(encoding="utf-8").splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers or controller in controllers.split(","):
                group = Path(path.lstrip("/"))
                yield from (CGROUPS / controllers / each for each in (group, *group.parents))


def _number(path: Path, *, per: bool = False) -> float | None:
    """A file's first number, `per` its second; None for `max`, and where there is no such file."""
    try:
        words = path.read_text(encoding="utf-8").split()
        return float(words[0]) / (float(words[1]) if per else 1)
    except (OSError, ValueError, IndexError):
        return None


def _of_hub(name: str) -> float | None:
    try:
        return float(os.environ[name])
    except (KeyError, ValueError):
        return None


def _least(*limits: float | None) -> float | None:
    return min((limit for limit in limits if limit and limit > 0), default=None)

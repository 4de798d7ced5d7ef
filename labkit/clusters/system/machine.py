"""The size of labkit's machine: its cores, memory and free disk space. No function here raises an exception."""

from __future__ import annotations

import os
from pathlib import Path

import psutil

from labkit._internal.optional_readings import OptionalReading


def count_cores() -> int:
    """Return the number of logical cores."""
    with OptionalReading():
        return psutil.cpu_count() or 1
    return os.cpu_count() or 1


def count_usable_cores() -> int:
    """Return the number of cores that this process's CPU affinity allows."""
    if hasattr(os, "sched_getaffinity"):  # macOS lacks it
        with OptionalReading():
            return len(os.sched_getaffinity(0))
    return count_cores()


def read_total_memory_bytes() -> int:
    """Return the physical memory; 0 if neither psutil nor sysconf(3) reports it."""
    with OptionalReading():
        return psutil.virtual_memory().total
    with OptionalReading():
        return max(os.sysconf("SC_PHYS_PAGES"), 0) * os.sysconf("SC_PAGE_SIZE")
    return 0


def read_free_disk_bytes(folder: Path) -> int | None:
    """Return the free space of a folder's file system; None if it cannot be read."""
    with OptionalReading():
        return psutil.disk_usage(str(folder)).free
    return None

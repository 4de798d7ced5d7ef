"""labkit's machine: its cores, memory, free disk space and architecture. No function here raises an exception."""

import os
import platform
from pathlib import Path

import psutil

from labkit._internal.optional_readings import OptionalReading

_LAST_PSUTIL_WITH_ROSETTA_BUG = (7, 2, 2)
"""Up to this release, psutil takes Apple Silicon's 24 MHz ticks for nanoseconds in an Intel process (its bug 2411)."""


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


def explain_unreadable_process_cpu() -> str:
    """Return why `psutil.Process.cpu_times` is wrong in this Python; empty if it is right."""
    runs_under_rosetta = platform.machine() == "x86_64" and "RELEASE_ARM64" in platform.version()
    if runs_under_rosetta and psutil.version_info <= _LAST_PSUTIL_WITH_ROSETTA_BUG:
        return "psutil misreads the CPU time of processes under an Intel Python on Apple Silicon; use an arm64 Python"
    return ""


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

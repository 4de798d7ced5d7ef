"""Resource usage of an embedded server's processes, measured cheaply enough to sample every second.

On Linux, /proc is read directly: with a hundred backends, psutil would cost several times as much. Counters do not drop
when a backend exits, because the kernel adds a reaped child's CPU time and I/O to its postmaster's.
"""

from __future__ import annotations

import contextlib
import os
import re
import resource
import time
from pathlib import Path

import psutil

from labkit.clusters.capabilities import ResourceUsage
from labkit.clusters.system import procfs

UNMEASURED_METRIC_REASONS = {
    "cached_bytes": "the page cache belongs to the host; the kernel accounts it to a node only inside a cgroup",
    "received_bytes": "the kernel counts network traffic for an interface, not for a process",
    "sent_bytes": "the kernel counts network traffic for an interface, not for a process",
    "throttled_s": "the servers run without a CPU limit",
    "cpu_limit": "the servers run without a CPU limit",
}
if not procfs.HAS_PROCFS:
    UNMEASURED_METRIC_REASONS |= {
        "memory_bytes": "this system does not distinguish a process's shared memory from its private memory",
        "read_bytes": "this system does not count storage I/O of a process",
        "written_bytes": "this system does not count storage I/O of a process",
    }

_PAGE_BYTES = resource.getpagesize()
_MAX_READ_ATTEMPTS = 5
_SHARED_SEGMENT_PATTERN = re.compile(rb"^(\S+) rw-s .* /dev/zero \(deleted\)$", re.MULTILINE)
"""A postmaster's main shared memory segment, as it appears in /proc/PID/maps."""
_PSS_SHMEM = re.compile(rb"^Pss_Shmem: +(\d+) kB$", re.MULTILINE)
_SCAN_PAUSE_FACTOR = 100
"""Summing all backends' shared memory (Pss_Shmem) is slow. Wait this many times its duration before repeating it."""


class UsageMeter:
    """A meter for the resource usage of one postmaster and its children."""

    def __init__(self, process: psutil.Process) -> None:
        self.process = process
        self._last_cpu_s: dict[int, float] = {}
        self._exited_children_cpu_s = self._cpu_s = 0.0
        self._shared_bytes, self._next_scan_s = 0, 0.0

    def read(self) -> ResourceUsage:
        """Return the usage so far. Raises psutil.NoSuchProcess if the postmaster has exited."""
        usage = self._read_from_proc() if procfs.HAS_PROCFS else self._read_from_psutil()
        # Until its parent reaps it, an exited postmaster can still be read, and would seem to use no memory.
        if self.process.status() == psutil.STATUS_ZOMBIE:
            raise psutil.NoSuchProcess(self.process.pid)
        return usage

    def _read_from_proc(self) -> ResourceUsage:
        pid = self.process.pid
        try:
            postmaster = _read_counters(pid, with_children=True)
            for _ in range(_MAX_READ_ATTEMPTS):
                children = [
                    counters for child in procfs.list_children(pid) if (counters := _read_counters_or_none(child))
                ]
                before, postmaster = postmaster, _read_counters(pid, with_children=True)
                if postmaster == before:
                    break  # no child was reaped during the reading, so each one is counted exactly once
        except OSError as error:
            raise psutil.NoSuchProcess(pid) from error
        cpu_s, private, read, written = zip(postmaster, *children, strict=True)
        # Keep the maximum: an exited child's CPU time is rounded down to whole ticks, so the sum can dip briefly.
        self._cpu_s = max(self._cpu_s, sum(cpu_s))
        return ResourceUsage(
            cpu_s=self._cpu_s,
            memory_bytes=sum(private) * _PAGE_BYTES + self._measure_shared_memory(pid),
            read_bytes=sum(read),
            written_bytes=sum(written),
        )

    def _measure_shared_memory(self, pid: int) -> int:
        """Return how many bytes of the server's shared memory are resident in RAM.

        Root can read this number directly from /proc/PID/map_files. For other users, this method adds up each process's
        proportional share (Pss_Shmem), and returns the largest sum so far. The sum is updated only rarely, because it
        takes half a millisecond per process.
        """
        try:
            segments = _SHARED_SEGMENT_PATTERN.findall(procfs.read_proc_file(f"/proc/{pid}/maps"))
            return sum(
                Path(f"/proc/{pid}/map_files/{address_range.decode()}").stat().st_blocks * 512
                for address_range in segments
            )
        except OSError:
            began_s = time.monotonic()
        if began_s >= self._next_scan_s:
            mapped = sum(map(_read_pss_shmem_bytes, [pid, *procfs.list_children(pid)]))
            self._shared_bytes = max(self._shared_bytes, mapped)
            now_s = time.monotonic()
            self._next_scan_s = now_s + _SCAN_PAUSE_FACTOR * (now_s - began_s)
        return self._shared_bytes

    def _read_from_psutil(self) -> ResourceUsage:
        cpu_s_by_pid: dict[int, float] = {}
        for process in [self.process, *self.process.children(recursive=True)]:
            try:
                times = process.cpu_times()
            except (psutil.NoSuchProcess, psutil.AccessDenied):
                continue
            cpu_s_by_pid[process.pid] = times.user + times.system
        # Without /proc, the CPU time of exited children is not reported, so accumulate it from reading to reading.
        self._exited_children_cpu_s += sum(cpu_s for pid, cpu_s in self._last_cpu_s.items() if pid not in cpu_s_by_pid)
        self._last_cpu_s = cpu_s_by_pid
        return ResourceUsage(cpu_s=self._exited_children_cpu_s + sum(cpu_s_by_pid.values()))


def _read_pss_shmem_bytes(pid: int) -> int:
    """Return a process's proportional share of shared memory (Pss_Shmem); 0 if it has exited."""
    try:
        match = _PSS_SHMEM.search(procfs.read_proc_file(f"/proc/{pid}/smaps_rollup"))
    except OSError:
        return 0
    return int(match[1]) * 1024 if match else 0


def _read_counters(pid: int, *, with_children: bool = False) -> tuple[float, int, int, int]:
    """Return one process's CPU seconds, private pages, bytes read and bytes written (proc(5))."""
    if with_children:
        _, fields = procfs.read_stat(pid)
        cpu_s = (procfs.sum_own_cpu_ticks(fields) + procfs.sum_children_cpu_ticks(fields)) / procfs.TICKS_PER_S
    else:
        cpu_s = procfs.read_exact_cpu_s(pid)
    memory = procfs.read_proc_file(f"/proc/{pid}/statm").split()
    # /proc/PID/io has name-value pairs: rchar, wchar, syscr, syscw, read_bytes, write_bytes, cancelled_write_bytes.
    io = procfs.read_proc_file(f"/proc/{pid}/io").split()
    return cpu_s, int(memory[1]) - int(memory[2]), int(io[9]), int(io[11])


def _read_counters_or_none(pid: int) -> tuple[float, int, int, int] | None:
    """Return `_read_counters(pid)`; None if the process has exited. Its usage is then counted in the postmaster's."""
    try:
        return _read_counters(pid)
    except OSError:
        return None


def measure_disk_usage(data: Path) -> dict[str, int]:
    """Return the bytes allocated on disk for the data directory, and for pg_wal, which is part of it."""
    wal = _sum_allocated_bytes(data / "pg_wal")
    return {"data_directory_bytes": _sum_allocated_bytes(data, skip="pg_wal") + wal, "pg_wal_bytes": wal}


def _sum_allocated_bytes(folder: Path, skip: str = "") -> int:
    total = 0
    with contextlib.suppress(FileNotFoundError), os.scandir(folder) as entries:
        for entry in entries:
            if entry.name == skip:
                continue
            with contextlib.suppress(FileNotFoundError):  # the server removes files while they are being counted
                total += entry.stat(follow_symlinks=False).st_blocks * 512
                if entry.is_dir(follow_symlinks=False):
                    total += _sum_allocated_bytes(Path(entry.path))
    return total

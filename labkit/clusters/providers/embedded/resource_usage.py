"""Resource usage of an embedded server's processes, measured cheaply enough to sample every second.

On Linux, /proc is read directly: with a hundred backends, psutil would cost several times as much. Counters do not drop
when a backend exits, because the kernel adds a reaped child's CPU time and I/O to its postmaster's.

Written bytes are `wchar` of /proc/PID/io: the bytes passed to write(2), as in pg_stat_io. PostgreSQL uses send(2) for
its sockets, which `wchar` does not count. `write_bytes` would count a whole folio of the page cache, up to megabytes,
each time a commit changes 8 kB of it. If the kernel lacks that file, the sampler takes I/O from pg_stat_io.

On macOS, psutil gives an unprivileged user only a process's CPU time and resident set size (RSS): `memory_full_info`
needs root, and `io_counters` does not exist. So memory is an estimate, and the sampler takes I/O from pg_stat_io.
"""

import contextlib
import math
import os
import re
import resource
import threading
import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import psutil

from labkit._internal.optional_readings import OptionalReading
from labkit.clusters.capabilities import ResourceUsage
from labkit.clusters.system import machine, procfs
from labkit.clusters.system.owner_access import retry_as_owner

UNMEASURED_METRIC_REASONS = {
    "cached_bytes": "the page cache belongs to the host; the kernel accounts it to a node only inside a cgroup",
    "received_bytes": "the kernel counts network traffic for an interface, not for a process",
    "sent_bytes": "the kernel counts network traffic for an interface, not for a process",
    "throttled_s": "the servers run without a CPU limit",
    "cpu_limit": "the servers run without a CPU limit",
}
if not procfs.HAS_PROCFS:
    UNMEASURED_METRIC_REASONS |= dict.fromkeys(
        ("read_bytes", "written_bytes"), "without /proc, disk I/O needs pg_stat_io of a running PostgreSQL 18 or later"
    )

_PAGE_BYTES = resource.getpagesize()
_MAX_READ_ATTEMPTS = 5
_SHARED_SEGMENT_PATTERN = re.compile(rb"^(\S+) rw-s .* /dev/zero \(deleted\)$", re.MULTILINE)
"""A postmaster's main shared memory segment, as it appears in /proc/PID/maps."""
_PSS_SHMEM = re.compile(rb"^Pss_Shmem: +(\d+) kB$", re.MULTILINE)
_RSS_SHMEM = re.compile(rb"^RssShmem:\s+(\d+) kB$", re.MULTILINE)
_LOGGER_TITLE = re.compile(rb"postgres: (.*: )?logger[ \0]*")
_SCAN_PAUSE_FACTOR = 100
"""Summing all backends' shared memory (Pss_Shmem) is slow. Wait this many times its CPU time before repeating it."""


class _ProcessCounters(NamedTuple):
    cpu_s: float
    private_pages: int
    read_bytes: int = 0
    written_bytes: int = 0


class _ChildProcesses:
    """The children of a process, without /proc.

    psutil's `children()` queries every process of the machine, which would delay the samples of a short turn. This
    class queries only the pids that are new since its last call.
    """

    _MAX_PAUSE_S = 10.0  # after a longer pause, a known pid may have been reused

    def __init__(self, parent_pid: int) -> None:
        self._parent_pid, self._listed_at = parent_pid, -math.inf
        self._by_pid: dict[int, psutil.Process | None] = {}

    def list_current(self) -> list[psutil.Process]:
        known = self._by_pid if time.monotonic() - self._listed_at < self._MAX_PAUSE_S else {}
        self._by_pid = {pid: known[pid] if pid in known else self._find_child(pid) for pid in psutil.pids()}
        self._listed_at = time.monotonic()
        return [child for child in self._by_pid.values() if child]

    def _find_child(self, pid: int) -> psutil.Process | None:
        with contextlib.suppress(psutil.Error):
            if (process := psutil.Process(pid)).ppid() == self._parent_pid:
                return process
        return None


class UsageMeter:
    """A meter for the resource usage of one postmaster and its children."""

    def __init__(self, process: psutil.Process) -> None:
        self.process = process
        self._last_cpu_s: dict[int, float] = {}
        self._exited_children_cpu_s = self._cpu_s = 0.0
        self._read_bytes = self._written_bytes = 0
        self._shared_bytes, self._next_scan_s = 0, 0.0
        self._scan_failure = ""
        self._segments: list[Path] = []
        self._children = _ChildProcesses(process.pid)

    def read(self) -> ResourceUsage:
        """Return the usage so far. Raises psutil.NoSuchProcess if the postmaster has exited."""
        usage = self._read_from_proc() if procfs.HAS_PROCFS else self._read_from_psutil()
        # Until its parent reaps it, an exited postmaster can still be read, and would seem to use no memory.
        if self.process.status() == psutil.STATUS_ZOMBIE:
            raise psutil.NoSuchProcess(self.process.pid)
        return usage

    def _read_from_proc(self) -> ResourceUsage:
        pid = self.process.pid
        usage = self._read_counters(pid, self._measure_shared_memory(pid))
        if failure := self._scan_failure:
            return replace(usage, memory_bytes=None, failures={**usage.failures, "memory_bytes": failure})
        return usage

    def _read_counters(self, pid: int, shared_bytes: int) -> ResourceUsage:
        with OptionalReading() as with_io:  # I/O counters may be missing or forbidden while the server is alive
            return retry_as_owner(pid, lambda: self._sum_counters(shared_bytes, with_io=True))
        try:
            usage = self._sum_counters(shared_bytes, with_io=False)
        except (FileNotFoundError, ProcessLookupError) as error:
            if isinstance(error, FileNotFoundError) and self.process.is_running():
                raise
            raise psutil.NoSuchProcess(pid) from error
        return replace(usage, failures=dict.fromkeys(("read_bytes", "written_bytes"), with_io.failure))

    def _sum_counters(self, shared_bytes: int, *, with_io: bool) -> ResourceUsage:
        """Add up the counters of the postmaster and its children. Raises OSError."""
        pid = self.process.pid
        postmaster = _read_postmaster_counters(pid, with_io=with_io)
        for _ in range(_MAX_READ_ATTEMPTS):
            children = _read_child_counters(pid, with_io=with_io)
            before, postmaster = postmaster, _read_postmaster_counters(pid, with_io=with_io)
            if postmaster == before:
                break  # no child was reaped during the reading, so each one is counted exactly once
        cpu_s, private_pages, read_bytes, written_bytes = map(sum, zip(postmaster, *children, strict=True))
        # Keep the maximums, because the sums can dip: an exited child's CPU time is rounded down to whole ticks, and
        # only root may read its I/O counters until it is reaped.
        self._cpu_s = max(self._cpu_s, cpu_s)
        self._read_bytes = max(self._read_bytes, read_bytes)
        self._written_bytes = max(self._written_bytes, written_bytes)
        return ResourceUsage(
            cpu_s=self._cpu_s,
            memory_bytes=private_pages * _PAGE_BYTES + shared_bytes,
            read_bytes=self._read_bytes if with_io else None,
            written_bytes=self._written_bytes if with_io else None,
        )

    def _measure_shared_memory(self, pid: int) -> int:
        """Return how many bytes of the server's shared memory are resident in RAM.

        With CAP_SYS_ADMIN, this number is read directly from /proc/PID/map_files. Otherwise this method adds up each
        process's proportional share (Pss_Shmem), and returns the largest sum so far. The sum takes up to milliseconds
        per process, so it is updated only rarely, and in a thread that does not delay the sample.
        """
        with OptionalReading():
            if not self._segments or not all(segment.exists() for segment in self._segments):  # remapped after a crash
                ranges = _SHARED_SEGMENT_PATTERN.findall(procfs.read_proc_list(f"/proc/{pid}/maps"))
                self._segments = [Path(f"/proc/{pid}/map_files/{address_range.decode()}") for address_range in ranges]
            shared_bytes = sum(segment.stat().st_blocks * 512 for segment in self._segments)
            self._scan_failure = ""
            return shared_bytes
        if not self._next_scan_s:
            self._scan_shared_memory(pid)
        elif time.monotonic() >= self._next_scan_s:
            self._next_scan_s = math.inf
            threading.Thread(target=self._scan_shared_memory, args=[pid], name="labkit-pss", daemon=True).start()
        return self._shared_bytes

    def _scan_shared_memory(self, pid: int) -> None:
        began_s = time.thread_time()
        with OptionalReading() as scan, contextlib.suppress(*procfs.GONE_OR_HIDDEN, psutil.NoSuchProcess):
            pids = [pid, *procfs.list_children(pid)]
            mapped = sum(_read_size_field(member, "smaps_rollup", _PSS_SHMEM) for member in pids)
            # If smaps_rollup cannot be read, the process that has touched the most shared memory gives a lower bound.
            mapped = mapped or max(_read_size_field(member, "status", _RSS_SHMEM) for member in pids)
            self._shared_bytes = max(self._shared_bytes, mapped)
        self._scan_failure = scan.failure
        self._next_scan_s = time.monotonic() + _SCAN_PAUSE_FACTOR * (time.thread_time() - began_s)

    def _read_from_psutil(self) -> ResourceUsage:
        cpu_s_by_pid: dict[int, float] = {}
        rss_by_pid: dict[int, int] = {}
        for process in [self.process, *self._children.list_current()]:
            try:
                with process.oneshot():
                    times, rss_bytes = process.cpu_times(), process.memory_info().rss
            except psutil.NoSuchProcess, psutil.AccessDenied:
                if process is self.process:
                    raise
                continue
            cpu_s_by_pid[process.pid] = times.user + times.system
            if rss_bytes:  # an exiting process has released its memory
                rss_by_pid[process.pid] = rss_bytes
        memory_bytes = self._estimate_memory_bytes(rss_by_pid) if rss_by_pid else None
        # Without /proc, the CPU time of exited children is not reported, so accumulate it from reading to reading.
        self._exited_children_cpu_s += sum(cpu_s for pid, cpu_s in self._last_cpu_s.items() if pid not in cpu_s_by_pid)
        self._last_cpu_s = cpu_s_by_pid
        if reason := machine.explain_unreadable_process_cpu():
            return ResourceUsage(memory_bytes=memory_bytes, failures={"cpu_s": reason})
        return ResourceUsage(cpu_s=self._exited_children_cpu_s + sum(cpu_s_by_pid.values()), memory_bytes=memory_bytes)

    def _estimate_memory_bytes(self, rss_by_pid: dict[int, int]) -> int:
        """Return the largest RSS, plus the smallest RSS for each other process.

        The sum of all RSS would count the shared buffers once per backend. The largest process has touched the most
        shared buffers. The smallest has touched almost none, so its size approximates a process's private memory.
        """
        # A process that was forked since the previous reading may not have touched its memory yet.
        established = [rss_bytes for pid, rss_bytes in rss_by_pid.items() if pid in self._last_cpu_s]
        return max(rss_by_pid.values()) + (len(rss_by_pid) - 1) * min(established or rss_by_pid.values())


def explain_unmeasured_metrics(pid: int | None) -> dict[str, str]:
    """Return the fields of ResourceUsage that cannot be measured for a postmaster, each with the reason.

    Without `pid`, only the limits of the operating system are known.
    """
    with OptionalReading():  # The samples report an unexpected failure.
        if reason := _explain_missing_io_counters(pid or os.getpid()):
            return UNMEASURED_METRIC_REASONS | {"read_bytes": reason, "written_bytes": reason}
    return UNMEASURED_METRIC_REASONS


def _explain_missing_io_counters(pid: int) -> str:
    try:
        if procfs.HAS_PROCFS:
            retry_as_owner(pid, lambda: _read_io_bytes(pid))
    except PermissionError:
        return "labkit may not read /proc/PID/io of the server; in a container, add the capability SYS_PTRACE"
    except FileNotFoundError, ProcessLookupError:
        return (
            "this kernel has no /proc/PID/io (CONFIG_TASK_IO_ACCOUNTING), "
            "so disk I/O needs pg_stat_io of a running PostgreSQL 18 or later"
        )
    return ""


def _read_size_field(pid: int, file: str, field: re.Pattern[bytes]) -> int:
    """Return a field of a process's /proc file in bytes; 0 if it cannot be read."""
    try:
        match = field.search(retry_as_owner(pid, partial(procfs.read_proc_file, f"/proc/{pid}/{file}")))
    except procfs.GONE_OR_HIDDEN:
        return 0
    return int(match[1]) * 1024 if match else 0


def _read_postmaster_counters(pid: int, *, with_io: bool) -> _ProcessCounters:
    """Return the postmaster's counters, which include those of the children that it has reaped. Raises OSError."""
    _, fields = procfs.read_stat(pid)
    cpu_s = procfs.sum_cpu_ticks(fields) / procfs.TICKS_PER_S
    if not (private_pages := _read_private_pages(pid)):
        raise ProcessLookupError(pid)  # an exiting process has released its memory
    return _ProcessCounters(cpu_s, private_pages, *(_read_io_bytes(pid) if with_io else ()))


def _read_child_counters(postmaster_pid: int, *, with_io: bool) -> list[_ProcessCounters]:
    """Return the counters of the postmaster's children. Raises OSError if the postmaster has exited."""
    children = []
    for index, pid in enumerate(procfs.list_children(postmaster_pid)):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # reaped, so counted in the postmaster
            counters = _ProcessCounters(procfs.read_exact_cpu_s(pid), _read_private_pages(pid))
            # The logging collector is the first child. Its output was already counted, when it was written to its pipe.
            if with_io and not (index == 0 and _LOGGER_TITLE.fullmatch(procfs.read_proc_file(f"/proc/{pid}/cmdline"))):
                with contextlib.suppress(PermissionError):
                    counters = _ProcessCounters(*counters[:2], *_read_io_bytes(pid))
            children.append(counters)
    return children


def _read_private_pages(pid: int) -> int:
    _, resident, shared, *_ = procfs.read_proc_file(f"/proc/{pid}/statm").split()
    return int(resident) - int(shared)


def _read_io_bytes(pid: int) -> tuple[int, int]:
    """Return the bytes that a process has fetched from storage, and those that it has written. Raises OSError."""
    # /proc/PID/io has name-value pairs: rchar, wchar, syscr, syscw, read_bytes, write_bytes, cancelled_write_bytes.
    io = procfs.read_proc_file(f"/proc/{pid}/io").split()
    return int(io[9]), int(io[3])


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

"""What a server's process tree has used, cheaply enough to ask every second.

On Linux /proc is read directly: with a hundred backends psutil's own layers would cost several times as much.
Counters do not fall when a backend ends: the kernel adds a collected child's CPU time and I/O to its postmaster's.
"""

from __future__ import annotations

import os
import re
import resource
import time
from pathlib import Path

import psutil

from labkit.clusters.powers import Usage
from labkit.clusters.system import procfs

NOT_MEASURED = {
    "cached_bytes": "the page cache belongs to the host; the kernel accounts it to a node only inside a cgroup",
    "received_bytes": "the kernel counts network traffic for an interface, not for a process",
    "sent_bytes": "the kernel counts network traffic for an interface, not for a process",
    "throttled_s": "the servers run without a CPU limit",
    "cpu_limit": "the servers run without a CPU limit",
}
if not procfs.HERE:
    NOT_MEASURED |= {
        "memory_bytes": "this system does not tell a process's shared memory from its private memory",
        "read_bytes": "this system does not count storage I/O of a process",
        "written_bytes": "this system does not count storage I/O of a process",
    }

_PAGE = resource.getpagesize()
_ATTEMPTS = 5
_SEGMENT = re.compile(rb"^(\S+) rw-s .* /dev/zero \(deleted\)$", re.MULTILINE)
"""The shared memory of a postmaster, as the list of its mappings has it."""
_SHARED = re.compile(rb"^Pss_Shmem: +(\d+) kB$", re.MULTILINE)
_SELDOM = 100
"""The pause between scans of all processes' shared pages, as a multiple of the time that a scan took."""


class UsageMeter:
    """Reads the usage of one postmaster and its children."""

    def __init__(self, process: psutil.Process) -> None:
        self.process = process
        self._last_cpu_s: dict[int, float] = {}
        self._ended_cpu_s = self._cpu_s = 0.0
        self._shared_bytes, self._look_again_s = 0, 0.0

    def read(self) -> Usage:
        """Usage so far. Raises psutil.NoSuchProcess if the postmaster is gone."""
        return self._from_proc() if procfs.HERE else self._from_psutil()

    def _from_proc(self) -> Usage:
        pid = self.process.pid
        try:
            own = _process(pid, with_children=True)
            for _ in range(_ATTEMPTS):
                children = [counters for child in procfs.children(pid) if (counters := _process_or_none(child))]
                before, own = own, _process(pid, with_children=True)
                if own == before:
                    break  # else one may have been collected in between, and be counted twice or not at all
        except OSError as error:
            raise psutil.NoSuchProcess(pid) from error
        cpu_s, private, read, written = zip(own, *children, strict=True)
        # Of a child that ended the postmaster has whole ticks only: for a moment that is less.
        self._cpu_s = max(self._cpu_s, sum(cpu_s))
        return Usage(
            cpu_s=self._cpu_s,
            memory_bytes=sum(private) * _PAGE + self._shared(pid),
            read_bytes=sum(read),
            written_bytes=sum(written),
        )

    def _shared(self, pid: int) -> int:
        """Bytes of the server's shared memory that are resident, whichever process has touched them.

        The kernel gives an administrator the figure directly. Others add up what each process has mapped, its share of
        pages that several have: that takes half a millisecond a process, so it is done seldom, and what was seen stays.
        """
        try:
            segments = _SEGMENT.findall(procfs.read(f"/proc/{pid}/maps"))
            return sum(Path(f"/proc/{pid}/map_files/{each.decode()}").stat().st_blocks * 512 for each in segments)
        except OSError:
            began_s = time.monotonic()
        if began_s >= self._look_again_s:
            mapped = sum(map(_shared_bytes, [pid, *procfs.children(pid)]))
            self._shared_bytes = max(self._shared_bytes, mapped)
            now_s = time.monotonic()
            self._look_again_s = now_s + _SELDOM * (now_s - began_s)
        return self._shared_bytes

    def _from_psutil(self) -> Usage:
        now: dict[int, float] = {}
        for process in [self.process, *self.process.children(recursive=True)]:
            try:
                times = process.cpu_times()
            except (psutil.NoSuchProcess, psutil.AccessDenied):
                continue
            now[process.pid] = times.user + times.system
        # Nothing keeps the time of ended children here, so it is added up from one reading to the next.
        self._ended_cpu_s += sum(cpu_s for pid, cpu_s in self._last_cpu_s.items() if pid not in now)
        self._last_cpu_s = now
        return Usage(cpu_s=self._ended_cpu_s + sum(now.values()))


def _shared_bytes(pid: int) -> int:
    """The share that a process has of the shared memory that it has touched; 0 if it has ended."""
    try:
        found = _SHARED.search(procfs.read(f"/proc/{pid}/smaps_rollup"))
    except OSError:
        return 0
    return int(found[1]) * 1024 if found else 0


def _process(pid: int, *, with_children: bool = False) -> tuple[float, int, int, int]:
    """CPU seconds, private pages, bytes read, bytes written of one process (proc(5))."""
    if with_children:
        _, fields = procfs.stat(pid)
        cpu_s = (procfs.own_ticks(fields) + procfs.children_ticks(fields)) / procfs.TICKS_PER_S
    else:
        cpu_s = procfs.exact_cpu_s(pid)
    memory = procfs.read(f"/proc/{pid}/statm").split()
    # rchar, wchar, syscr, syscw, read_bytes, write_bytes, cancelled_write_bytes: each name before its number.
    io = procfs.read(f"/proc/{pid}/io").split()
    return cpu_s, int(memory[1]) - int(memory[2]), int(io[9]), int(io[11])


def _process_or_none(pid: int) -> tuple[float, int, int, int] | None:
    """The usage of a process that may have ended: its postmaster's own counters have it then."""
    try:
        return _process(pid)
    except OSError:
        return None


def disk_usage(data: Path) -> dict[str, int]:
    """Bytes allocated on disk: the data directory, and pg_wal, which is part of it."""
    wal = _allocated(data / "pg_wal")
    return {"data_directory_bytes": _allocated(data, skip="pg_wal") + wal, "pg_wal_bytes": wal}


def _allocated(folder: Path, skip: str = "") -> int:
    total = 0
    try:
        with os.scandir(folder) as entries:
            for entry in entries:
                if entry.name == skip:
                    continue
                try:
                    total += entry.stat(follow_symlinks=False).st_blocks * 512
                except FileNotFoundError:  # the server removes files while they are being counted
                    continue
                if entry.is_dir(follow_symlinks=False):
                    total += _allocated(Path(entry.path))
    except FileNotFoundError:
        return total
    return total

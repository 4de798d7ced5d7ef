"""What the kernel says of processes, read from /proc: with a hundred of them psutil's own layers cost several times
as much (proc(5))."""

from __future__ import annotations

import os
import sys

import psutil

HERE = sys.platform == "linux"
TICKS_PER_S = os.sysconf("SC_CLK_TCK")


def read(path: str) -> bytes:
    """A small file of /proc. One read is one consistent snapshot; the list of children of a busy server is the
    longest of these. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        return os.read(descriptor, 65536)
    finally:
        os.close(descriptor)


def stat(pid: int) -> tuple[str, list[bytes]]:
    """The command name of a process and the fields of its `stat` after it, field 3 first. Raises OSError."""
    # The command name may hold spaces and brackets.
    before, _, after = read(f"/proc/{pid}/stat").rpartition(b")")
    return before.partition(b"(")[2].decode(errors="replace"), after.split()


def runnable_tasks() -> int:
    """Return how many tasks are running or waiting for a CPU at this moment, apart from the caller."""
    return max(int(read("/proc/loadavg").split()[3].partition(b"/")[0]) - 1, 0)


def cwd(pid: int) -> str:
    """Where a process works, with ` (deleted)` after a folder that is gone. Raises OSError."""
    return os.readlink(f"/proc/{pid}/cwd")  # noqa: PTH115  (a Path would cost more than the reading)


def own_ticks(fields: list[bytes]) -> int:
    """Clock ticks of CPU that a process has used itself, user and system, from the fields of its `stat`."""
    return int(fields[11]) + int(fields[12])


def exact_cpu_s(pid: int) -> float:
    """CPU seconds of a process with one thread.

    Whole ticks leave out 10 ms of each process on average, user and system: of a hundred new ones a second of CPU. So
    the scheduler's own count is read, where the kernel has it. Raises OSError.
    """
    try:
        return int(read(f"/proc/{pid}/schedstat").split()[0]) / 1e9
    except FileNotFoundError:
        return own_ticks(stat(pid)[1]) / TICKS_PER_S


def children_ticks(fields: list[bytes]) -> int:
    """Clock ticks of CPU of the children that it has collected."""
    return int(fields[13]) + int(fields[14])


def lists_children() -> bool:
    """Return whether /proc lists the children of a process, as Linux does with CONFIG_PROC_CHILDREN."""
    return HERE and os.access(f"/proc/self/task/{os.getpid()}/children", os.R_OK)


def children(pid: int) -> list[int]:
    """The children of a process with one thread. Raises OSError if it is gone."""
    return _children(pid, pid)


def children_of_all_threads(pid: int) -> list[int]:
    """The children of a process, whichever thread made them. Raises OSError if it is gone."""
    threads = os.listdir(f"/proc/{pid}/task")  # noqa: PTH208  (Path objects would cost more than the reading)
    return [child for thread in threads for child in _children(pid, int(thread))]


def _children(pid: int, thread: int) -> list[int]:
    try:
        return [int(child) for child in read(f"/proc/{pid}/task/{thread}/children").split()]
    except FileNotFoundError:  # kernels built without this list, or a thread that has ended
        return [child.pid for child in psutil.Process(pid).children()] if thread == pid else []

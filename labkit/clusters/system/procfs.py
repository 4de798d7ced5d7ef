"""Process information read directly from /proc (proc(5)): for a hundred processes, psutil is several times slower."""

import os
import sys

import psutil

from labkit._internal.optional_readings import OptionalReading
from labkit.clusters.system.owner_access import retry_as_owner

HAS_PROCFS = sys.platform == "linux"
TICKS_PER_S = os.sysconf("SC_CLK_TCK")
GONE_OR_HIDDEN = (FileNotFoundError, ProcessLookupError, PermissionError)
"""The usual errors of a process's files: the process has exited, the kernel lacks the file, or it denies access."""


def read_proc_file(path: str) -> bytes:
    """Read a small /proc file with a single read(2), which gives a consistent snapshot. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        return os.read(descriptor, 65536)
    finally:
        os.close(descriptor)


def read_proc_list(path: str) -> bytes:
    """Read a /proc file that is a list, of which one read(2) returns at most a page. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        return b"".join(iter(lambda: os.read(descriptor, 65536), b""))
    finally:
        os.close(descriptor)


def read_stat(pid: int) -> tuple[str, list[bytes]]:
    """Return a process's command name and the later fields of /proc/PID/stat, from field 3 on. Raises OSError."""
    return parse_stat(read_proc_file(f"/proc/{pid}/stat"))


def parse_stat(text: bytes) -> tuple[str, list[bytes]]:
    """Split the text of /proc/PID/stat into the command name and the later fields."""
    # Split at the last ")", because the command name may itself contain spaces and parentheses.
    before, _, after = text.rpartition(b")")
    return before.partition(b"(")[2].decode(errors="replace"), after.split()


def count_runnable_tasks() -> int:
    """Return how many tasks are running or waiting for a CPU at this moment, apart from the caller."""
    return max(int(read_proc_file("/proc/loadavg").split()[3].partition(b"/")[0]) - 1, 0)


def read_cwd(pid: int) -> str:
    """Return a process's working directory, followed by ` (deleted)` if it has been removed. Raises OSError."""
    return retry_as_owner(pid, lambda: os.readlink(f"/proc/{pid}/cwd"))  # noqa: PTH115  (building a Path is slower)


def sum_own_cpu_ticks(fields: list[bytes]) -> int:
    """Return a process's user plus system CPU ticks, without its children's. `fields` comes from `read_stat`."""
    return int(fields[11]) + int(fields[12])


def read_exact_cpu_s(pid: int) -> float:
    """Return the CPU seconds of a single-threaded process, from schedstat if the kernel has it. Raises OSError.

    The fallback, /proc/PID/stat, rounds user and system time down to whole clock ticks. That loses 10 ms per process on
    average, or a second for a hundred new processes.
    """
    try:
        return int(read_proc_file(f"/proc/{pid}/schedstat").split()[0]) / 1e9
    except FileNotFoundError:
        return sum_own_cpu_ticks(read_stat(pid)[1]) / TICKS_PER_S


def sum_children_cpu_ticks(fields: list[bytes]) -> int:
    """Return the CPU ticks of the children that a process has reaped. `fields` comes from `read_stat`."""
    return int(fields[13]) + int(fields[14])


def sum_cpu_ticks(fields: list[bytes]) -> int:
    """Return the CPU ticks of a process and of the children that it has reaped. `fields` comes from `read_stat`."""
    return sum_own_cpu_ticks(fields) + sum_children_cpu_ticks(fields)


def has_io_counters() -> bool:
    """Return whether /proc/PID/io exists. It needs CONFIG_TASK_IO_ACCOUNTING, which some kernels of WSL2 lack."""
    with OptionalReading():
        try:
            return HAS_PROCFS and bool(read_proc_file("/proc/self/io"))
        except PermissionError:
            return True
    return False


def can_list_children() -> bool:
    """Return whether /proc lists the children of a process, as Linux does with CONFIG_PROC_CHILDREN."""
    return HAS_PROCFS and os.access(f"/proc/self/task/{os.getpid()}/children", os.R_OK)


def list_children(pid: int) -> list[int]:
    """Return the child pids of a single-threaded process. Raises OSError if it has exited."""
    return _read_thread_children(pid, pid)


def list_children_of_all_threads(pid: int) -> list[int]:
    """Return the child pids of all threads of a process. Raises OSError if it has exited."""
    threads = os.listdir(f"/proc/{pid}/task")  # noqa: PTH208  (building Paths is slower than the call)
    return [child for thread in threads for child in _read_thread_children(pid, int(thread))]


def _read_thread_children(pid: int, thread: int) -> list[int]:
    try:
        return [int(child) for child in read_proc_list(f"/proc/{pid}/task/{thread}/children").split()]
    except FileNotFoundError:  # the kernel does not provide this file, or the thread has ended
        return [child.pid for child in psutil.Process(pid).children()] if thread == pid else []

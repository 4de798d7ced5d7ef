"""Limit a postmaster's children to a CPU quota, without privileges: `cpu_throttle.py PID CPUS FD`. Linux only.

This imitates the kernel's CFS bandwidth control, which Docker uses. In each period the processes may use a budget of
CPU time. When the budget is used up they get SIGSTOP, and SIGCONT when the next period begins. An overrun is deducted
from the next budget. The total time that they were stopped, in seconds, is written to file descriptor FD.

The program ends on any input, or when its input is closed, so it does not outlive the process that started it. It
imports only the standard library, and starts within milliseconds.
"""

import contextlib
import fcntl
import os
import resource
import select
import signal
import sys
import time

PERIOD_S = 0.1
"""The length of a quota period, which is the same as in Docker."""
_MIN_SLEEP_S = 0.002
_TICKS_PER_S = os.sysconf("SC_CLK_TCK")


class _ResumeOnExit:
    """A guard that makes the kernel send SIGCONT to a process when this program ends, even by SIGKILL.

    When one end of a pipe is closed, the kernel signals the owner of the other end: see O_ASYNC, F_SETOWN and F_SETSIG
    in fcntl(2). Both ends are armed, because the order in which the files of a dying process are closed is unspecified.
    """

    def __init__(self, pid: int) -> None:
        self._ends = os.pipe()
        if sys.platform != "linux":
            raise NotImplementedError("only Linux has F_SETSIG")
        with contextlib.suppress(ProcessLookupError):
            for end in self._ends:
                fcntl.fcntl(end, fcntl.F_SETOWN, pid)
                fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGCONT)
                fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)

    def disarm(self) -> None:
        for end in self._ends:
            fcntl.fcntl(end, fcntl.F_SETFL, 0)

    def close(self) -> None:
        """Close the pipe. This sends SIGCONT to the guarded process now, if it still exists."""
        for end in self._ends:
            os.close(end)


class _ProcessTree:
    """A postmaster and its children. The methods raise OSError once the postmaster has ended.

    This program sends SIGSTOP only to the children. A stopped postmaster therefore means that someone froze the server
    on purpose, as `Node.freeze` does. The children are then not resumed.
    """

    def __init__(self, pid: int) -> None:
        self._pid = pid
        # Keep these files open: they then refer to this postmaster, even if its pid is reused.
        self._stat = os.open(f"/proc/{pid}/stat", os.O_RDONLY)
        self._child_list = os.open(f"/proc/{pid}/task/{pid}/children", os.O_RDONLY)
        self._children: dict[int, _ResumeOnExit] = {}
        self._cpu_s = 0.0

    def cpu_s(self) -> float:
        """Return the CPU time of all the server's processes, including those that have ended."""
        fields = self._read_stat_fields()
        if fields[0] == b"Z":
            raise ProcessLookupError(self._pid)
        used_s = (int(fields[13]) + int(fields[14])) / _TICKS_PER_S  # cutime and cstime of proc(5)
        for pid in (self._pid, *self._update_children()):
            with contextlib.suppress(OSError):  # the process has just exited; cutime will include its CPU time
                used_s += time.clock_gettime(~pid << 3 | 2)  # the process's CPU clock: clock_getcpuclockid(3)
        # Never let the total decrease. While a backend is being reaped, its CPU time is briefly missing from the sum.
        # When that time reappears in cutime, it must not count as new CPU use.
        self._cpu_s = max(self._cpu_s, used_s)
        return self._cpu_s

    def stop(self) -> None:
        self._signal_children(signal.SIGSTOP)

    def resume(self) -> None:
        if self._is_frozen():
            return
        self._update_children()
        self._signal_children(signal.SIGCONT)
        if self._is_frozen():  # someone froze the server since the first check, so undo the SIGCONT
            self.stop()

    def release(self) -> None:
        """Keep a deliberately frozen server frozen: cancel the SIGCONT that backends get when this program exits."""
        with contextlib.suppress(OSError):
            if self._is_frozen():
                for guard in self._children.values():
                    guard.disarm()

    def _signal_children(self, number: signal.Signals) -> None:
        for pid in self._children:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def _update_children(self) -> set[int]:
        pids = _read_pids(self._child_list)
        for pid in self._children.keys() - pids:
            self._children.pop(pid).close()
        for pid in pids - self._children.keys():
            self._children[pid] = _ResumeOnExit(pid)
        return pids

    def _is_frozen(self) -> bool:
        return self._read_stat_fields()[0] == b"T"

    def _read_stat_fields(self) -> list[bytes]:
        return os.pread(self._stat, 4096, 0).rpartition(b")")[2].split()


def _read_pids(descriptor: int) -> set[int]:
    """Read all pids from an open /proc/PID/task/TID/children. The kernel returns at most one page per read."""
    text = b""
    while chunk := os.pread(descriptor, 4096, len(text)):
        text += chunk
    return set(map(int, text.split()))


def _wait_for_stop_request(seconds: float) -> bool:
    """Sleep, and return early with True if standard input is written to or closed."""
    return bool(select.select([sys.stdin], [], [], max(seconds, 0.0))[0])


def _enforce_quota(server: _ProcessTree, cpus: float, throttled_time_fd: int) -> None:
    budget_s, cores = cpus * PERIOD_S, os.cpu_count() or 1
    allowed_s = server.cpu_s()  # the backends are stopped when their total CPU time reaches this value
    print("ready", flush=True)
    stopped, throttled_s = False, 0.0
    while True:
        # Start the periods of all servers at the same instants. With staggered periods, a round-robin client could wait
        # for one throttled server after another.
        period_end = (time.monotonic() // PERIOD_S + 1) * PERIOD_S
        used_s = server.cpu_s()
        allowed_s = min(allowed_s, used_s) + budget_s  # discard unused budget, but deduct any overrun
        if stopped and allowed_s > used_s:
            server.resume()
            stopped = False
        while (until_end_s := period_end - time.monotonic()) > 0:
            if used_s >= allowed_s:
                server.stop()
                stopped, throttled_s = True, throttled_s + until_end_s
                os.pwrite(throttled_time_fd, b"%20.6f" % throttled_s, 0)
            # Sleep until the earliest moment at which the budget could run out, assuming that all cores are busy.
            sleep_s = until_end_s if stopped else max((allowed_s - used_s) / cores, _MIN_SLEEP_S)
            if _wait_for_stop_request(min(sleep_s, until_end_s)):
                return
            if sleep_s < until_end_s:
                used_s = server.cpu_s()


def main(pid: int, cpus: float, throttled_time_fd: int) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # VS Code sends its Interrupt to all descendants of a kernel
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))  # each backend needs a pipe
    server = _ProcessTree(pid)
    try:
        with contextlib.suppress(ProcessLookupError):  # the server has ended
            _enforce_quota(server, cpus, throttled_time_fd)
    finally:
        server.release()


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]), int(sys.argv[3]))

"""The time for which tasks (processes and threads) have run and have waited for a core, from Linux's /proc."""

import contextlib
import os
from collections.abc import Iterable
from typing import NamedTuple

from labkit.clusters.system import procfs

_THREAD_COUNT_FIELD = 17  # num_threads, among the fields of `procfs.read_stat`


class TaskTimes(NamedTuple):
    """The seconds that one task has spent on a core, and in a run queue."""

    run_s: float
    wait_s: float


class ProcessTimes(NamedTuple):
    """The CPU ticks of a process, with its exited threads and reaped children, and its live tasks' times by ID."""

    cpu_ticks: int
    tasks: dict[int, TaskTimes]


def parse_schedstat(text: bytes) -> TaskTimes:
    """Parse /proc/PID/task/TID/schedstat. Raises ValueError."""
    run_ns, wait_ns, *_ = text.split()
    return TaskTimes(int(run_ns) / 1e9, int(wait_ns) / 1e9)


def read_process_times(pids: Iterable[int]) -> dict[int, ProcessTimes]:
    """Read the times of those processes that still exist.

    List parents before their children, or a child that is reaped during the reading may count twice.
    """
    processes = {}
    for pid in pids:
        with contextlib.suppress(*procfs.GONE_OR_HIDDEN):
            _, fields = procfs.read_stat(pid)
            has_threads = int(fields[_THREAD_COUNT_FIELD]) > 1
            task_ids = map(int, os.listdir(f"/proc/{pid}/task")) if has_threads else [pid]  # noqa: PTH208  (faster)
            processes[pid] = ProcessTimes(procfs.sum_cpu_ticks(fields), _read_tasks(pid, task_ids))
    return processes


def _read_tasks(pid: int, task_ids: Iterable[int]) -> dict[int, TaskTimes]:
    tasks = {}
    for task_id in task_ids:
        # The task may have exited, or the kernel may have no schedstat.
        with contextlib.suppress(*procfs.GONE_OR_HIDDEN, ValueError):
            tasks[task_id] = parse_schedstat(procfs.read_proc_file(f"/proc/{pid}/task/{task_id}/schedstat"))
    return tasks

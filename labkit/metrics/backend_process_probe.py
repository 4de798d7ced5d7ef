"""The probe of a backend that runs as the user's own process, such as one that an IDE has started."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Sequence

import psutil

from labkit.clusters.system import procfs
from labkit.clusters.system.processes import list_process_tree
from labkit.clusters.system.task_times import read_process_times
from labkit.errors import ClusterError
from labkit.metrics.container_probe import ContainerProbe
from labkit.metrics.node_load_probe import LOAD_SECONDS, LoadCounter
from labkit.metrics.probe import DescriptiveProbe, Reading
from labkit.metrics.server_probe import USAGE_METRICS
from labkit.results.checkers.host_cpu import PROCESS_CPU_SECONDS


class BackendProcessProbe(DescriptiveProbe):
    """A probe of the CPU time, load and resident memory of the listeners and all their descendants.

    Once the listeners have exited, the probe fails until `find_listeners` returns their successors.
    """

    name = ContainerProbe.name  # The analysis takes its `probe_failed` to mean that the backend was down.
    figure, metrics = "resource usage", (PROCESS_CPU_SECONDS, "memory_bytes", LOAD_SECONDS)

    def __init__(
        self, node: str, listeners: Sequence[psutil.Process], find_listeners: Callable[[], Sequence[psutil.Process]]
    ) -> None:
        self.node, self._listeners, self._find_listeners = node, listeners, find_listeners
        self.pids = [process.pid for process in listeners]
        """The listeners' pids. The list is updated in place."""
        unread = [metric for metric in USAGE_METRICS.values() if metric not in (PROCESS_CPU_SECONDS, "memory_bytes")]
        self.not_measured = {
            **dict.fromkeys(unread, f"{node} is not in a container"),
            LOAD_SECONDS: "this system does not report how long a process waits for a core",
        }
        self._own_cpu_s: dict[psutil.Process, float] = {}
        self._cpu_s = self._cpu_before_restart_s = 0.0
        self._load = LoadCounter()

    async def read(self) -> list[Reading]:
        return await asyncio.to_thread(self._read_all)  # Listing the machine's processes must delay no other probe.

    async def is_subject_gone(self, error: Exception) -> bool:
        return isinstance(error, ClusterError | psutil.NoSuchProcess)

    def _read_all(self) -> list[Reading]:
        if not any(map(_is_alive, self._listeners)):
            self._listeners = self._find_listeners()
            self.pids[:] = [process.pid for process in self._listeners]
            # Workers that have outlived their parent must not count twice.
            self._cpu_before_restart_s = self._cpu_s - sum(self._own_cpu_s.get(each, 0) for each in self._list_tree())
        if not (processes := self._list_tree()):
            raise ClusterError("no process listens on the API's port")
        readings = self._read_usage(processes)
        with self.tolerate_failure("load", [LOAD_SECONDS]):
            readings += self._read_load(processes)
        return readings

    def _list_tree(self) -> list[psutil.Process]:
        return list(dict.fromkeys(process for listener in self._listeners for process in list_process_tree(listener)))

    def _read_usage(self, processes: Sequence[psutil.Process]) -> list[Reading]:
        own_s, reaped_s, memory_bytes = {}, 0.0, 0
        for process in processes:
            # A child may belong to another user. Without a listener's figures, however, the sum would be false.
            ignored = psutil.NoSuchProcess if process in self._listeners else psutil.Error
            with contextlib.suppress(ignored), process.oneshot():
                times = process.cpu_times()
                own_s[process] = times.user + times.system
                reaped_s += times.children_user + times.children_system
                memory_bytes += process.memory_info().rss
        # Both totals are lower bounds. The increases miss a child that lived between two readings. The tree's sum loses
        # an exited child on macOS, which does not report the CPU time of reaped children.
        increase_s = sum(used_s - self._own_cpu_s.get(process, 0.0) for process, used_s in own_s.items())
        self._cpu_s = max(self._cpu_s + increase_s, self._cpu_before_restart_s + sum(own_s.values()) + reaped_s)
        self._own_cpu_s = own_s
        return [*self.report_psutil_cpu(self._cpu_s), (self.node, "memory_bytes", float(memory_bytes))]

    def _read_load(self, processes: Sequence[psutil.Process]) -> list[Reading]:
        times = list(read_process_times(each.pid for each in processes).values()) if procfs.HAS_PROCFS else []
        if not any(task.run_s for process in times for task in process.tasks.values()):
            return []
        self._load.add_reading(times, time.monotonic_ns())
        return [(self.node, LOAD_SECONDS, self._load.total_s)]


def _is_alive(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False

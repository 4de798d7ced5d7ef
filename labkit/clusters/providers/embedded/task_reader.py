"""The TaskReader of embedded servers."""

import contextlib
import time
from collections.abc import Callable, Mapping

import psutil

from labkit.clusters.capabilities import TaskReading
from labkit.clusters.providers.embedded.resource_usage import UsageMeter
from labkit.clusters.system import procfs
from labkit.clusters.system.task_times import read_process_times
from labkit.errors import ClusterError


class PostmasterTaskReader:
    """A reader of each postmaster and its children. `finders` return a node's meter, or raise ClusterError."""

    may_block = False

    def __init__(self, finders: Mapping[str, Callable[[], UsageMeter]]) -> None:
        if not procfs.HAS_PROCFS:
            raise ClusterError("only Linux reports how long a process waits for a core; use the provider docker")
        self._finders = finders

    def read_tasks(self) -> TaskReading:
        processes = {}
        for node, find_meter in self._finders.items():
            with contextlib.suppress(ClusterError, *procfs.GONE_OR_HIDDEN, psutil.NoSuchProcess):  # the server is down
                postmaster = find_meter().process
                children = procfs.list_children(postmaster.pid)
                # A postmaster that has exited stays in /proc until it is reaped.
                if children or postmaster.status() != psutil.STATUS_ZOMBIE:
                    processes[node] = list(read_process_times([postmaster.pid, *children]).values())
        return TaskReading(processes, time.monotonic_ns())

    def close(self) -> None:
        """Do nothing, because the reader keeps no file open."""

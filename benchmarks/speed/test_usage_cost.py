"""The CPU that one reading of a server's resource usage costs."""

import statistics
import sys
import time
from collections.abc import Callable

import psutil
import pytest
from fixtures.clusters import server as control

from labkit.clusters.cluster import Cluster


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has /proc")
def test_reading_usage_of_100_backends_takes_under_half_the_cpu_of_psutil(cluster: Cluster) -> None:
    server = control(cluster)
    sessions = [cluster.node("pg1").connect("app") for _ in range(100)]
    postmaster = psutil.Process(server.pid())

    def through_psutil() -> None:
        for process in [postmaster, *postmaster.children()]:
            with process.oneshot():
                process.cpu_times(), process.memory_info(), process.io_counters()

    def cpu_s(read: Callable[[], object]) -> float:
        started = time.thread_time()
        read()
        return time.thread_time() - started

    try:
        # Interleave the readings, so that machine noise affects both equally.
        ours, theirs = zip(
            *[(cpu_s(server.read_resource_usage), cpu_s(through_psutil)) for _ in range(20)], strict=True
        )
    finally:
        for session in sessions:
            session.close()
    assert statistics.median(ours) < statistics.median(theirs) / 2

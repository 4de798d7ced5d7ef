"""The CPU quota of embedded servers: what it allows, and that no server stays stopped or limited."""

import contextlib
import os
import signal
import subprocess
import sys
import threading
import time

import psutil
import pytest

import labkit
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the quota needs /proc")
NAME = "quota"


@contextlib.contextmanager
def kept_busy(node):
    """Yield the backend of a query that uses all the CPU it can get."""

    def query():
        with contextlib.suppress(Exception):
            connection.execute("DO $$ BEGIN FOR i IN 1..2000000000 LOOP END LOOP; END $$")

    with node.connect() as connection:
        thread = threading.Thread(target=query)
        thread.start()
        try:
            yield connection.info.backend_pid
        finally:
            connection.cancel()
            thread.join()


def is_stopped(pid):
    return psutil.Process(pid).status() == psutil.STATUS_STOPPED


def throttles(parent=None):
    found = psutil.process_iter(["ppid", "cmdline"])
    children = (each for each in found if each.info["ppid"] == (parent or os.getpid()))
    return [child for child in children if "cpu_throttle.py" in " ".join(child.info["cmdline"] or ())]


def runs_freely(pid):
    """Return whether a busy backend is not stopped once in three periods of a quota."""
    until = time.monotonic() + 0.3
    while time.monotonic() < until:
        if is_stopped(pid):
            return False
        time.sleep(0.005)
    return True


@pytest.fixture(scope="module")
def shared_node(lab_data):
    assert lab_data
    yield labkit.up(NAME, replicas=0).primary()
    labkit.down(NAME, purge=True)


@pytest.fixture
def node(shared_node):
    yield shared_node
    shared_node.limit_cpu(None)


def test_a_busy_server_is_throttled_until_the_quota_is_lifted(node):
    with kept_busy(node) as backend:
        node.limit_cpu(0.1)
        wait_until(lambda: is_stopped(backend), 30, "the backend to be throttled")
        wait_until(lambda: node.control.read_resource_usage().throttled_s, 30, "the throttling to be counted")
        usage = node.control.read_resource_usage()
        assert (usage.cpu_limit, usage.throttled_s > 0) == (0.1, True)
        node.limit_cpu(None)
        assert runs_freely(backend)
    assert node.control.read_resource_usage().cpu_limit is None
    assert not throttles()


@pytest.mark.parametrize("victims", ["labkit", "throttle", "labkit and throttle"])
def test_no_server_stays_stopped_after_sigkill(node, victims):
    program = f"import labkit; labkit.up({NAME!r}, replicas=0).primary().limit_cpu(0.01); print(flush=True); input()"
    command = [sys.executable, "-c", program]
    with kept_busy(node) as backend, subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as lab:
        try:
            assert lab.stdout.readline()
            (throttle,) = throttles(lab.pid)
            wait_until(lambda: is_stopped(backend), 30, "the backend to be throttled")
            if "throttle" in victims:
                throttle.send_signal(signal.SIGSTOP)  # it gets no chance to clean up
            if "labkit" in victims:
                lab.kill()
            if "throttle" in victims:
                throttle.kill()
            wait_until(lambda: runs_freely(backend), 30, "the backend to run freely")
            server = psutil.Process(node.control.pid())
            assert not any(is_stopped(child.pid) for child in server.children())
        finally:
            lab.kill()


def test_frozen_server_stays_frozen_during_and_after_a_quota(node):
    with kept_busy(node) as backend:
        node.limit_cpu(0.25)
        node.freeze()
        try:
            wait_until(lambda: is_stopped(backend), 30, "the backend to stop")
            before = psutil.Process(backend).cpu_times()
            time.sleep(0.3)  # three periods, in each of which the throttle could resume it
            node.limit_cpu(None)
            assert is_stopped(backend)
            assert sum(psutil.Process(backend).cpu_times()) - sum(before) < 0.02
        finally:
            node.resume()


def test_the_quota_outlasts_a_restart_and_ends_with_the_cluster(node):
    node.limit_cpu(0.2)
    node.kill()
    node.start()
    with kept_busy(node) as backend:
        wait_until(lambda: is_stopped(backend), 30, "the backend to be throttled")
    labkit.down(NAME)
    assert not throttles()
    assert labkit.up(NAME, replicas=0).primary().control.cpu_limit() is None


def test_invalid_cpu_quota_is_refused(node):
    for cpus in (0, -1, "0.25", float("nan")):
        with pytest.raises(BadInput, match="cpus"):
            node.limit_cpu(cpus)
    with pytest.raises(ClusterError, match="CPUs"):
        node.limit_cpu(10_000)
    assert node.control.cpu_limit() is None

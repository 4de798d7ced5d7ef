"""The load of a node: n tasks that never sleep are a load of n, however many cores they get."""

import asyncio
import contextlib
import dataclasses
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from types import SimpleNamespace

import psutil
import pytest
from docker.errors import APIError
from docker.models.containers import Container
from fixtures.optional_programs import needs

import labkit
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.docker import task_reader
from labkit.clusters.providers.docker.engine import SIDECAR_LABEL, Engine
from labkit.clusters.providers.docker.provider import DockerProvider
from labkit.clusters.providers.embedded.task_reader import PostmasterTaskReader
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.system import procfs
from labkit.clusters.system.task_times import parse_schedstat
from labkit.clusters.waiting import wait_until
from labkit.metrics.node_load_probe import LOAD_SECONDS, NodeLoadProbe
from labkit.results.store import Run
from tests.fixtures.compose_stacks import AWKWARD, running

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports run-queue time"),
    pytest.mark.usefixtures("lab_data"),
    pytest.mark.xdist_group("node-load"),
]
NAME = f"load-{os.getpid()}"
TASKS, MEASURED_S = 3, 2.5
# A sidecar's reading is dated to the middle of its request, which takes tenths of a second on a saturated machine.
MEASURED_BY_SIDECAR_S = 10
# The threads start once the shell has been deleted. pbkdf2_hmac releases the GIL.
BUSY_THREADS_WITHOUT_SHELL = f"""
import hashlib, os, threading, time
while os.path.exists("/bin/sh"):
    time.sleep(0.05)
for _ in range({TASKS}):
    threading.Thread(target=hashlib.pbkdf2_hmac, args=("sha512", b"", b"", 10**9)).start()
print("busy", flush=True)"""


@pytest.fixture(scope="module")
def docker_cluster(docker_engine: str) -> Iterator[Cluster]:
    assert docker_engine
    yield DockerProvider().up(ClusterSpec(name=NAME, replicas=0))
    DockerProvider().down(NAME, purge=True)


@pytest.fixture
def hidden_processes(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Hide the containers' processes, as a virtual machine does. Afterwards, no sidecar may remain."""
    monkeypatch.setattr(task_reader, "_is_visible_locally", lambda _: False)
    monkeypatch.setattr(task_reader, "_SCRIPT", f"{task_reader._SCRIPT} # {NAME}")
    yield
    wait_until(lambda: not list_sidecars(), 60, "the sidecar's removal", interval_s=0.2)


def list_sidecars() -> list[Container]:
    sidecars = Engine().client.containers.list(all=True, ignore_removed=True, filters={"label": SIDECAR_LABEL})
    return [sidecar for sidecar in sidecars if "".join(sidecar.attrs["Args"]).endswith(NAME)]


@contextlib.contextmanager
def keep_sessions_busy(node: Node, count: int) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for _ in range(count):
            connection = stack.enter_context(contextlib.closing(node.connect()))
            connection.execute("SET statement_timeout = '120s'")
            connection.pgconn.send_query(b"DO 'BEGIN LOOP END LOOP; END'")
            stack.callback(connection.cancel)
        yield


def measure_loads(probe: NodeLoadProbe, duration_s: float = MEASURED_S) -> dict[str, float]:
    before = asyncio.run(probe.read())
    time.sleep(duration_s)
    after = asyncio.run(probe.read())
    first, span_s = {node: value for node, _, value in before}, (after.at_ns - before.at_ns) / 1e9
    return {node: (value - first[node]) / span_s for node, _, value in after}


def list_sampled_nodes(run: Run) -> set[str]:
    return set(run.table("samples").query(f"metric == '{LOAD_SECONDS}'")["node"])


def check_load_after_a_restart(cluster: Cluster) -> None:
    primary = cluster.primary()
    with contextlib.closing(NodeLoadProbe({node.name: node.control for node in cluster.nodes})) as probe:
        assert len(asyncio.run(probe.read())) == len(cluster.nodes)
        primary.stop()
        assert primary.name not in [node for node, _, _ in asyncio.run(probe.read())]
        primary.start()
        with keep_sessions_busy(primary, TASKS):
            loads = measure_loads(probe)
    assert loads.pop(primary.name) == pytest.approx(TASKS, rel=0.1)
    assert all(load < 0.5 for load in loads.values())


def test_busy_sessions_are_the_load_of_their_embedded_node(make_cluster) -> None:
    check_load_after_a_restart(make_cluster(replicas=1))


def run_short_sessions(node: Node, until_s: float) -> float:
    """Open a connection for each query, and return the seconds for which the backends ran or waited, as each read."""
    total_s = 0.0
    while time.monotonic() < until_s:
        with node.connect() as connection:
            connection.execute("SELECT count(md5(n::text)) FROM generate_series(1, 40000) n")
            (schedstat,) = connection.execute("SELECT pg_read_binary_file('/proc/self/schedstat')").fetchone()
        total_s += sum(parse_schedstat(schedstat))
    return total_s


def test_short_sessions_are_the_load_of_their_embedded_node(make_cluster) -> None:
    node, clients = make_cluster(replicas=0).primary(), 12
    with contextlib.closing(NodeLoadProbe({node.name: node.control})) as probe, ThreadPoolExecutor(clients) as pool:
        asyncio.run(probe.read())
        sessions = [pool.submit(run_short_sessions, node, time.monotonic() + 5) for _ in range(clients)]
        while wait(sessions, timeout=0.25).not_done:
            asyncio.run(probe.read())
        ((_, _, load_s),) = asyncio.run(probe.read())
    assert load_s == pytest.approx(sum(session.result() for session in sessions), rel=1 / 3)


def test_a_postmaster_that_has_exited_has_no_reading_before_it_is_reaped() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        meter = SimpleNamespace(process=psutil.Process(process.pid))
        reader = PostmasterTaskReader({"pg1": lambda: meter})
        assert list(reader.read_tasks().processes) == ["pg1"]
        process.stdin.close()
        wait_until(lambda: meter.process.status() == psutil.STATUS_ZOMBIE, 30, "the process to exit")
        assert reader.read_tasks().processes == {}


def test_an_embedded_node_without_proc_has_a_reason(make_cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    control = make_cluster(replicas=0).primary().control
    with monkeypatch.context() as patch:
        patch.setattr(procfs, "HAS_PROCFS", False)
        probe = NodeLoadProbe({"pg1": control})
    assert asyncio.run(probe.read()) == []
    assert "Linux" in probe.reasons["pg1"]


@needs("docker")
def test_busy_sessions_are_the_load_of_their_container(docker_cluster: Cluster) -> None:
    check_load_after_a_restart(docker_cluster)


@needs("docker")
@pytest.mark.usefixtures("docker_engine", "hidden_processes")
def test_a_sidecar_measures_a_node_and_the_threads_of_a_recreated_backend(tmp_path) -> None:
    def add_backend(services) -> None:
        image = os.environ.get("LABKIT_PYTHON_IMAGE", "python:3.15-slim")
        services["backend"] = {"image": image, "command": ["python", "-c", BUSY_THREADS_WITHOUT_SHELL]}

    with running(dataclasses.replace(AWKWARD, replicas=(), decoys=False), tmp_path, edit=add_backend) as project:
        stack = labkit.compose(project.name)
        with labkit.record(stack) as recording:
            pass
        assert list_sampled_nodes(recording.run) == {"db-master", "backend"}
        with contextlib.closing(NodeLoadProbe({"db": stack.primary().control, **stack.containers})) as probe:
            sidecar = list_sidecars()[0]
            assert (sidecar.attrs["HostConfig"]["Privileged"], sidecar.attrs["Config"]["User"]) == (False, "65534")
            project.compose("up", "--detach", "--no-deps", "--force-recreate", "--timeout=0", "backend")
            project.compose("exec", "-T", "backend", "rm", "/bin/sh")
            wait_until(lambda: "busy" in project.compose("logs", "backend"), 60, "the threads", interval_s=0.2)
            with keep_sessions_busy(stack.primary(), 2):
                loads = measure_loads(probe, MEASURED_BY_SIDECAR_S)
    assert loads == pytest.approx({"db": 2, "backend": TASKS}, rel=0.1)


@needs("docker")
@pytest.mark.usefixtures("hidden_processes")
def test_a_refused_sidecar_leaves_the_engines_reason(docker_cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_: Container) -> None:
        raise APIError("", explanation="cannot share the host PID namespace")

    monkeypatch.setattr(Container, "start", refuse)
    with labkit.record(docker_cluster) as recording:
        pass
    assert not list_sampled_nodes(recording.run)
    assert "cannot share the host PID namespace" in recording.run.record.not_measured["pg1"][LOAD_SECONDS]

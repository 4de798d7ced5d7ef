"""The load average and CPU use of an engine in a virtual machine, compared with this machine's /proc.

The engine is real. labkit is made to see another kernel release, core count, load average and CPU time of its own.
"""

import os
import platform
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from fixtures.optional_programs import needs

import labkit
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.compose.containers import ServiceControl
from labkit.clusters.providers.compose.project import ProjectEngine
from labkit.clusters.providers.docker import engine_kernel, shell_sidecar
from labkit.clusters.providers.docker.engine import SIDECAR_LABEL, Container, Engine
from labkit.clusters.providers.docker.provider import DockerProvider
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError
from labkit.metrics.host_probes import find_separate_kernel

pytestmark = [
    needs("docker"),
    pytest.mark.skipif(sys.platform != "linux", reason="the independent reading is this machine's /proc"),
    pytest.mark.usefixtures("docker_engine", "lab_data"),
    pytest.mark.xdist_group("engine-kernel"),
]
NAME = f"kernel-{os.getpid()}"


@pytest.fixture(scope="module")
def cluster(docker_engine: str) -> Iterator[Cluster]:
    assert docker_engine
    yield DockerProvider().up(ClusterSpec(name=NAME, replicas=0))
    DockerProvider().down(NAME, purge=True)


@pytest.fixture
def other_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    frozen = psutil.cpu_times()
    monkeypatch.setattr(platform, "release", lambda: "24.1.0")
    monkeypatch.setattr(psutil, "cpu_count", lambda **_: 777)
    monkeypatch.setattr(psutil, "getloadavg", lambda: (-1.0, -1.0, -1.0))
    monkeypatch.setattr(psutil, "cpu_times", lambda percpu=False: [frozen] if percpu else frozen)
    monkeypatch.setattr(engine_kernel, "_SCRIPT", f"{engine_kernel._SCRIPT} # {NAME}")  # for `list_sidecars`


def list_sidecars() -> list[Container]:
    sidecars = Engine().client.containers.list(all=True, ignore_removed=True, filters={"label": SIDECAR_LABEL})
    return [sidecar for sidecar in sidecars if "".join(sidecar.attrs["Args"]).endswith(NAME)]


def read_busy_s() -> float:
    user, nice, system, _, _, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")


def test_an_engine_on_labkits_kernel_needs_no_sidecar(cluster: Cluster) -> None:
    assert find_separate_kernel(cluster.nodes) is None


@pytest.mark.usefixtures("other_kernel")
def test_a_run_records_the_engines_kernel_while_its_only_node_is_dead(cluster: Cluster) -> None:
    node, busy_before_s = cluster.primary(), read_busy_s()
    with labkit.record(cluster) as recording:
        node.kill()
        killed_ns = time.monotonic_ns()
    busy_after_s, run = read_busy_s(), recording.run
    node.start()

    samples = run.table("samples").query("node == 'host'")
    busy = samples.query("metric == 'cpu_busy_seconds_total'")
    assert busy_before_s - 0.01 <= busy["value"].min() < busy["value"].max() <= busy_after_s + 0.01
    assert busy["t_ns"].max() > killed_ns - run.epoch_ns
    assert samples.query("metric == 'load1'")["value"].min() >= 0
    assert run.record.host is not None
    assert (run.record.host.cores, run.record.host.sampled_cores) == (777, os.cpu_count())
    assert os.uname().release in str(labkit.tables.conditions(run).loc["load average and host CPU", "value"])
    wait_until(lambda: not list_sidecars(), 60, "the sidecar's removal", interval_s=0.2)


@pytest.mark.usefixtures("cluster", "other_kernel")
def test_a_compose_service_gives_the_load_average_even_after_the_sidecar_was_killed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(shell_sidecar, "_RESTART_INTERVAL_S", 0)
    kernel = ServiceControl(ProjectEngine(), f"labkit-{NAME}", "pg1").find_separate_kernel()
    assert kernel is not None
    try:
        kernel.read_load()
        (sidecar,) = list_sidecars()
        sidecar.kill()
        with pytest.raises(ClusterError):
            kernel.read_load()
        wait_until(lambda: kernel.read_load().averages == pytest.approx(os.getloadavg(), abs=0.011), 60, "equal loads")
    finally:
        kernel.close()


def test_the_sidecar_removes_itself_if_labkit_is_killed(cluster: Cluster) -> None:
    code = f"""
import os
from labkit.clusters.providers.docker import engine, engine_kernel
engine_kernel._SCRIPT += " # {NAME}"
kernel = engine_kernel.EngineKernel(engine.Engine(), {cluster.binaries!r})
kernel.read_load()
os.kill(os.getpid(), 9)"""
    assert subprocess.run([sys.executable, "-c", code], check=False, timeout=120).returncode == -9
    wait_until(lambda: not list_sidecars(), 60, "the sidecar's removal", interval_s=0.2)

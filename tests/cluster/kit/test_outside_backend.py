"""A backend outside the Compose project, as a real process and as a real container."""

import asyncio
import contextlib
import dataclasses
import os
import platform
import signal
import subprocess
import sys
import urllib.request

import psutil
import pytest

import labkit
from labkit.analysis.frames import saturation_rules
from labkit.analysis.html_charts.cpu_shares import build_cpu_shares_chart
from labkit.clusters.system.local_ports import find_free_ports
from labkit.clusters.system.socket_holders import find_listeners
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError
from labkit.kit.measuring import interleaved_time_slices
from labkit.kit.measuring.outside_backend import find_outside_backend
from labkit.metrics.backend_process_probe import BackendProcessProbe
from tests.fixtures.compose_stacks import AWKWARD, READY_S, running

pytestmark = [pytest.mark.before_release, pytest.mark.slow, pytest.mark.xdist_group("outside-backend")]

# The independent readings: a request costs 20 ms on the worker's own CPU clock, and the worker holds 200 MB.
REQUEST_CPU_S, HELD_BYTES = 0.02, 200_000_000
BACKEND = f"""
import asyncio, os, socket, sys, time
listener = socket.create_server((sys.argv[1], int(sys.argv[2])))
if os.fork():
    os.wait()
    sys.exit()
held = b"x" * {HELD_BYTES}
async def serve(reader, writer):
    while await reader.readuntil(b"\\r\\n\\r\\n"):
        until = time.process_time() + {REQUEST_CPU_S}
        while time.process_time() < until:
            sum(range(1000))
        writer.write(b"HTTP/1.1 200 OK\\r\\nContent-Length: 1000\\r\\n\\r\\n%1000f" % time.process_time())
async def main():
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)
    await (await asyncio.start_server(serve, sock=listener)).serve_forever()
asyncio.run(main())
"""


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    with running(
        dataclasses.replace(AWKWARD, replicas=(), decoys=False), tmp_path_factory.mktemp("outside")
    ) as started:
        yield started


@pytest.fixture
def stack(project):
    return labkit.compose(project.name)


@pytest.fixture
def port():
    return find_free_ports(1, 0, ["backend"])[0]


def request_worker_cpu_s(port):
    with contextlib.suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{port}", timeout=READY_S) as response:
        return float(response.read())
    return None


@contextlib.contextmanager
def run_process(port, preamble=""):
    command = [sys.executable, "-c", preamble + BACKEND, "127.0.0.1", str(port)]
    with subprocess.Popen(command, start_new_session=True) as process:
        try:
            wait_until(lambda: request_worker_cpu_s(port), READY_S, "the backend")
            yield process
        finally:
            os.killpg(process.pid, signal.SIGKILL)
            wait_until(lambda: not request_worker_cpu_s(port), READY_S, "the backend to exit")


@contextlib.contextmanager
def run_container(port, *, on_host_network=False):
    name, image = f"api-{os.getpid()}-{port}", os.environ.get("LABKIT_PYTHON_IMAGE") or "python:3.15-slim"
    network, host = ("--network=host", "127.0.0.1") if on_host_network else (f"-p127.0.0.1:{port}:{port}", "0.0.0.0")
    command = ["docker", "run", "-dm1g", f"--name={name}", network, image, "python", "-c", BACKEND, host, str(port)]
    try:
        subprocess.run(command, check=True, capture_output=True)
        wait_until(lambda: request_worker_cpu_s(port), READY_S, "the backend")
        yield name
    finally:
        subprocess.run(["docker", "rm", "-f", name], check=False, capture_output=True)


def load(stack, port, duration_s=12):
    """Load the backend. Naming it as the limit needs several samples of CPU and load, and a busy Docker sends few."""
    return labkit.load_test(stack, labkit.http(f"http://localhost:{port}").get("/"), vus=6, duration_s=duration_s)


def read_bar(run):
    return {part.name: part.value for part in build_cpu_shares_chart(run).bars[0].parts}


def check_measured(run, name, role, monkeypatch):
    figures = labkit.frames.side_by_side({"load": run}).set_index("metric")
    cores = figures.loc["requests_per_s", "load"] * REQUEST_CPU_S
    backend = figures.loc[figures["node"] == name, "load"]
    assert backend["cpu_percent"] == pytest.approx(100 * cores, rel=0.25)
    assert HELD_BYTES < backend["memory_bytes"] < 1.4 * HELD_BYTES
    assert read_bar(run)[name] == pytest.approx(cores, rel=0.3)
    assert f"{name} ({role})" in labkit.tables.side_by_side(run).index.get_level_values(1)
    # On a busy machine, the thread is always runnable, but gets less than a core.
    monkeypatch.setattr(saturation_rules, "_ONE_CORE_PERCENT", (75 * cores, 110))
    limit = labkit.frames.saturation(run).iloc[0]
    samples = run.resources().query("node == @name").to_string()
    assert (limit["kind"], limit["node"]) == ("one core", name), f"{limit['text']}\n{samples}"


@pytest.mark.needs("docker")
def test_process_is_measured_with_its_worker_and_not_as_part_of_labkit(stack, port, monkeypatch):
    with run_process(port):
        run = load(stack, port)
    check_measured(run, "backend", "process", monkeypatch)
    cores = labkit.frames.host_cpu(run).iloc[0]
    assert cores["lab"] < cores["backend"]


@pytest.mark.needs("docker")
def test_container_is_measured_and_does_not_join_the_project(stack, port, monkeypatch):
    with run_container(port) as name:
        run = load(stack, port)
        assert not stack.containers
    check_measured(run, name, "container", monkeypatch)
    assert run.record.container_limits[name].memory_bytes == 2**30


@pytest.mark.needs("docker")
@pytest.mark.skipif(os.geteuid() != 0, reason="only root sees the sockets of a container's processes")
def test_listener_on_the_host_network_is_traced_to_its_container(stack, port):
    with run_container(port, on_host_network=True) as name:
        found = find_outside_backend(stack, labkit.http(f"http://127.0.0.1:{port}").origin).record
    assert (found.kind, found.name) == ("container", name)


@pytest.mark.needs("docker")
def test_process_has_no_share_of_dockers_virtual_machine(stack, port, monkeypatch):
    monkeypatch.setattr(platform, "release", lambda: "24.1.0")
    with run_process(port):
        run = load(stack, port, 2.5)
    assert run.resources().query("node == 'backend'")["cpu_percent"].mean() > 0
    assert "db-master" in read_bar(run)
    assert "backend" not in read_bar(run)


@pytest.mark.needs("docker")
@pytest.mark.skipif(sys.platform != "linux", reason="renames a process through /proc")
def test_tunnel_is_not_the_backend(stack, port, monkeypatch):
    with run_process(port, "open('/proc/self/comm', 'w').write('ssh')"):
        run = load(stack, port, 2)
    assert (run.record.outside_backend.kind, run.record.containers) == ("unmeasured", [])
    monkeypatch.setattr(saturation_rules, "_is_machine_full", lambda _: True)
    text = labkit.frames.saturation(run).iloc[0]["text"]
    assert "backend was not measured" in text
    assert "other programs" not in text


def test_each_process_is_measured_for_its_own_arm_and_a_busy_one_limits_no_other(cluster, monkeypatch):
    monkeypatch.setattr(interleaved_time_slices, "MAX_TURNS", 3)
    old, new = find_free_ports(2, 0, ["old", "new"])
    with run_process(old), run_process(new):
        arms = {"old": old, "new": new, "old again": old}
        requests = {arm: labkit.http(f"http://127.0.0.1:{port}").get("/") for arm, port in arms.items()}
        run = labkit.load_test(cluster, requests, vus=2, duration_s=3)
    names = {"old": "backend", "new": "backend 2", "old again": "backend"}
    assert {arm: each.name for arm, each in run.record.arm_backends.items()} == names
    cpu = run.resources().groupby(["arm", "node"])["cpu_percent"].mean()
    for row in run.table().itertuples():
        assert cpu[row.arm, names[row.arm]] == pytest.approx(100 * row.requests_per_s * REQUEST_CPU_S, rel=0.3)
        assert cpu[row.arm, "backend" if row.arm == "new" else "backend 2"] < 5
    # Let only an idle process look like one busy thread.
    monkeypatch.setattr(saturation_rules, "_ONE_CORE_PERCENT", (0, 5))
    monkeypatch.setattr(saturation_rules, "_ONE_TASK", (0, 1.5))
    assert "one core" not in set(labkit.frames.saturation(run)["kind"])


def test_listener_is_found_without_the_machines_list_of_sockets(port, monkeypatch):
    def refuse_as_macos_does(_kind):
        raise psutil.AccessDenied

    monkeypatch.setattr(psutil, "net_connections", refuse_as_macos_does)
    with run_process(port) as parent:
        assert [each.pid for each in find_listeners(["::1", "127.0.0.1"], port)] == [parent.pid]
        assert not find_listeners(["127.0.0.2"], port)


def test_cpu_time_continues_after_a_restart(port):
    probe, total_s = BackendProcessProbe("backend", [], lambda: find_listeners(["127.0.0.1"], port)), 0
    for _ in range(2):
        with run_process(port) as parent:
            total_s += max(request_worker_cpu_s(port) for _ in range(15))
            total_s += sum(psutil.Process(parent.pid).cpu_times()[:2])
            readings = {metric: value for _, metric, value in asyncio.run(probe.read())}
            assert readings["cpu_seconds_total"] == pytest.approx(total_s, abs=0.1)
        with pytest.raises(ClusterError):
            asyncio.run(probe.read())

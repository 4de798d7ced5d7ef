"""labkit's container metrics compared with `docker stats` and with the files of the container's cgroup."""

import os
import subprocess
import threading
import time
from collections.abc import Callable, Iterator

import pytest
from fixtures.optional_programs import needs

from labkit.clusters.capabilities import ResourceUsage
from labkit.clusters.node import Node
from labkit.clusters.providers.docker import engine
from labkit.clusters.providers.docker.container import ContainerServer
from labkit.clusters.providers.docker.provider import DockerProvider
from labkit.clusters.providers.docker.stats import parse_usage
from labkit.clusters.providers.docker.task_reader import _is_visible_locally
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError

pytestmark = [needs("docker"), pytest.mark.usefixtures("docker_engine", "lab_data")]
NAME = f"stats-{os.getpid()}"
CPUS = 0.1  # low enough to be reached on a busy machine
KERNEL_BYTES = 48 * 2**20  # sockets, page tables and the like, which `docker stats` counts and labkit does not
AGREE_S = 60.0
MB = 1_000_000


@pytest.fixture(scope="module")
def node(docker_engine: str) -> Iterator[Node]:
    """A primary alone."""
    assert docker_engine
    yield DockerProvider().up(ClusterSpec(name=NAME, replicas=0)).primary()
    DockerProvider().down(NAME, purge=True)


@pytest.fixture
def control(node: Node) -> ContainerServer:
    assert isinstance(node.control, ContainerServer)
    return node.control


def docker_stats(column: str) -> list[float]:
    """The figures of one column, in bytes or percent. Network and disk are in powers of 1000, memory of 1024."""
    command = ["docker", "stats", "--no-stream", "--format", f"{{{{.{column}}}}}", f"{NAME}-pg1"]
    shown = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout
    units = {"%": 1, "KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "kB": 10**3, "MB": 10**6, "GB": 10**9, "B": 1}
    found = []
    for word in shown.split("/"):
        unit = next(unit for unit in units if word.strip().endswith(unit))
        found.append(float(word.strip().removesuffix(unit)) * units[unit])
    return found


def next_reading(control: ContainerServer) -> tuple[float, ResourceUsage]:
    """Wait for the next reading, which a stream sends once a second. Return its arrival time and the reading."""
    old = control.read_resource_usage()
    wait_until(lambda: control.read_resource_usage() != old, 30, "another reading")
    return time.monotonic(), control.read_resource_usage()


@pytest.fixture
def busy(node: Node, control: ContainerServer) -> Iterator[None]:
    """Run queries back to back under a CPU limit."""
    ending = threading.Event()

    def work() -> None:
        with node.connect() as connection:
            while not ending.is_set():
                connection.execute("SELECT count(*) FROM generate_series(1, 200000)")

    control.set_cpu_limit(CPUS)
    thread = threading.Thread(target=work)
    thread.start()
    yield
    ending.set()
    control.set_cpu_limit(None)
    thread.join()


def read_cgroup(control: ContainerServer) -> dict[str, float]:
    """Return fields of ResourceUsage from the container's own cgroup files, of version 1 or 2."""
    script = (
        "cd /sys/fs/cgroup; cat cpu.stat memory.stat cpu/cpu.stat memory/memory.stat 2>/dev/null;"
        " echo usage_ns $(cat cpuacct/cpuacct.usage 2>/dev/null || echo 0)"
    )
    lines = engine.execute_in_container(control.container(), ["sh", "-c", script]).splitlines()
    values = {name: int(value) for name, value in map(str.split, lines)}
    is_v2 = "usage_usec" in values
    return {
        "cpu_s": values["usage_usec"] / 1e6 if is_v2 else values["usage_ns"] / 1e9,
        "throttled_s": values["throttled_usec"] / 1e6 if is_v2 else values["throttled_time"] / 1e9,
        "quota_periods": values["nr_periods"],
        "throttled_periods": values["nr_throttled"],
        "memory_bytes": values["anon" if is_v2 else "rss"] + values["shmem"],
        "cached_bytes": values["file" if is_v2 else "cache"] - values["shmem"],
    }


@pytest.mark.usefixtures("busy")
def test_cpu_throttling_and_memory_lie_between_two_readings_of_the_cgroup(control: ContainerServer) -> None:
    wait_until(lambda: control.read_resource_usage().throttled_s, 60, "the container to be throttled")
    before, since_ns = read_cgroup(control), time.monotonic_ns()
    wait_until(lambda: control.read_resource_usage().read_at_ns > since_ns, 30, "another reading")
    usage, after = next_reading(control)[1], read_cgroup(control)
    for field in before:
        margin = 16 * MB if field.endswith("_bytes") else 0  # the query's work_mem comes and goes
        low, high = sorted((before[field], after[field]))
        assert low - margin <= getattr(usage, field) <= high + margin, field


def test_on_demand_container_usage_is_newer_than_the_request_for_it(
    control: ContainerServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An older engine responds to the same request, only up to a second later."""
    monkeypatch.setattr(control._engine, "has_stats_on_demand", True)
    streamed, requested_ns = control.read_resource_usage(), time.monotonic_ns()
    fresh = control.read_fresh_resource_usage()
    assert streamed.read_at_ns < requested_ns < fresh.read_at_ns
    assert fresh.cpu_s >= streamed.cpu_s


def test_cgroup_files_continue_the_engines_counters_after_a_restart_and_a_partition(
    node: Node, control: ContainerServer
) -> None:
    def check_files() -> None:
        control.read_fresh_resource_usage()
        before = parse_usage(control._engine.read_container_stats(control.container()))
        reading = control._stats.read_files()
        after = parse_usage(control._engine.read_container_stats(control.container()))
        assert reading
        for field in ("cpu_s", "read_bytes", "written_bytes", "received_bytes", "sent_bytes", "throttled_s"):
            low, ours, high = (getattr(usage, field) for usage in (before, parse_usage(reading[0]), after))
            assert ours is None if high is None else (low or 0) <= (ours or 0) <= high, field

    if not _is_visible_locally(control.container()):
        pytest.skip("the engine's processes are not visible")
    check_files()
    control.isolate()
    assert control.read_fresh_resource_usage().sent_bytes is None
    control.rejoin_network()
    check_files()
    node.kill()
    with pytest.raises(ClusterError, match="not running"):
        control.read_resource_usage()
    node.start()
    check_files()


def wait_until_matches_stats(ours: Callable[[], list[int | None]], column: str) -> None:
    """Wait up to a minute for a match with `docker stats`, within 2 % or 0.1 MB of background activity."""
    seen: list[tuple[list[int | None], list[float]]] = []

    def same() -> bool:
        measured, shown = ours(), docker_stats(column)
        seen.append((measured, shown))
        return measured == [pytest.approx(value, rel=0.02, abs=0.1 * MB) for value in shown]

    try:
        wait_until(same, AGREE_S, f"the same {column}")
    finally:
        print(column, seen)


def test_network_disk_and_memory_usage_match_docker_stats(node: Node, control: ContainerServer) -> None:
    """100 MB of rows are written to disk, and 100 MB are sent to the client."""
    before = next_reading(control)[1]
    with node.connect() as connection:
        connection.execute("CREATE TABLE big AS SELECT repeat('x', 1000) AS x FROM generate_series(1, 100000)")
        connection.execute("CHECKPOINT")
        assert len(connection.execute("SELECT x FROM big").fetchall()) == 100_000
    control.read_resource_usage()

    wait_until_matches_stats(
        lambda: [control.read_resource_usage().received_bytes, control.read_resource_usage().sent_bytes], "NetIO"
    )
    after = control.read_resource_usage()
    assert after.sent_bytes is not None
    assert before.sent_bytes is not None
    assert after.sent_bytes - before.sent_bytes == pytest.approx(100 * MB, rel=0.05)

    if "written_bytes" in control.unmeasured_metrics:
        assert docker_stats("BlockIO") == [0, 0], "docker stats has no block I/O counters either"
    else:
        wait_until_matches_stats(
            lambda: [control.read_resource_usage().read_bytes, control.read_resource_usage().written_bytes], "BlockIO"
        )
        # The rows, and their WAL.
        assert (control.read_resource_usage().written_bytes or 0) - (before.written_bytes or 0) >= 200 * MB

    shown = docker_stats("MemUsage")[0]
    usage = control.read_resource_usage()
    counts = control._engine.read_container_stats(control.container())["memory_stats"]["stats"]
    used_of_late = counts.get("total_active_file", counts["active_file"])  # the page cache that `docker stats` counts
    assert usage.memory_bytes is not None
    assert usage.memory_bytes > 100 * MB, "shared buffers hold the table"
    kernel = shown - usage.memory_bytes - used_of_late
    assert -0.05 * shown <= kernel <= KERNEL_BYTES

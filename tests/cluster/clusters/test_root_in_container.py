"""labkit as root with Docker's default capabilities, and on a kernel without I/O counters."""

import contextlib
import ctypes
import os
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psutil
import pytest
from fixtures.clusters import MakeCluster, server
from fixtures.process_state import is_gone

import labkit
from labkit.analysis.html_charts.over_time import build_overview_chart
from labkit.clusters.cluster import Cluster
from labkit.clusters.system import background_agents, owner_access, processes, procfs, server_account
from labkit.clusters.waiting import wait_until
from labkit.failover import fencing
from labkit.metrics import server_probe

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has /proc and capabilities")

# CHOWN, DAC_OVERRIDE, FOWNER, FSETID, KILL, SETGID, SETUID, SETPCAP, NET_BIND_SERVICE, NET_RAW, SYS_CHROOT, MKNOD,
# AUDIT_WRITE and SETFCAP. Among those missing are SYS_PTRACE, IPC_OWNER and SYS_ADMIN.
DOCKER_CAPABILITIES = 0xA80425FB
CAPABILITY_VERSION_3, PR_CAPBSET_DROP, PR_GET_DUMPABLE = 0x20080522, 24, 3
DISK_COLUMNS = ["read_bytes_per_s", "written_bytes_per_s"]
Call = Callable[..., Any]


def drop_to_docker_capabilities() -> None:
    """Limit this thread, and the threads and programs that it starts, to Docker's default capabilities."""
    libc = ctypes.CDLL(None)
    for capability in range(64):
        if not DOCKER_CAPABILITIES >> capability & 1:
            libc.prctl(PR_CAPBSET_DROP, ctypes.c_ulong(capability))
    header, sets = (ctypes.c_uint32 * 2)(CAPABILITY_VERSION_3, 0), (ctypes.c_uint32 * 6)()
    assert libc.capget(header, sets) == 0
    kept = sets[1] & DOCKER_CAPABILITIES
    assert libc.capset(header, (ctypes.c_uint32 * 6)(kept, kept)) == 0  # effective and permitted


@pytest.fixture
def in_container() -> Iterator[Call]:
    """Yield a function that calls its argument in a thread with Docker's default capabilities."""
    if os.geteuid() != 0:
        pytest.skip("needs root")
    with ThreadPoolExecutor(1, initializer=drop_to_docker_capabilities) as thread:
        yield lambda function, *arguments: thread.submit(function, *arguments).result()


@contextlib.contextmanager
def orphan_a_backend(cluster: Cluster) -> Iterator[psutil.Process]:
    """Kill the primary's postmaster, and yield a backend that is too busy to notice."""
    with contextlib.closing(cluster.primary().connect()) as connection:
        connection.pgconn.send_query(b"DO $$ BEGIN FOR i IN 1..2000000000 LOOP END LOOP; END $$")
        backend = psutil.Process(connection.info.backend_pid)
        wait_until(lambda: backend.cpu_times().user > 0.1, 30, "the backend to be busy")
        server(cluster).kill("postmaster")
        yield backend


def test_usage_in_a_container_equals_the_usage_that_real_root_reads(
    in_container: Call, make_cluster: MakeCluster
) -> None:
    cluster = make_cluster(replicas=0)
    cluster.primary().sql("CREATE TABLE filled AS SELECT repeat('x', 1000) FROM generate_series(1, 10000)")
    control = server(cluster)
    with pytest.raises(PermissionError):
        in_container(Path(f"/proc/{control.pid()}/io").read_text)
    before = control.read_resource_usage()
    control._meter = None
    usage = in_container(control.read_resource_usage)
    control._meter = None
    after = control.read_resource_usage()
    assert 1_000_000 < before.written_bytes <= usage.written_bytes <= after.written_bytes
    assert before.read_bytes <= usage.read_bytes <= after.read_bytes
    assert usage.cpu_s == pytest.approx(after.cpu_s, abs=0.2)
    assert 0.4 * after.memory_bytes < usage.memory_bytes < 1.2 * max(before.memory_bytes, after.memory_bytes)
    assert "written_bytes" not in in_container(lambda: control.unmeasured_metrics)
    assert in_container(lambda: (os.geteuid(), ctypes.CDLL(None).prctl(PR_GET_DUMPABLE))) == (0, 1)


@pytest.mark.quick
def test_fencing_in_a_container_kills_orphaned_backends_and_frees_shared_memory(
    in_container: Call, make_cluster: MakeCluster
) -> None:
    cluster = make_cluster(replicas=0)
    node = cluster.primary()
    segment = (server(cluster).data_directory / "postmaster.pid").read_text().splitlines()[6].split()[1]
    with orphan_a_backend(cluster) as backend:
        assert in_container(fencing.kill_server, node)
        assert is_gone(backend)
    assert segment not in [row.split()[1] for row in Path("/proc/sysvipc/shm").read_text().splitlines()]


def test_partition_in_a_container_stops_replication(in_container: Call, make_cluster: MakeCluster) -> None:
    """The relay identifies the node that opened a connection by the process's working directory and sockets."""
    cluster = make_cluster(replicas=2)
    primary, (partitioned, connected) = cluster.primary(), cluster.replicas()
    in_container(cluster.partition, partitioned)
    primary.sql("CREATE TABLE later ()")

    def has_table(node: labkit.Node) -> bool:
        return not node.sql("SELECT 1 FROM pg_tables WHERE tablename = 'later'").empty

    wait_until(lambda: has_table(connected), 30, "the table", connected)
    assert not has_table(partitioned)


def test_orphans_of_an_agent_are_killed_in_a_container(in_container: Call, lab_data: Path) -> None:
    folder = lab_data / "agent-with-orphan"
    folder.mkdir(mode=0o755)
    agent = background_agents.BackgroundAgent("parent", folder)
    agent.start(["/bin/sh", "-c", "sleep 60 & echo $!"], server_account.choose_server_account())
    orphan = psutil.Process(int(wait_until(agent.log_tail, 30, "the orphan's pid")))
    processes.wait_for_exit(agent.process_tree()[:1], 30, "the agent")
    in_container(background_agents.kill_all_agents, folder)
    assert is_gone(orphan)


def remove_io_files(monkeypatch: pytest.MonkeyPatch) -> None:
    """Imitate a kernel without CONFIG_TASK_IO_ACCOUNTING."""
    read = procfs.read_proc_file
    monkeypatch.setattr(procfs, "read_proc_file", lambda path: read(f"{path}-absent" if path.endswith("/io") else path))


@pytest.mark.before_release
def test_kernel_without_io_counters_uses_pg_stat_io_and_keeps_exact_memory(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = make_cluster(replicas=0)
    with cluster.primary().connect() as connection:
        if connection.info.server_version < 180000:
            pytest.skip("pg_stat_io counts bytes since PostgreSQL 18")
    remove_io_files(monkeypatch)
    run = labkit.load_test(cluster, "SELECT 1", rate=50, duration_s=2, sample_interval_s=0.1)
    assert run.resources()[DISK_COLUMNS].count().all()
    assert not set(DISK_COLUMNS) & set(labkit.frames.not_measured(run)["metric"])
    chart = build_overview_chart(run).html()
    assert "page cache hits" in chart
    assert "psutil" not in chart


@pytest.mark.before_release
@pytest.mark.parametrize("cause", ["CONFIG_TASK_IO_ACCOUNTING", "SYS_PTRACE"])
def test_unreadable_io_counters_are_missing_alone_with_their_reason(
    cause: str, make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    cluster = make_cluster(replicas=0)

    def measure() -> labkit.Run:
        return labkit.load_test(cluster, "SELECT 1", rate=50, duration_s=1, sample_interval_s=0.1)

    if cause == "SYS_PTRACE":
        monkeypatch.setattr(owner_access, "can_change_user", lambda: False)
        run = request.getfixturevalue("in_container")(measure)
    else:
        remove_io_files(monkeypatch)
        monkeypatch.setattr(server_probe, "_FIRST_VERSION_WITH_IO_BYTES", sys.maxsize)  # as before PostgreSQL 18
        run = measure()
    usage = run.resources()
    assert run.record.disk_write_source == ("wchar" if cause == "SYS_PTRACE" else "pg_stat_io")
    assert usage[["cpu_percent", "memory_bytes", "load1"]].count().all()
    assert not usage[DISK_COLUMNS].count().any()
    reasons = labkit.frames.not_measured(run).query("node == 'pg1'").set_index("metric")["reason"]
    assert all(cause in reasons[column] for column in DISK_COLUMNS)
    assert cause in " ".join(labkit.over_time(run).footnotes)
    assert "probe_failed" not in set(run.events().get("kind", ()))


def test_fencing_fails_if_an_orphaned_backend_cannot_be_inspected(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = make_cluster(replicas=0)
    node = cluster.primary()

    def deny(pid: int) -> str:
        raise PermissionError(pid)

    with orphan_a_backend(cluster) as backend, monkeypatch.context() as patch:
        patch.setattr(procfs, "read_cwd", deny)
        patch.setattr("labkit.clusters.providers.embedded.server._ORPHAN_EXIT_DEADLINE_S", 0.1)
        with pytest.raises(labkit.ClusterError, match="orphaned backends"):
            fencing.kill_server(node)
        assert not is_gone(backend)

"""The metrics of embedded servers and of the host, each compared with an independent reading.

The other metrics are compared in test_sampling.py (CPU, connections, lag), test_counts_match_server.py (requests),
test_service.py (pools) and test_docker_stats.py (containers).
"""

import asyncio
import contextlib
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from fixtures.clusters import MakeCluster

import labkit
from labkit.analysis.html_charts.over_time import build_overview_chart
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.embedded.resource_usage import UsageMeter
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.system import procfs
from labkit.clusters.waiting import wait_until
from labkit.metrics.host_probes import HostProbe
from labkit.metrics.server_probe import ServerStatisticsProbe

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the independent readings come from /proc")
MB = 1_000_000
DEADLINE_S = 30.0


@pytest.fixture(scope="module")
def lab_data(disk_data: Path) -> Path:
    return disk_data  # in memory, the kernel counts no storage I/O


@pytest.fixture(scope="module")
def node(lab_data: Path) -> Iterator[Node]:
    """Yield a primary with a logging collector and a table of 20 MB, and with no changes left to write."""
    assert lab_data
    settings = {"autovacuum": "off", "logging_collector": "on", "log_filename": "collected.log"}
    primary = EmbeddedProvider().up(ClusterSpec(name="accuracy", replicas=0, settings=settings)).primary()
    with primary.connect() as connection:
        connection.execute("CREATE TABLE filled AS SELECT repeat('x', 1000) AS text FROM generate_series(1, 18000)")
        connection.execute("VACUUM (FREEZE) filled")
        connection.execute("CHECKPOINT")
    yield primary
    EmbeddedProvider().down("accuracy", purge=True)


def query_value(node: Node, query: str) -> Any:
    with node.connect() as connection:
        return connection.execute(query).fetchone()[0]


def read_written_bytes(node: Node) -> int:
    return node.control.read_resource_usage().written_bytes


def test_disk_writes_under_synchronous_commits_match_pg_stat_io_and_the_wal(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=1, settings={"autovacuum": "off", "bgwriter_lru_maxpages": "0"})
    primary, replica = cluster.nodes
    if int(query_value(primary, "SHOW server_version_num")) < 180000:
        pytest.skip("pg_stat_io counts WAL since PostgreSQL 18")
    cluster.synchronous("ANY", 1, "remote_apply")
    counted = "SELECT (sum(write_bytes) + sum(extend_bytes))::bigint FROM pg_stat_io"
    # A replica writes each byte of WAL once, and extends the table.
    replayed = "SELECT (pg_current_wal_lsn() - '0/0')::bigint + pg_relation_size('commits')"
    with primary.connect() as connection:
        connection.execute("CREATE TABLE commits (payload text)")
        connection.execute("SELECT pg_stat_force_next_flush()")
        counted_before, replayed_before = query_value(primary, counted), query_value(primary, replayed)
        primary_before, replica_before = read_written_bytes(primary), read_written_bytes(replica)
        for _ in range(150):
            connection.execute("INSERT INTO commits VALUES (repeat('x', 1000))")
        connection.execute("SELECT pg_stat_force_next_flush()")
    primary_bytes, replica_bytes = (
        read_written_bytes(primary) - primary_before,
        read_written_bytes(replica) - replica_before,
    )
    # The WAL writer reports its share late.
    wait_until(lambda: query_value(primary, counted) - counted_before > primary_bytes / 1.5, DEADLINE_S, "pg_stat_io")
    assert 0.8 < primary_bytes / (query_value(primary, counted) - counted_before) < 1.5
    assert 0.8 < replica_bytes / (query_value(primary, replayed) - replayed_before) < 1.5


def test_responses_to_clients_are_not_counted_as_disk_writes(node: Node) -> None:
    with node.connect() as connection:
        before = read_written_bytes(node)
        assert len(connection.execute("SELECT text FROM filled").fetchall()) == 18_000
        for _ in range(500):
            connection.execute("SELECT 1")
        assert read_written_bytes(node) - before < 0.1 * MB


def test_log_lines_that_pass_the_logging_collector_are_counted_once(node: Node) -> None:
    log = node.control.data_directory / "log" / "collected.log"
    with node.connect() as connection:
        before, size_before = read_written_bytes(node), log.stat().st_size
        connection.execute("DO $$ BEGIN FOR i IN 1..200 LOOP RAISE LOG '%', repeat('x', 10000); END LOOP; END $$")
        wait_until(lambda: log.stat().st_size - size_before > 2 * MB, DEADLINE_S, "the log to be written")
        assert read_written_bytes(node) - before == pytest.approx(log.stat().st_size - size_before, rel=0.1)


def test_disk_reads_match_the_size_of_an_uncached_file_and_omit_cache_hits(node: Node) -> None:
    file = node.control.data_directory / query_value(node, "SELECT pg_relation_filepath('filled')")

    def measure_read() -> int:
        before = node.control.read_resource_usage().read_bytes
        connection.execute("SELECT length(pg_read_binary_file(%s))", [str(file)])
        return node.control.read_resource_usage().read_bytes - before

    with node.connect() as connection, file.open("rb") as opened:
        assert measure_read() < 0.1 * file.stat().st_size
        os.fsync(opened.fileno())
        os.posix_fadvise(opened.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        device = Path(f"/sys/dev/block/{os.major(file.stat().st_dev)}:{os.minor(file.stat().st_dev)}/stat")
        if not device.exists():
            pytest.skip("the data directory is not on a block device")
        sectors_before = int(device.read_text().split()[2])
        read_bytes = measure_read()
        device_bytes = 512 * (int(device.read_text().split()[2]) - sectors_before)
    assert read_bytes == pytest.approx(file.stat().st_size, rel=0.1)
    assert read_bytes <= 1.1 * device_bytes  # other programs read from the device too


def test_disk_space_matches_du(node: Node) -> None:
    data = node.control.data_directory

    def run_du(folder: Path) -> int:
        return int(subprocess.run(["du", "-sB1", folder], capture_output=True, check=False).stdout.split()[0])

    expected = {"data_directory_bytes": run_du(data), "pg_wal_bytes": run_du(data / "pg_wal")}
    assert node.control.disk_usage() == pytest.approx(expected, rel=0.01)


def test_memory_matches_the_proportional_set_sizes_of_the_processes(node: Node) -> None:
    """Pss divides each page among the processes that map it, so its sum counts every page once."""
    with node.connect() as connection:
        connection.execute("SELECT count(text) FROM filled")
        connection.execute("SELECT set_config('test.private', repeat('x', 30000000), false) IS NULL")
        postmaster = psutil.Process(node.control.pid())
        kilobytes = 0
        for process in (postmaster, *postmaster.children()):
            with contextlib.suppress(OSError):  # the backend of an earlier test has just exited
                rollup = Path(f"/proc/{process.pid}/smaps_rollup").read_text()
                kilobytes += sum(map(int, re.findall(r"Pss_(?:Anon|Shmem): +(\d+)", rollup)))
        measured = UsageMeter(postmaster).read().memory_bytes
    # labkit counts a page that a child has inherited from the postmaster in both.
    assert 0.9 < measured / (1024 * kilobytes) < 1.4


def test_throttled_time_matches_the_time_for_which_a_backend_was_stopped(node: Node) -> None:
    with node.connect() as connection:
        backend = psutil.Process(connection.info.backend_pid)
        connection.pgconn.send_query(b"DO $$ BEGIN FOR i IN 1..2000000000 LOOP END LOOP; END $$")
        node.limit_cpu(0.05)
        try:
            before, stopped_s = node.control.read_resource_usage(), 0.0
            began = polled = time.monotonic()
            while stopped_s < 1.0 and polled - began < DEADLINE_S:
                time.sleep(0.002)
                previous, polled = polled, time.monotonic()
                stopped_s += polled - previous if backend.status() == psutil.STATUS_STOPPED else 0.0
            after = node.control.read_resource_usage()
        finally:
            node.limit_cpu(None)
            backend.terminate()
            connection.close()
    assert after.throttled_s - before.throttled_s == pytest.approx(stopped_s, rel=0.4)
    assert after.cpu_limit == 0.05


@pytest.fixture
def second_cluster(lab_data: Path):
    """Yield a cluster to restart. The teardown of `make_cluster` would also remove the module's `node`."""
    assert lab_data
    yield EmbeddedProvider().up(ClusterSpec(name="second", replicas=0, settings={"autovacuum": "off"}))
    EmbeddedProvider().down("second", purge=True)


def test_figures_without_proc_agree_with_proc_and_name_their_source(
    second_cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    primary = second_cluster.primary()
    if int(query_value(primary, "SHOW server_version_num")) < 180000:
        pytest.skip("pg_stat_io counts bytes since PostgreSQL 18")

    def read_from_statistics(metric: str) -> float:
        with monkeypatch.context() as patch:
            patch.setattr(procfs, "HAS_PROCFS", False)
            with contextlib.closing(ServerStatisticsProbe(primary, [])) as probe:
                return read_probe(probe)[metric]

    offset = read_from_statistics("written_bytes_total") - read_written_bytes(primary)
    with primary.connect() as connection:
        # CREATE TABLE AS would extend the table with posix_fallocate(), which only pg_stat_io counts.
        connection.execute("CREATE TABLE filled (text text)")
        connection.execute("INSERT INTO filled SELECT repeat('x', 1000) FROM generate_series(1, 14000)")
        connection.execute("CHECKPOINT")
    wait_until(
        lambda: abs(read_from_statistics("written_bytes_total") - offset - read_written_bytes(primary)) < 5 * MB,
        DEADLINE_S,
        "pg_stat_io to count the table and its WAL",
    )
    primary.stop()  # empties shared_buffers
    primary.start()
    read_before = read_from_statistics("read_bytes_total")
    with contextlib.ExitStack() as sessions:
        for _ in range(10):
            sessions.enter_context(primary.connect()).execute("SELECT count(text) FROM filled")
        meter = UsageMeter(psutil.Process(primary.control.pid()))
        exact_bytes = meter.read().memory_bytes
        monkeypatch.setattr(procfs, "HAS_PROCFS", False)
        assert exact_bytes / 3 < meter.read().memory_bytes < 3 * exact_bytes
    wait_until(lambda: read_from_statistics("read_bytes_total") > read_before + 10 * MB, DEADLINE_S, "the scan's reads")

    run = labkit.load_test(second_cluster, "SELECT 1", rate=20, connections=1, duration_s=3)
    assert not {"memory_bytes", "read_bytes_total", "written_bytes_total"} & run.record.not_measured["pg1"].keys()
    assert run.record.disk_write_source == "pg_stat_io"
    assert "psutil" in build_overview_chart(run).html()


def read_host_files() -> dict[str, float]:
    """Return the host's metrics from /proc, without psutil."""
    ticks = [int(word) / os.sysconf("SC_CLK_TCK") for word in Path("/proc/stat").read_text().split()[1:9]]
    user, nice, system, idle, iowait, irq, softirq, steal = ticks
    memory = {
        name: 1024 * int(size) for name, size in re.findall(r"(\w+): +(\d+) kB", Path("/proc/meminfo").read_text())
    }
    interfaces = [line.partition(":")[2].split() for line in Path("/proc/net/dev").read_text().splitlines()[2:]]
    return dict(zip(("load1", "load5", "load15"), os.getloadavg(), strict=True)) | {
        "cpu_busy_seconds_total": user + nice + system + irq + softirq,
        "cpu_idle_seconds_total": idle + iowait,
        "cpu_stolen_seconds_total": steal,
        "memory_available_bytes": memory["MemAvailable"],
        "memory_used_bytes": memory["MemTotal"] - memory["MemAvailable"],
        "cached_bytes": memory["Cached"] + memory["SReclaimable"],
        "received_bytes_total": sum(int(fields[0]) for fields in interfaces),
        "sent_bytes_total": sum(int(fields[8]) for fields in interfaces),
    }


def read_probe(probe: HostProbe | ServerStatisticsProbe) -> dict[str, float]:
    return {metric: value for _, metric, value in asyncio.run(probe.read())}


def test_host_metrics_lie_between_two_readings_of_proc() -> None:
    before, measured, after = read_host_files(), read_probe(HostProbe()), read_host_files()
    for metric in before:
        low, high = sorted((before[metric], after[metric]))
        # Unlike a counter, memory can rise and fall again between the two readings.
        margin = 0.05 * psutil.virtual_memory().total if metric.endswith("_bytes") else 0.02
        assert low - margin <= measured[metric] <= high + margin, metric


def test_host_traffic_and_runnable_tasks_include_known_work(node: Node) -> None:
    probe = HostProbe()
    with node.connect() as connection:
        before = read_probe(probe)
        connection.execute("SELECT text FROM filled").fetchall()
        after = read_probe(probe)
        assert all(after[metric] - before[metric] > 18 * MB for metric in ("received_bytes_total", "sent_bytes_total"))
        backend = psutil.Process(connection.info.backend_pid)
        connection.pgconn.send_query(b"DO $$ BEGIN FOR i IN 1..2000000000 LOOP END LOOP; END $$")
        try:
            wait_until(lambda: read_probe(probe)["runnable"] >= 1, DEADLINE_S, "the busy backend to be counted")
        finally:
            backend.terminate()
            connection.close()


def test_lists_in_proc_are_read_beyond_their_first_page(node: Node) -> None:
    """One read(2) returns a page at most, which holds the pids of about 500 backends."""
    maps = f"/proc/{node.control.pid()}/maps"
    assert procfs.read_proc_list(maps) == Path(maps).read_bytes() != procfs.read_proc_file(maps)

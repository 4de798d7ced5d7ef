"""The contract of every provider that owns its servers. Docker-specific tests are in test_docker.py."""

import os
import time
import warnings
from collections.abc import Callable, Mapping
from pathlib import Path

import pytest
from fixtures.clusters import insert, paused, rows, taken_port
from fixtures.each_provider import docker_before_release
from fixtures.new_cluster_checks import check_folds_case_and_sorts_bytes, check_url_creates_tables

from labkit._internal import paths
from labkit.clusters.capabilities import Killable, SupportsReplicaRebuild, SupportsUsageMetrics
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.interface import ClusterSpec, Provider
from labkit.errors import BadInput, ClusterError

MB = 2**20


@pytest.fixture(scope="module")
def lab_data(disk_data: Path) -> Path:
    return disk_data  # written_bytes needs a real disk


def test_up_starts_one_primary_and_streaming_replicas(each_cluster: Cluster) -> None:
    assert each_cluster.roles() == {"pg1": "primary", "pg2": "replica", "pg3": "replica"}
    streaming = {row["application_name"]: row["state"] for row in each_cluster._read_pg_stat_replication()}
    assert streaming == {"pg2": "streaming", "pg3": "streaming"}
    with each_cluster.primary().connect() as connection:
        slots = connection.execute("SELECT slot_name, active FROM pg_replication_slots ORDER BY 1").fetchall()
    assert slots == [("pg2", True), ("pg3", True)]


def test_every_node_folds_case_and_sorts_bytes(each_cluster: Cluster) -> None:
    for node in each_cluster.nodes:
        check_folds_case_and_sorts_bytes(node)


def test_url_creates_tables(each_cluster: Cluster) -> None:
    check_url_creates_tables(each_cluster.primary())


def test_committed_rows_reach_every_read_only_replica(each_cluster: Cluster) -> None:
    with each_cluster.primary().connect() as connection:
        connection.execute("CREATE TABLE arrives AS SELECT generate_series(1, 1000) AS number")
        each_cluster.wait_for_catchup(30)
        for replica in each_cluster.replicas():
            with replica.connect("app") as reader, pytest.raises(Exception, match="read-only"):
                reader.execute("INSERT INTO arrives VALUES (1)")
            with replica.connect("app") as reader:
                assert reader.execute("SELECT count(*) FROM arrives").fetchone() == (1000,)
        connection.execute("DROP TABLE arrives")


def test_config_files_are_applied_and_authentication_is_scram_only(each_cluster: Cluster) -> None:
    for node in each_cluster.nodes:
        role = "primary" if node.role() == "primary" else "replica"
        wanted = _settings_of(paths.configs_folder() / "postgresql" / role / "postgresql.conf")
        with node.connect() as connection:
            found = dict(
                connection.execute(
                    "SELECT name, setting FROM pg_file_settings WHERE applied AND name = ANY(%s)", (list(wanted),)
                ).fetchall()
            )
            methods = connection.execute("SELECT DISTINCT auth_method FROM pg_hba_file_rules").fetchall()
        assert {name: found.get(name) for name in wanted} == wanted
        assert methods == [("scram-sha-256",)]
        with pytest.raises(ClusterError, match="password"):
            node.connect("admin", password="wrong")


def _settings_of(file: Path) -> dict[str, str]:
    lines = (line.split("#")[0].split("=", 1) for line in file.read_text(encoding="utf-8").splitlines())
    pairs = {pair[0].strip(): pair[1].strip().strip("'") for pair in lines if len(pair) == 2}
    return {name: value for name, value in pairs.items() if not name.startswith("include")}


def test_second_up_reuses_the_cluster_without_restarting_it(each_provider: Provider, each_cluster: Cluster) -> None:
    def started(cluster: Cluster) -> list[object]:
        times = []
        for node in cluster.nodes:
            with node.connect() as connection:
                times.append(connection.execute("SELECT pg_postmaster_start_time()").fetchone())
        return times

    before = started(each_cluster)
    again = each_provider.up(ClusterSpec(name=each_cluster.name))
    assert started(again) == before
    assert each_cluster.name in each_provider.list_cluster_names()
    found = each_provider.find(each_cluster.name)
    assert found is not None
    assert found.roles() == each_cluster.roles()


@pytest.mark.parametrize(("name", "role", "scope"), [("pg2", "replica", "postmaster"), ("pg1", "primary", "tree")])
def test_killed_node_stays_down_and_restarts_in_its_previous_role(
    each_cluster: Cluster, name: str, role: str, scope: str
) -> None:
    node = each_cluster.node(name)
    assert isinstance(node.control, Killable)
    node.control.kill(scope)  # type: ignore[arg-type]
    assert not node.control.running()
    with pytest.raises(ClusterError):
        node.role()
    node.control.start()
    node._wait_ready(30)
    assert node.role() == role
    each_cluster.wait_streaming(30)


@pytest.mark.parametrize("mode", ["fast", "smart", "immediate"])
def test_node_restarts_after_each_shutdown_mode(each_cluster: Cluster, mode: str) -> None:
    node = each_cluster.node("pg3")
    node.control.stop(mode)  # type: ignore[arg-type]
    assert not node.control.running()
    if mode != "immediate":
        assert "database system is shut down" in node.control.log_tail()
    node.control.start()
    node._wait_ready(30)
    each_cluster.wait_streaming(30)


def test_paused_node_is_unresponsive_until_resumed(each_cluster: Cluster) -> None:
    node = each_cluster.node("pg2")
    with paused(node):
        assert node.control.running()
        with pytest.raises(ClusterError):
            node.connect(connect_timeout=2)
    node._wait_ready(30)
    each_cluster.wait_streaming(30)


@docker_before_release
def test_cluster_can_be_reconfigured_restarted_rebuilt_and_purged(
    each_provider: Provider, make_each: Callable[..., Cluster]
) -> None:
    """An experiment's settings hold on every node, the data outlives a stop, and each node can be recreated."""
    cluster = make_each(replicas=1, settings={"work_mem": "5MB"})
    assert [node.settings(["work_mem"])["work_mem"] for node in cluster.nodes] == ["5MB", "5MB"]
    with pytest.raises(ClusterError, match="work_mem"):
        make_each(replicas=1, settings={"work_mem": "much"})
    assert cluster.primary().settings(["work_mem"]) == {"work_mem": "5MB"}
    settings = {"shared_buffers": "64MB"}
    needs_restart = make_each(replicas=1, settings=settings)
    found = [node.settings(["work_mem", "shared_buffers"]) for node in needs_restart.nodes]
    assert found == [{"work_mem": "8MB", "shared_buffers": "64MB"}] * 2

    with needs_restart.primary().connect() as connection:
        connection.execute("CREATE TABLE kept (id int)")
    ports = [node.port for node in cluster.nodes]
    each_provider.down(cluster.name)
    stopped = each_provider.find(cluster.name)
    assert stopped is not None
    assert not any(node.control.running() for node in stopped.nodes)
    cluster = make_each(replicas=1, settings=settings)
    assert [node.port for node in cluster.nodes] == ports
    with cluster.primary().connect() as connection:
        assert connection.execute("SELECT count(*) FROM kept").fetchone() == (0,)

    assert isinstance(each_provider, SupportsReplicaRebuild)
    with pytest.raises(ClusterError, match="primary itself"):
        each_provider.rebuild_replica(cluster.name, "pg1")
    cluster.node("pg1").control.stop("immediate")
    cluster.node("pg2").promote(30)
    each_provider.rebuild_replica(cluster.name, "pg1")
    assert cluster.roles() == {"pg1": "replica", "pg2": "primary"}
    assert each_provider.remove_replicas(cluster.name) == ["pg1"]
    alone = each_provider.find(cluster.name)
    assert alone is not None
    assert [node.name for node in alone.nodes] == ["pg2"]
    with alone.primary().connect() as connection:
        assert connection.execute("SELECT count(*) FROM pg_replication_slots").fetchone() == (0,)
    again = make_each(replicas=2, settings=settings)
    assert again.roles() == {"pg1": "replica", "pg2": "primary", "pg3": "replica"}

    for _ in range(2):
        each_provider.down(cluster.name, purge=True)
        assert each_provider.find(cluster.name) is None
        assert cluster.name not in each_provider.list_cluster_names()


def test_invalid_cluster_spec_is_refused_with_all_its_problems(each_provider: Provider) -> None:
    with pytest.raises(BadInput) as refused:
        each_provider.up(ClusterSpec(name="no/path", replicas=99, base_port=80, settings={"port": "1"}))
    assert len(refused.value.problems) == 4


def test_port_in_use_is_named_and_no_cluster_is_left(
    make_each: Callable[..., Cluster], each_provider: Provider
) -> None:
    with taken_port() as port, pytest.raises(ClusterError, match=f"port {port} is taken"):
        make_each(replicas=0, base_port=port)
    assert f"own-{os.getpid()}" not in each_provider.list_cluster_names(), "nothing is left half up"


def test_written_bytes_grows_by_200_mb_after_writing_200_mb(each_cluster: Cluster) -> None:
    """Wait up to 30 s for a sample that includes the write."""
    node = each_cluster.primary()
    assert isinstance(node.control, SupportsUsageMetrics)
    control: SupportsUsageMetrics = node.control
    if "written_bytes" in control.unmeasured_metrics:
        pytest.skip(control.unmeasured_metrics["written_bytes"])
    with node.connect() as connection:
        connection.execute("CHECKPOINT")
        row = connection.execute("SELECT current_setting('data_directory') || '/known_load'").fetchone()
        assert row is not None
        # Docker's readings are up to a second old, and the next may have been taken before it arrives.
        for _ in range(2):
            now_ns = time.monotonic_ns()
            before = _wait_for_usage(
                control, lambda usage, since=now_ns: (usage.read_at_ns or since) >= since
            ).written_bytes
        assert before is not None
        # Write through: what the kernel flushes counts for no container.
        connection.execute(
            "COPY (SELECT WHERE false)"
            f" TO PROGRAM 'dd if=/dev/zero bs=1000000 count=200 oflag=dsync of={row[0]} 2>/dev/null'"
        )
        after = _wait_for_usage(control, lambda usage: usage.written_bytes - before > 195 * 10**6)
        connection.execute(f"COPY (SELECT) TO PROGRAM 'rm {row[0]}'")
    assert after.written_bytes is not None
    assert after.written_bytes - before == pytest.approx(200e6, rel=0.05)


def _wait_for_usage(control: SupportsUsageMetrics, condition: Callable[..., bool], deadline_s: float = 30.0):  # type: ignore[no-untyped-def]
    """Return the first usage that meets a condition, or the last one before the deadline."""
    give_up = time.monotonic() + deadline_s
    while True:
        usage = control.read_resource_usage()
        if condition(usage) or time.monotonic() > give_up:
            return usage
        time.sleep(0.1)


def test_disk_usage_matches_pg_ls_waldir(each_cluster: Cluster) -> None:
    node = each_cluster.primary()
    assert isinstance(node.control, SupportsUsageMetrics)
    with node.connect() as connection:
        row = connection.execute("SELECT sum(size)::bigint FROM pg_ls_waldir()").fetchone()
    counted: Mapping[str, int] = node.control.disk_usage()
    assert row is not None
    assert counted["pg_wal_bytes"] == pytest.approx(row[0], rel=0.1)
    assert counted["data_directory_bytes"] > counted["pg_wal_bytes"] + 20 * MB


def test_changing_a_postmaster_setting_warns_or_restarts_the_server_on_request(each_cluster: Cluster) -> None:
    node = each_cluster.primary()

    def shown() -> str:
        return node.settings(["shared_buffers"])["shared_buffers"]

    before = shown()
    with warnings.catch_warnings(action="error"):
        node.configure({"work_mem": "9MB", "random_page_cost": 1.5, "shared_buffers": before})
    with pytest.warns(UserWarning, match=r"shared_buffers.*restart"):
        node.configure({"shared_buffers": "16MB"})
    assert shown() == before
    node.configure({"shared_buffers": "16MB"}, restart=True)
    assert shown() == "16MB"
    assert [row["state"] for row in each_cluster._read_pg_stat_replication()] == ["streaming"] * 2
    with pytest.raises(ClusterError, match="earlier settings"):
        node.configure({"shared_preload_libraries": "no_such_library"}, restart=True)
    assert shown() == "16MB"
    node.configure(dict.fromkeys(("work_mem", "random_page_cost", "shared_buffers")), restart=True)
    each_cluster.wait_streaming(30)


def test_up_heals_a_partition(each_provider: Provider, each_cluster: Cluster) -> None:
    each_cluster.partition("pg2")
    insert(each_cluster.primary())
    again = each_provider.up(ClusterSpec(name=each_cluster.name))
    again.wait_for_catchup()
    assert rows(again.node("pg2")) == 1
    if again.provider == "docker":
        with pytest.raises(ClusterError, match="NET_ADMIN"):
            again.delay("pg2", 5)

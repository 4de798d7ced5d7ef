"""The embedded provider on real servers: up, found again, more replicas, other settings, down."""

import contextlib
import json
import os
import re
import stat
from pathlib import Path

import psutil
import psycopg
import pytest
from fixtures.clusters import MakeCluster, server

from labkit._internal import paths
from labkit.clusters.capabilities import SupportsUsageMetrics
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers import startup_checks
from labkit.clusters.providers.embedded import state
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.system import local_ports, processes, procfs
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, WaitTimeout


def pids(cluster: Cluster) -> list[int | None]:
    return [server(cluster, node.name).pid() for node in cluster.nodes]


def test_new_cluster_has_a_unique_identifier_and_passwords_and_is_fsynced(
    initdb_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Replicas are file copies made without fsync, so their files must be synced afterwards."""
    synced: set[int] = set()
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.add(os.fstat(descriptor).st_ino))
    made, other = initdb_cluster(replicas=1, settings={"fsync": "on"}), initdb_cluster(name="other", replicas=0)
    identifiers = []
    for node in (*made.nodes, *other.nodes):
        with node.session() as connection:
            identifiers.append(connection.execute("SELECT system_identifier FROM pg_control_system()").fetchone())
    assert identifiers[0] == identifiers[1] != identifiers[2]
    verifiers = made.primary().sql("SELECT split_part(rolpassword, ':', 1) AS kind FROM pg_authid WHERE rolcanlogin")
    assert set(verifiers.kind) == {"SCRAM-SHA-256$4096"}, "JDBC requires 4096 iterations"
    ours, theirs = (set(state.read_passwords(paths.clusters_folder(), each.name).values()) for each in (made, other))
    assert not ours & theirs
    for node in made.nodes:
        assert node.settings(["fsync", "wal_keep_size", "wal_recycle"]) == {
            "fsync": "on",
            "wal_keep_size": "512MB",
            "wal_recycle": "on",
        }
    replica = server(made, "pg2").data_directory
    needed = [replica, replica / "standby.signal", replica / "postgresql.auto.conf", *replica.glob("base/*/[0-9]*")]
    assert [path for path in needed if path.stat().st_ino not in synced] == []


def test_primary_and_replica_config_files_have_the_same_settings() -> None:
    folder = paths.configs_folder() / "postgresql"
    read = {
        role: dict(re.findall(r"^(\w+) = (.*)$", (folder / role / "postgresql.conf").read_text("utf-8"), re.MULTILINE))
        for role in ("primary", "replica")
    }
    assert read["primary"] == read["replica"]
    assert read["primary"]["synchronous_commit"] == "on"
    assert read["primary"]["fsync"] == read["primary"]["full_page_writes"] == "on"


def test_app_role_can_use_rows_but_not_run_ddl_or_admin_commands(cluster: Cluster) -> None:
    node = cluster.primary()
    with node.connect() as admin:
        admin.execute("CREATE TABLE rows_of_the_app (id int)")
    try:
        with node.connect("app") as app:
            app.execute("INSERT INTO rows_of_the_app VALUES (1)")
            assert app.execute("SELECT id FROM rows_of_the_app").fetchall() == [(1,)]
            for forbidden in (
                "DROP TABLE rows_of_the_app",
                "TRUNCATE rows_of_the_app",
                "SELECT pg_promote()",
                "ALTER SYSTEM SET work_mem = '1MB'",
            ):
                with pytest.raises(psycopg.errors.InsufficientPrivilege):
                    app.execute(forbidden)
    finally:
        with node.connect() as admin:
            admin.execute("DROP TABLE rows_of_the_app")


def test_passwords_do_not_appear_in_state_logs_or_command_lines(cluster: Cluster) -> None:
    passwords = state.read_passwords(paths.clusters_folder(), "shared")
    file = paths.clusters_folder() / "shared" / "passwords.json"
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    seen = [(paths.clusters_folder() / "shared" / "cluster.json").read_text(encoding="utf-8")]
    for node in cluster.nodes:
        control = server(cluster, node.name)
        seen.append(control.state.log_file.read_text(encoding="utf-8"))
        process = processes.find_postmaster(control.state.data_directory)
        assert process is not None
        for member in processes.list_process_tree(process):
            with contextlib.suppress(psutil.NoSuchProcess):  # a backend whose session has just ended
                seen.append(" ".join(member.cmdline()))
        seen.append(repr(node))
    for password in passwords.values():
        assert not any(password in text for text in seen)


def test_servers_listen_on_loopback_only_and_do_not_run_as_root(cluster: Cluster) -> None:
    for node in cluster.nodes:
        process = processes.find_postmaster(server(cluster, node.name).state.data_directory)
        assert process is not None
        listening = {c.laddr for c in process.net_connections() if c.status == psutil.CONN_LISTEN}
        assert listening == {("127.0.0.1", node.port)}
        assert process.uids().effective != 0


@pytest.mark.usefixtures("small_clusters")
def test_up_starts_stopped_nodes_and_adds_replicas_but_never_removes_any(make_cluster: MakeCluster) -> None:
    first = make_cluster(replicas=1)
    first.node("pg2").control.stop()
    assert first.node("pg2").control.running() is False
    more = make_cluster(replicas=2)
    assert [row["application_name"] for row in more._read_pg_stat_replication()] == ["pg2", "pg3"]
    assert pids(more)[0] == pids(first)[0]
    with pytest.raises(ClusterError, match=r"2 replicas.*for 1.*labkit\.down\(.*purge=True\)"):
        make_cluster(replicas=1)
    with pytest.raises(ClusterError, match="base port 7000"):
        make_cluster(replicas=2, base_port=7000)
    assert None not in pids(more)


@pytest.mark.usefixtures("small_clusters")
def test_invalid_settings_leave_the_cluster_unchanged(make_cluster: MakeCluster) -> None:
    made = make_cluster(replicas=1)
    before = pids(made)
    for settings, words in (
        ({"work_mem": "many"}, 'invalid value for parameter "work_mem"'),
        ({"shared_buffers": "-1"}, "shared_buffers"),
        ({"no_such_setting": "1"}, 'unrecognized configuration parameter "no_such_setting"'),
        ({"max_connections": "20"}, "max_connections cannot change"),
    ):
        with pytest.raises(ClusterError, match=re.escape(words)):
            make_cluster(replicas=1, settings=settings)
    with pytest.raises(BadInput, match="port is chosen"):
        make_cluster(replicas=1, settings={"port": "1"})
    assert pids(make_cluster(replicas=1, settings={"work_mem": "6MB"})) == before, "work_mem needs only a reload"
    wait_until(lambda: all(node.settings(["work_mem"]) == {"work_mem": "6MB"} for node in made.nodes), 30, "the reload")


def test_new_cluster_with_invalid_settings_is_removed(make_cluster: MakeCluster) -> None:
    with pytest.raises(ClusterError, match="superuser_reserved_connections"):
        make_cluster(replicas=0, settings={"max_connections": "2"})
    assert not (paths.clusters_folder() / "own").exists()


def test_base_port_assigns_consecutive_ports(make_cluster: MakeCluster) -> None:
    free = {*local_ports.find_free_ports(len(local_ports.read_port_range()) // 2, 0, [])}
    base = next(port for port in sorted(free) if {port + 1, port + 2} <= free)
    assert [node.port for node in make_cluster(replicas=1, base_port=base).nodes] == [base, base + 1]
    assert [node.port for node in make_cluster(base_port=base).nodes] == [base, base + 1, base + 2]


@pytest.mark.usefixtures("small_clusters")
def test_data_of_another_major_version_is_refused(make_cluster: MakeCluster, provider: EmbeddedProvider) -> None:
    made = make_cluster(replicas=0)
    provider.down("own")
    marker = server(made, "pg1").state.data_directory / "PG_VERSION"
    marker.write_text("14\n", encoding="utf-8")
    with pytest.raises(ClusterError, match=r"pg1: .*PostgreSQL 14.*binaries"):
        make_cluster(replicas=0)


@pytest.mark.usefixtures("small_clusters")
def test_up_refuses_to_start_a_second_node_with_primary_data(make_cluster: MakeCluster) -> None:
    made = make_cluster(replicas=1)
    made.node("pg1").control.stop()
    made.node("pg2").promote(20)
    with pytest.raises(ClusterError, match=r"pg1 and pg2.*primary's data") as refused:
        make_cluster(replicas=1)
    (remedy,) = refused.value.remedies
    assert (remedy.verb, remedy.arguments["node"]) == ("rejoin", "pg1")
    assert made._find_non_replicating_nodes()["pg1"].remedy == remedy, "status says the same"
    assert made.node("pg1").control.running() is False


@pytest.mark.usefixtures("small_clusters")
def test_a_second_up_waits_for_the_first(make_cluster: MakeCluster, provider: EmbeddedProvider) -> None:
    provider.lock_deadline_s = 0.2
    with (
        startup_checks.lock_cluster(paths.clusters_folder(), "own", 0),
        pytest.raises(WaitTimeout, match="cluster own"),
    ):
        make_cluster()
    assert make_cluster(replicas=0).name == "own"


@pytest.mark.usefixtures("small_clusters")
def test_damaged_cluster_json_is_an_error_but_purge_still_works(
    make_cluster: MakeCluster, provider: EmbeddedProvider
) -> None:
    made = make_cluster(replicas=0)
    before = pids(made)
    (paths.clusters_folder() / "own" / "cluster.json").write_text("{", encoding="utf-8")
    for attempt in (make_cluster, lambda: provider.find("own"), lambda: provider.down("own")):
        with pytest.raises(ClusterError, match=r"cluster\.json cannot"):
            attempt()
    provider.down("own", purge=True)
    assert not (paths.clusters_folder() / "own").exists()
    assert not any(psutil.pid_exists(pid) for pid in before if pid)


def test_embedded_servers_admit_only_local_addresses(cluster: Cluster) -> None:
    for node in cluster.nodes:
        with node.session() as connection:
            rules = connection.execute("SELECT address FROM pg_hba_file_rules WHERE type <> 'local'").fetchall()
        assert {address for (address,) in rules} == {"samehost", "samenet"}
        assert node.settings(["listen_addresses"]) == {"listen_addresses": "127.0.0.1"}


def shared_memory(pid: int) -> list[Path]:
    """The files of a server's shared memory, as its processes have them mapped."""
    mapped: list[str] = []
    for each in processes.list_process_tree(psutil.Process(pid)):
        with contextlib.suppress(psutil.NoSuchProcess):  # of a connection that was just closed
            mapped += [found.path for found in each.memory_maps()]
    return [Path(path) for path in mapped if path.startswith("/dev/shm/PostgreSQL.")]


@pytest.mark.usefixtures("small_clusters")
def test_purge_leaves_neither_files_nor_processes(make_cluster: MakeCluster, provider: EmbeddedProvider) -> None:
    made = make_cluster(replicas=1)
    servers = Path(json.loads((paths.clusters_folder() / "own" / "cluster.json").read_text("utf-8"))["servers"])
    before = pids(made)
    shared = {file for pid in before if pid for file in shared_memory(pid)}
    assert shared or not procfs.HAS_PROCFS
    for node in made.nodes:
        server(made, node.name).kill()
    provider.down("own", purge=True)
    assert [file for file in shared if file.exists()] == []
    assert not servers.exists()
    assert not (paths.clusters_folder() / "own").exists()
    assert not any(psutil.pid_exists(pid) for pid in before if pid)
    assert provider.find("own") is None


@pytest.mark.skipif(not procfs.HAS_PROCFS, reason="elsewhere shared memory is not distinguished from private memory")
def test_memory_usage_includes_shared_buffers_filled_by_closed_connections(make_cluster: MakeCluster) -> None:
    node = make_cluster(replicas=0).primary()
    assert isinstance(node.control, SupportsUsageMetrics)
    control = node.control
    before = control.read_resource_usage().memory_bytes or 0

    def counted() -> bool:
        return (control.read_resource_usage().memory_bytes or 0) > before + 12 * 2**20

    with node.session() as connection:
        connection.execute("CREATE UNLOGGED TABLE wide (filler text)")
        connection.execute("INSERT INTO wide SELECT repeat('x', 1900) FROM generate_series(1, 8000)")  # 16 MB
        wait_until(counted, 30, "the table to be counted")  # without root, shared memory is read only periodically
    assert counted()

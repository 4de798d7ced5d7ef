"""Nodes that the user builds by hand: add_node, remove_node, Node.run, start with a signal, and the WAL archive."""

import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import psutil
import pytest
from fixtures.clusters import MakeCluster
from fixtures.process_state import filter_by_command, interrupt_process_start, is_gone
from psycopg.conninfo import conninfo_to_dict

import labkit
from labkit._internal import paths
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.server import get_embedded_server
from labkit.clusters.system import processes
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, Declined, WaitTimeout


def back_up(node: Node, source: Node, *options: str) -> None:
    conninfo = source.conninfo("replication")
    node.run("pg_basebackup", "-d", conninfo, "-D", node.data_directory, "-c", "fast", "--no-sync", *options)


def query(node: Node, statement: str) -> list[Any]:
    with node.session() as connection:
        return sorted(row[0] for row in connection.execute(statement))


def list_slots(node: Node) -> list[str]:
    return query(node, "SELECT slot_name FROM pg_replication_slots")


@pytest.mark.usefixtures("small_clusters")
def test_copy_of_a_replica_becomes_a_member_under_its_own_name(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=1)
    primary, replica = cluster.nodes
    record = paths.clusters_folder() / "own" / "cluster.json"
    record_before = record.read_text()
    cluster.synchronous("ANY", 1)
    cluster.delay(replica, 1)
    node = cluster.add_node("extra")
    assert cluster.add_node("extra") is node
    with pytest.raises(ClusterError, match="pg_basebackup"):
        node.start()
    back_up(node, replica)  # the copy has pg2's standby.signal, primary_conninfo and slot name
    with pytest.raises(ClusterError, match=r"(?s)not empty.*remove_node"):
        back_up(node, replica)
    with pytest.raises(ClusterError, match=r'slot "missing" does not exist'):
        node.start(settings={"primary_slot_name": "missing"})
    assert node.is_standalone
    node.configure({"primary_slot_name": None})
    wait_until(lambda: node in cluster.replicas(), 30, "the node to become a member")
    node.start(30)
    assert query(primary, "SELECT application_name FROM pg_stat_replication") == ["extra", "pg2"]

    cluster.partition(node)
    cluster.add_node("empty")  # adds a relay
    primary.sql("CREATE TABLE marks ()")
    cluster.wait_for_catchup()
    assert (cluster.partitioned(), query(node, "SELECT to_regclass('marks')")) == ({"extra"}, [None])

    cluster = labkit.up("own", replicas=1)
    assert [(n.name, n.is_standalone) for n in cluster.nodes[2:]] == [("extra", False), ("empty", True)]
    primary, replica, node, _ = cluster.nodes
    replica.repoint(node)
    for needed in (primary, node):
        with pytest.raises(Declined):
            cluster.remove_node(needed)
    replica.repoint(primary)
    node.repoint(primary)
    cluster.synchronous("ANY", 2)
    with pytest.raises(Declined, match="hang"):
        cluster.remove_node(node)
    cluster.synchronous("ANY", 1)
    for name in ("extra", "extra", "empty"):
        cluster.remove_node(name)
    assert list_slots(primary) == ["pg2"]
    assert [query(n, "SHOW synchronous_standby_names") for n in cluster.nodes] == [["ANY 1 (pg2)"], ["ANY 1 (pg1)"]]
    assert not node.data_directory.parent.exists()
    assert record.read_text() == record_before

    labkit.up("own", replicas=1).add_node("extra")  # through another Cluster object
    for use in (node.role, node.start, node.kill, node.log, lambda: node.url, lambda: cluster.remove_node(node)):
        with pytest.raises(ClusterError, match="has been removed"):
            use()


def test_subscriber_survives_down_and_takes_its_slot_along_when_removed(make_configured_cluster, caplog):
    cluster = make_configured_cluster(replicas=1, settings={"wal_level": "logical"})
    primary, subscriber = cluster.primary(), cluster.add_node("subscriber", initdb=True)
    assert cluster.add_node("subscriber", initdb=True) is subscriber
    for node in (primary, subscriber):
        node.sql("CREATE TABLE notes (id int PRIMARY KEY)")
    primary.sql("CREATE PUBLICATION notes FOR TABLE notes")
    subscriber.sql(f"CREATE SUBSCRIPTION feed CONNECTION '{primary.conninfo()}' PUBLICATION notes")
    primary.sql("REVOKE CONNECT ON DATABASE labkit FROM labkit_replication")  # as in a cluster of an earlier release
    labkit.down("own")

    cluster = labkit.up("own", replicas=1)
    primary, replica, subscriber = cluster.nodes
    primary.sql("INSERT INTO notes VALUES (1)")
    wait_until(lambda: query(subscriber, "SELECT id FROM notes") == [1], 60, "the row to arrive")
    assert {"feed", "pg2"} <= set(query(primary, "SELECT application_name FROM pg_stat_replication"))
    assert cluster.roles() == {"pg1": "primary", "pg2": "replica"}
    if int(cluster.version.split(".")[0]) >= 17:
        replica.sql("SELECT pg_sync_replication_slots()")
    with pytest.raises(Declined, match="subscriber"):
        labkit.up("own", replicas=1, manager="labkit")
    subscriber.sql(f"CREATE SUBSCRIPTION more CONNECTION '{replica.conninfo()}' PUBLICATION notes WITH (connect=off)")
    cluster.remove_node(replica)
    assert "subscriber subscribes to pg2" in caplog.text
    subscriber.stop()
    cluster.remove_node(subscriber)
    assert list_slots(primary) == []


def test_restored_server_reports_a_missed_target_and_leaves_its_source_alone(
    make_configured_cluster: MakeCluster,
) -> None:
    cluster = make_configured_cluster(replicas=0, settings={"archive_mode": "on"})
    primary, restored, archive = cluster.primary(), cluster.add_node("restored"), cluster.directory("archive")
    with pytest.raises(ClusterError, match="archive_command is empty"):
        cluster.wait_for_archive()
    primary.configure({"archive_command": f"cp %p {archive}/missing/%f"})
    with pytest.raises(ClusterError, match="No such file"):
        cluster.wait_for_archive()
    absent_standby = {"synchronous_standby_names": "pg1", "synchronous_commit": "local"}
    primary.configure({"archive_command": f"cp %p {archive}/%f", **absent_standby})
    back_up(restored, primary)
    assert not labkit.up("own", replicas=0).node("restored").control.running()
    primary.sql("CREATE TABLE orders AS SELECT generate_series(1, 100) AS id")
    cluster.wait_for_archive()

    restore = {"restore_command": f"cp {archive}/%f %p"}
    with pytest.raises(BadInput, match='signal="recovery"'):
        restored.start(settings=restore | {"recovery_target_name": "never"})
    with pytest.raises(ClusterError, match="no_such_setting"):
        restored.start(signal="recovery", settings=restore | {"no_such_setting": 1})
    with pytest.raises(ClusterError) as raised:
        restored.start(signal="recovery", settings=restore | {"recovery_target_name": "never"})
    assert "recovery ended before configured recovery target" in raised.value.reason
    primary.sql("INSERT INTO orders VALUES (101)")
    [target] = query(primary, "SELECT now()::text")
    primary.sql("DROP TABLE orders")
    cluster.wait_for_archive()
    for _ in range(2):
        restored.start(signal="recovery", settings=restore | {"recovery_target_time": target})
    with pytest.raises(ClusterError, match="already running"):
        restored.start(signal="standby")
    restored.sql("SET statement_timeout = '30s'; SET synchronous_commit = on; INSERT INTO orders VALUES (102)")
    assert query(restored, "SELECT count(*) FROM orders") == [102]
    assert restored.settings(["archive_mode", "cluster_name", "synchronous_standby_names"]) == {
        "archive_mode": "off",
        "cluster_name": "restored",
        "synchronous_standby_names": "",
    }
    assert cluster.primary() is primary
    with pytest.raises(ClusterError, match=r"(?s)remove_node.*-R"):
        restored.repoint(primary)

    standby = cluster.add_node("standby")
    back_up(standby, restored, "-R")
    assert "recovery_target_time" not in get_embedded_server(standby).read_auto_conf()
    get_embedded_server(standby).update_auto_conf({"recovery_target_time": target})  # as in a copy made with tar
    standby.start()
    restored.sql("INSERT INTO orders VALUES (103)")
    wait_until(lambda: query(standby, "SELECT count(*) FROM orders") == [103], 30, "the row on the standby")
    assert standby.role() == "replica"
    labkit.down("own", purge=True)
    assert (restored.control.running(), archive.exists()) == (False, False)


def test_pg_createsubscriber_turns_a_base_backup_into_a_subscriber(make_configured_cluster: MakeCluster) -> None:
    cluster = make_configured_cluster(replicas=0, settings={"wal_level": "logical"})
    primary, node = cluster.primary(), cluster.add_node("sub")
    if not get_embedded_server(node).has_program("pg_createsubscriber"):
        pytest.skip("needs PostgreSQL 17")
    primary.sql("CREATE TABLE orders (id int)")
    back_up(node, primary, "-R")
    command = ["pg_createsubscriber", "-D", str(node.data_directory), "-P", primary.conninfo()]
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # a socket's path must be short
        get_embedded_server(node).account.chown(Path(folder))
        node.run(*command, "--dry-run", f"--socketdir={folder}/")
        node.run(*command, *([] if get_embedded_server(node).socket_folder else ["-s", folder]))
    node.start()
    primary.sql("INSERT INTO orders VALUES (1)")
    wait_until(lambda: query(node, "SELECT id FROM orders") == [1], 30, "the row on the subscriber")


def test_run_keeps_passwords_off_the_command_line_and_out_of_errors(cluster: Cluster) -> None:
    node = cluster.primary()
    password = str(conninfo_to_dict(node.conninfo())["password"])
    print_own_command_line = r"\! ps -ww -o args= -p $PPID"
    for words in (["-d", node.conninfo()], [f"--dbname={node.url_for('admin')}"], [f"-d{node.conninfo()}"], []):
        output = node.run("psql", "-At", "-c", "SELECT current_user", "-c", print_own_command_line, *words)
        assert (output.split()[0], "psql" in output, password in output) == ("labkit_admin", True, False)
    for words in (["-d", node.conninfo(dbname="missing")], ["-d", f"{node.conninfo()} nonsense"], ["-c", password]):
        with pytest.raises(labkit.LabkitError) as raised:
            node.run("psql", *words)
        assert password not in str(raised.value)
    assert "\n" in repr(node.run("pg_controldata"))


def test_run_ends_its_program_at_the_deadline(cluster: Cluster) -> None:
    node = cluster.primary()
    with pytest.raises(WaitTimeout):
        node.run("psql", "-c", r"\! sleep 60", deadline_s=0.5)
    folder = str(node.data_directory.parent)
    wait_until(lambda: folder not in [p.info["cwd"] for p in psutil.process_iter(["cwd"])], 10, "sleep to exit")


def test_program_is_stopped_if_labkit_is_interrupted_while_starting_it(cluster):
    node = cluster.primary()
    with interrupt_process_start("sleep"):
        node.run("psql", "-c", r"\! sleep 60")


def test_sigterm_to_a_script_stops_the_program_that_it_runs(cluster):
    primary = f"from labkit.kit.up_down import find_cluster; find_cluster({cluster.name!r}).primary()"
    with subprocess.Popen([sys.executable, "-c", rf"{primary}.run('psql', '-c', r'\! sleep 60')"]) as script:
        try:
            parent = psutil.Process(script.pid)
            started = wait_until(lambda: filter_by_command(parent.children(), "psql -c"), 60, "psql to start")
        finally:
            script.terminate()
    assert script.returncode == -signal.SIGTERM
    assert all(map(is_gone, started))


def test_bad_arguments_are_refused(cluster: Cluster) -> None:
    node = cluster.replicas()[0]
    for name in ("", "../x", "Pg4", "a b", "replicas", "pg1", None):
        with pytest.raises(BadInput):
            cluster.add_node(name)  # type: ignore[arg-type]
    for name in ("", "..", "a/b", "it's"):
        with pytest.raises(BadInput):
            cluster.directory(name)
    for command in (["/bin/sh"], ["pg_dump -s"], ["pg_ctl", "start"], ["psql", None]):
        with pytest.raises(BadInput):
            node.run(*command)  # type: ignore[arg-type]
    for arguments in ({"signal": "recovery"}, {"signal": "replica"}, {"settings": {"port": 1}}):
        with pytest.raises(BadInput):
            node.start(**arguments)  # type: ignore[arg-type]
    with pytest.raises(ClusterError, match="archive_mode is off"):
        cluster.wait_for_archive()


def test_data_directory_has_the_settings_that_a_base_backup_needs(cluster: Cluster) -> None:
    node = cluster.primary()
    server = get_embedded_server(node)
    command = [str(server.binaries / "postgres"), "-D", str(node.data_directory), "-C", "max_connections"]
    result = processes.run_as_server_account(command, server.account, server.state.folder)
    assert result.stdout.split() == query(node, "SHOW max_connections")


def test_ordinary_user_builds_a_replica(student: Any) -> None:
    done = student.python(
        "import labkit\n"
        "cluster = labkit.up('byhand', replicas=0, settings={'fsync': 'off'})\n"
        "node, source = cluster.add_node('pg4'), cluster.primary().conninfo('replication')\n"
        "node.run('pg_basebackup', '-d', source, '-D', node.data_directory, '-RCS', 'pg4', '-c', 'fast', '-N')\n"
        "node.start()\n"
        "(cluster.directory('archive') / 'file').touch()\n"
        "print([replica.name for replica in cluster.replicas()])\n"
        "cluster.remove_node(node)\n"
    )
    assert (done.returncode, done.stdout.strip()) == (0, "['pg4']"), done.stderr

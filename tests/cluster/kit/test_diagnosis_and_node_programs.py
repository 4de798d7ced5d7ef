"""The wait events and the cascade of docs/python.md, and short forms of lab 5, with assertions on their results."""

import re
import time

import pytest
from installed import kit_programs

import labkit

(WAITS,) = kit_programs.read_programs("Find out why")
(CASCADE,) = kit_programs.read_programs("Build nodes by hand")
OWN_SAMPLE = """
retained = "SELECT slot_name, pg_current_wal_lsn() - restart_lsn AS bytes FROM pg_replication_slots"
with labkit.background_load(cluster, "insert", vus=4, sample={"retained WAL": retained}) as writes:
    time.sleep(3)
    cluster.replicas()[0].stop()
    time.sleep(5)
writes.run.plot(["throughput", "retained WAL"])
writes.run.samples("retained WAL")  # second, and the query's columns
"""
BASE_BACKUP = """
node = cluster.add_node("pg4")  # stopped, with a port and an empty data directory
source = cluster.primary().conninfo("replication")
node.run("pg_basebackup", "-d", source, "-D", node.data_directory, "-R", "-C", "-S", "pg4", "-c", "fast")
node.start()
labkit.load_test(cluster, "get-user", on=node).plot(["throughput", "cpu", "lag"])
cluster.remove_node(node)
"""
SUBSCRIPTION = """
cluster = labkit.up("logical", replicas=1, settings={"wal_level": "logical"})
primary = cluster.primary()
subscriber = cluster.add_node("subscriber", initdb=True)  # running, with labkit's roles and database
for node in (primary, subscriber):
    node.sql("CREATE TABLE notes (id bigserial PRIMARY KEY)")
primary.sql("CREATE PUBLICATION notes FOR TABLE notes")
subscriber.sql(f"CREATE SUBSCRIPTION notes CONNECTION '{primary.conninfo()}' PUBLICATION notes")

subscriber.sql("INSERT INTO notes VALUES (100)")  # will conflict
run = labkit.load_test(cluster, "INSERT INTO notes DEFAULT VALUES", rate=50, duration_s=5)
run.plot("lag")  # the subscriber's lag rises from the conflict on
subscriber.log("conflict|duplicate key")
"""
RECOVERY = """
cluster = labkit.up("pitr", replicas=0, settings={"archive_mode": "on"})
primary, restored, archive = cluster.primary(), cluster.add_node("restored"), cluster.directory("archive")
primary.configure({"archive_command": f"cp %p {archive}/%f"})
restored.run("pg_basebackup", "-d", primary.conninfo("replication"), "-D", restored.data_directory, "-c", "fast")

primary.sql("CREATE TABLE orders AS SELECT generate_series(1, 100) AS id")
before_drop = primary.sql("SELECT now()::text AS time").time[0]
primary.sql("DROP TABLE orders")
cluster.wait_for_archive()  # switches the WAL segment, and waits until it is archived

recovery = {"restore_command": f"cp {archive}/%f %p", "recovery_target_time": before_drop}
restored.start(signal="recovery", settings=recovery)
restored.sql("SELECT count(*) FROM orders")  # 100
"""

pytestmark = pytest.mark.usefixtures("lab_data")


def run_program(program, cluster=None):
    """Execute a program with lighter loads, and return its variables."""
    program = re.sub(r'("insert", vus=4)', r"\1, think_s=0.02", program)
    program = re.sub(r'("get-user", on=node|think_s=0.02)\)\.plot', r"\1, duration_s=2).plot", program)
    variables = {"labkit": labkit, "time": time, "cluster": cluster}
    exec(program, variables)
    return variables


def open_last_run():
    return labkit.open_run(max(labkit.runs(), key=lambda folder: folder.stat().st_mtime))


@pytest.fixture
def cluster():
    cluster = labkit.up("programs", replicas=2)
    labkit.seed(cluster, users=1000)
    yield cluster
    labkit.down("programs", purge=True)


@pytest.fixture
def own_clusters_are_removed():
    yield
    for name in ("logical", "pitr"):
        labkit.down(name, purge=True)


def test_main_wait_is_sync_rep_when_the_replicas_are_delayed(cluster):
    for replica in cluster.replicas():
        cluster.delay(replica, 50)
    run = run_program(WAITS, cluster)["run"]

    waits = run.waits().query("node == 'pg1'")
    sessions = waits.groupby("wait_event", observed=True).sessions.sum()
    assert sessions.idxmax() == "SyncRep"
    assert sessions["SyncRep"] > sessions.sum() / 2
    assert list(run.log().columns[:4]) == ["second", "node", "level", "message"]
    cluster.primary().sql("CHECKPOINT")
    assert cluster.primary().log("checkpoint").message.str.contains("checkpoint").all()
    assert not cluster.primary().log("checkpoint").empty


def test_retained_wal_rises_only_for_the_stopped_replica(cluster):
    run = run_program(OWN_SAMPLE, cluster)["writes"].run

    (stopped_s,) = labkit.frames.faults(run).second
    retained = run.samples("retained WAL").pivot_table(index="second", columns="slot_name", values="bytes")
    later = retained[retained.index > stopped_s + 1]
    assert later.pg2.is_monotonic_increasing
    assert later.pg2.iloc[-1] > later.pg2.iloc[0] > 0
    assert later.pg3.median() < later.pg2.median() / 2


def test_replica_from_pg_basebackup_serves_reads_and_leaves_nothing_behind(cluster):
    node = run_program(BASE_BACKUP, cluster)["node"]

    run = open_last_run()
    assert run.passed
    assert set(run.requests().node) == {"pg4"}
    assert set(run.resources().query("node == 'pg4'").role) == {"replica"}
    assert [node.name for node in cluster.nodes] == ["pg1", "pg2", "pg3"]
    assert set(cluster.primary().sql("SELECT slot_name FROM pg_replication_slots").slot_name) == {"pg2", "pg3"}
    assert not node.data_directory.exists()


def test_cascade_has_one_synchronous_replica_and_lag_for_both(cluster):
    run_program(CASCADE, cluster)

    replication = "SELECT application_name, sync_state FROM pg_stat_replication"
    assert cluster.node("pg1").sql(replication).to_numpy().tolist() == [["pg2", "sync"]]
    assert cluster.node("pg2").sql(replication).to_numpy().tolist() == [["pg3", "async"]]
    run = open_last_run()
    assert run.passed
    assert set(run.resources().dropna(subset="lag_bytes").node) >= {"pg2", "pg3"}


@pytest.mark.usefixtures("own_clusters_are_removed")
def test_subscriber_stops_at_the_conflict_and_its_lag_rises():
    variables = run_program(SUBSCRIPTION)
    cluster, subscriber = variables["cluster"], variables["subscriber"]

    assert cluster.primary().name == "pg1"
    assert subscriber.sql("SELECT max(id) FROM notes").iloc[0, 0] == 100
    assert subscriber.log("conflict|duplicate key").message.str.contains(r"\(id\)=\(100\)").any()
    lag = variables["run"].resources().query("node == 'subscriber'").lag_bytes.dropna()
    assert lag.iloc[-1] > lag.iloc[0]
    assert lag.iloc[-1] > 5000  # over 100 commits


@pytest.mark.quick
@pytest.mark.usefixtures("own_clusters_are_removed")
def test_point_in_time_recovery_returns_the_100_dropped_rows():
    variables = run_program(RECOVERY)

    assert variables["restored"].sql("SELECT count(*) FROM orders").iloc[0, 0] == 100
    assert variables["primary"].sql("SELECT to_regclass('orders') IS NULL").iloc[0, 0]
    assert variables["cluster"].replicas() == []

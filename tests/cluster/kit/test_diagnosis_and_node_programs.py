"""The wait events and the cascade of docs/python.md, a sampled query of slots, and a load on an added replica."""

import re
import time

import pytest
from installed import kit_programs

import labkit

(WAITS,) = kit_programs.read_programs("Find out why")
(CASCADE,) = kit_programs.read_programs("Build nodes by hand")

pytestmark = pytest.mark.usefixtures("lab_data")


def run_program(program, cluster):
    """Execute a program of the manual with lighter loads, and return its variables."""
    program = re.sub(r'("insert", vus=4)', r"\1, think_s=0.02", program)
    program = re.sub(r"(think_s=0.02)\)\.plot", r"\1, duration_s=2).plot", program)
    variables = {"labkit": labkit, "cluster": cluster}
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
    query = "SELECT slot_name, pg_current_wal_lsn() - restart_lsn AS bytes FROM pg_replication_slots"
    with labkit.background_load(cluster, "insert", vus=4, think_s=0.02, sample={"retained WAL": query}) as writes:
        time.sleep(3)
        cluster.node("pg2").stop()
        time.sleep(5)
    run = writes.run

    (stopped_s,) = labkit.frames.faults(run).second
    retained = run.samples("retained WAL").pivot_table(index="second", columns="slot_name", values="bytes")
    later = retained[retained.index > stopped_s + 1]
    assert later.pg2.is_monotonic_increasing
    assert later.pg2.iloc[-1] > later.pg2.iloc[0] > 0
    assert later.pg3.median() < later.pg2.median() / 2


@pytest.mark.quick
def test_replica_from_pg_basebackup_serves_reads_and_leaves_nothing_behind(cluster):
    node, source = cluster.add_node("pg4"), cluster.primary().conninfo("replication")
    node.run("pg_basebackup", "-d", source, "-D", node.data_directory, "-R", "-C", "-S", "pg4", "-c", "fast")
    node.start()
    run = labkit.load_test(cluster, "get-user", on=node, duration_s=2)
    run.plot(["throughput", "cpu", "lag"])
    cluster.remove_node(node)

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

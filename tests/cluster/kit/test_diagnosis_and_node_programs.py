"""The wait events and the cascade of docs/python.md, and a load on an added replica."""

import re

import pytest
from installed import kit_programs

import labkit

(WAITS,) = kit_programs.read_programs("Find out why")
(CASCADE,) = kit_programs.read_programs("Build nodes by hand")

pytestmark = pytest.mark.usefixtures("lab_data", "small_clusters")


def run_program(program, cluster):
    """Execute a program of the manual with lighter loads, and return its variables."""
    program = re.sub(r'("insert", vus=4)', r"\1, think_s=0.02", program)
    program = re.sub(r"(think_s=0.02)\)\.plot", r"\1, duration_s=2).plot", program)
    program = program.replace("vus=20, duration_s=5", "vus=20, duration_s=2")
    variables = {"labkit": labkit, "cluster": cluster}
    exec(program, variables)
    return variables


def open_last_run():
    return labkit.open_run(max(labkit.runs(), key=lambda folder: folder.stat().st_mtime))


@pytest.fixture
def cluster():
    yield labkit.up("programs", replicas=2)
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


@pytest.mark.quick
def test_replica_from_pg_basebackup_serves_reads_and_leaves_nothing_behind(cluster):
    node, source = cluster.add_node("pg4"), cluster.primary().conninfo("replication")
    node.run("pg_basebackup", "-d", source, "-D", node.data_directory, "-R", "-C", "-S", "pg4", "-c", "fast")
    node.start()
    run = labkit.load_test(cluster, "SELECT 1", on=node, rate=50, connections=2, duration_s=1.5, warmup_s=0)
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

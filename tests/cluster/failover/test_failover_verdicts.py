"""`cluster.failover()`, `labkit failover` and `FailoverSteps` reach the same verdict in the same state."""

import contextlib
import json
from functools import partial

import pytest
from fixtures.clusters import insert, restart, rows
from fixtures.command_line import on_own

from labkit.clusters import fault_injection, sql
from labkit.clusters.replication import replay_blockers
from labkit.failover import FailoverSteps, Refused, outcome
from labkit.failover.rules import SurveyedReplica

pytestmark = pytest.mark.usefixtures("small_clusters")
REFUSED = "refused"


def prepare(cluster, *, synchronous=True):
    if synchronous:
        cluster.synchronous("ANY", 1, "on")
    insert(cluster.node("pg1"))
    cluster.wait_for_catchup()
    return cluster.nodes


def commit_locally(node):
    with node.session() as session:
        session.execute("SET synchronous_commit = local")
        for _ in range(5):
            session.execute("INSERT INTO kept VALUES (0)")


def commit_without_replica(cluster, *, synchronous):
    pg1, pg2 = prepare(cluster, synchronous=synchronous)
    fault_injection.stop_wal_receiver(pg2)
    commit_locally(pg1)
    pg1.kill()


def partition_primary(cluster):
    pg1, _ = prepare(cluster, synchronous=False)
    cluster.partition(pg1)
    commit_locally(pg1)


def commit_beyond_recovery_target(cluster):
    pg1, pg2, *_ = prepare(cluster)
    with pg2.session() as session:
        sql.alter_system(session, "recovery_target_name", "target")
    restart(pg2)
    cluster.wait_streaming(20)
    pg2.configure({"recovery_min_apply_delay": "1h"})
    insert(pg1)
    pg1.sql("SELECT pg_create_restore_point('target')")
    insert(pg1, 5)
    pg1.kill()


def commit_after_manual_promotion(cluster):
    pg1, pg2, _ = prepare(cluster)
    pg2.promote()
    insert(pg1, 5)
    pg1.kill()


def call_method(cluster):
    return cluster.failover(old="pg1").name, cluster.lost_commits, cluster.unreplicated_commits


def run_steps(cluster):
    with contextlib.closing(FailoverSteps(cluster, "pg1")) as steps:
        return steps.run().name, cluster.lost_commits, cluster.unreplicated_commits


def run_command(_):
    done = on_own("failover", "--old", "pg1", "--json")
    if "nothing was promoted" in done.output:
        return REFUSED
    assert done.exit_code == 0, done.output
    return tuple(json.loads(done.stdout)[key] for key in ("primary", "lost_commits", "unreplicated_commits"))


# state -> its setup, and the verdict: the new primary, lost_commits and unreplicated_commits
STATES = {
    "asynchronous": (partial(commit_without_replica, synchronous=False), ("pg2", 5, 5)),
    "local commits": (partial(commit_without_replica, synchronous=True), ("pg2", 0, 5)),
    "partitioned": (partition_primary, ("pg2", 5, 5)),
}


@pytest.mark.parametrize(
    ("state", "fail_over"),
    [
        ("asynchronous", call_method),
        ("asynchronous", run_command),
        ("local commits", run_command),
        ("local commits", run_steps),
        ("partitioned", run_command),
        ("partitioned", run_steps),
    ],
)
def test_verdict_does_not_depend_on_the_entry_point(make_cluster, state, fail_over):
    """The method only wraps the steps, so each state needs one of the two."""
    set_up, expected = STATES[state]
    cluster = make_cluster(replicas=1)
    set_up(cluster)
    assert (fail_over(cluster), rows(cluster.primary())) == (expected, 1)


@pytest.mark.parametrize(
    ("replicas", "set_up"), [(1, commit_beyond_recovery_target), (2, commit_after_manual_promotion)]
)
def test_refusal_does_not_depend_on_the_entry_point(make_cluster, replicas, set_up):
    cluster = make_cluster(replicas=replicas)
    set_up(cluster)
    roles = cluster.roles()
    assert run_command(cluster) == REFUSED
    for fail_over in (call_method, run_steps):
        with pytest.raises(Refused):
            fail_over(cluster)
    assert cluster.roles() == roles


def test_resetting_the_recovery_target_keeps_every_commit(make_cluster):
    cluster = make_cluster(replicas=1)
    commit_beyond_recovery_target(cluster)
    cluster.node("pg2").sql("ALTER SYSTEM RESET recovery_target_name")
    restart(cluster.node("pg2"))
    assert (call_method(cluster), rows(cluster.primary())) == (("pg2", 0, 0), 7)


def test_replica_without_a_recovery_target_is_preferred(own_cluster):
    pg1, pg2, pg3 = own_cluster.nodes
    pg2.sql("ALTER SYSTEM SET recovery_target_name = 'never reached'")
    restart(pg2)
    own_cluster.wait_streaming(20)
    pg1.stop()
    assert own_cluster.failover() is pg3
    assert pg2.role() == "replica"


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_loss_that_no_rule_foresaw_is_found_after_the_promotion(make_cluster, monkeypatch, is_interrupted):
    cluster = make_cluster(replicas=1)
    commit_beyond_recovery_target(cluster)
    monkeypatch.setattr(replay_blockers, "RECOVERY_TARGET_SETTINGS", ())
    if is_interrupted:
        with pytest.raises(ZeroDivisionError):
            cluster.failover(on_promoted=lambda _: 1 / 0)
    assert (call_method(cluster), rows(cluster.primary())) == (("pg2", 5, 5), 2)


def test_partly_received_record_is_no_loss(own_cluster):
    commit_after_manual_promotion(own_cluster)
    pg1, pg2, _ = own_cluster.nodes
    with pg2.session() as session:
        ((fork_lsn,),) = session.execute("SELECT (pg_last_wal_replay_lsn() - '0/0')::bigint")
        survivor = SurveyedReplica("pg3", received=fork_lsn + 32, timeline=1)
        assert outcome.measure_discarded_wal(own_cluster, [survivor], pg1, pg2, session) is None


def test_advice_after_an_outdated_manual_promotion_keeps_every_commit(own_cluster):
    commit_after_manual_promotion(own_cluster)
    pg1, pg2, pg3 = own_cluster.nodes
    pg3.stop()
    with pytest.raises(Refused):
        own_cluster.failover(old=pg1)
    pg1.start()
    own_cluster.rejoin(pg2)
    assert rows(pg2) == 6


@pytest.mark.parametrize("has_crashed", [False, True])
def test_manually_promoted_node_rejoins_its_former_upstream(make_cluster, has_crashed):
    cluster = make_cluster(replicas=1)
    pg1, pg2 = prepare(cluster, synchronous=False)
    pg1.stop()
    pg2.sql("SELECT pg_promote()")
    cluster.rejoin(pg1)
    if has_crashed:
        fault_injection.stop_wal_receiver(pg1)
        commit_locally(pg2)
        pg2.kill()
        cluster.failover()
        cluster.rejoin(pg2)
    else:
        cluster.switchover(pg1)
    insert(pg1)
    cluster.wait_for_catchup()
    assert (pg2.role(), rows(pg2)) == ("replica", 2)


def test_a_manually_promoted_primary_needs_a_rejoin_after_its_own_failure(make_cluster):
    cluster = make_cluster(replicas=1)
    first, second = cluster.nodes
    cluster.wait_for_catchup()
    first.stop()
    second.sql("SELECT pg_promote()")
    cluster.rejoin(first)
    second.kill()
    assert cluster.failover() is first
    assert list(cluster._find_non_replicating_nodes()) == [second.name]


def test_adoption_is_refused_if_a_restart_hides_how_much_the_node_had_received(make_cluster, caplog):
    cluster = make_cluster(replicas=1)
    commit_without_replica(cluster, synchronous=True)
    cluster.node("pg2").promote()
    restart(cluster.node("pg2"))
    with pytest.raises(Refused):
        cluster.failover(old="pg1")
    cluster.failover(old="pg1", accept_data_loss=True)
    assert cluster.unreplicated_commits == 5
    assert "has lost" not in caplog.text


def test_loss_is_reported_although_its_final_check_fails(make_cluster):
    cluster = make_cluster(replicas=1)
    commit_without_replica(cluster, synchronous=False)

    def disconnect_labkit(kind, **_):
        if kind == "repoint":
            others = "application_name = 'labkit' AND pid <> pg_backend_pid()"
            cluster.node("pg2").sql(f"SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE {others}")

    with contextlib.closing(FailoverSteps(cluster, "pg1", log=disconnect_labkit)) as steps:
        steps.run()
    assert cluster.lost_commits == 5
    assert steps.outcome.warnings

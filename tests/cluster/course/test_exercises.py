"""The checks of every server exercise accept a correct solution and reject wrong ones."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from fixtures import command_line
from fixtures.command_line import invoke
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit._internal import paths
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.cluster_template import ClusterTemplate
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.waiting import wait_until
from labkit.course.exercises.live_cluster import EXERCISES
from labkit.course.exercises.live_cluster.exercise import read_unsolved_exercise, record_current_exercise
from labkit.errors import BadInput

NAME = "classroom"
NIGHT = "night"


@pytest.fixture(scope="module")
def servers(lab_data: Path, prepared: ClusterTemplate) -> Iterator[Cluster]:
    """Yield the cluster shared by exercises that keep their servers, and by the last one, which does not."""
    assert paths.clusters_folder().is_relative_to(lab_data)
    yield from new_servers(prepared, NAME)


@pytest.fixture
def night(lab_data: Path, prepared: ClusterTemplate) -> Iterator[Cluster]:
    """Yield a separate cluster for an exercise that begins with the loss of the primary."""
    assert paths.clusters_folder().is_relative_to(lab_data)
    yield from new_servers(prepared, NIGHT)


def new_servers(prepared: ClusterTemplate, name: str) -> Iterator[Cluster]:
    prepared.create_clone(paths.clusters_folder(), name)
    yield EmbeddedProvider().up(ClusterSpec(name))
    EmbeddedProvider().down(name, purge=True)


def run_checks(exercise: str, *answer: str, name: str = NAME) -> list[bool]:
    return command_line.judged(exercise, *answer, "--name", name)


def psql(node: Node, statement: str) -> Any:
    """Run a statement as a student would in psql, and return its first value."""
    with node.session() as connection:
        cursor = connection.execute(statement)  # type: ignore[call-overload]
        return cursor.fetchone()[0] if cursor.description else None


def alter_system(node: Node, **settings: str) -> None:
    for name, value in settings.items():
        psql(node, f"ALTER SYSTEM SET {name} = {value}")
    psql(node, "SELECT pg_reload_conf()")


@pytest.mark.before_release
def test_stale_replica_exercise_requires_the_node_name_and_its_missing_row_count(servers: Cluster) -> None:
    EXERCISES["find-the-stale-replica"].set_up_cluster(servers)
    rows = {node.name: psql(node, "SELECT count(*) FROM exercise") for node in servers.nodes}
    stale, fresh = sorted(servers.replicas(), key=lambda node: rows[node.name])
    missing = str(rows["pg1"] - rows[stale.name])
    assert run_checks("find-the-stale-replica", fresh.name, missing) == [False, True]
    assert run_checks("find-the-stale-replica", stale.name, "1") == [True, False]
    assert run_checks("find-the-stale-replica", stale.name, missing) == [True, True]
    asked = invoke("check", "find-the-stale-replica", "pg9", "many", "--name", NAME)
    assert asked.exit_code == 2
    assert "'pg9' is not" in asked.output
    assert "'many' is not" in asked.output
    psql(stale, "SELECT pg_wal_replay_resume()")


@pytest.mark.before_release
def test_replica_recovery_exercise_requires_a_permanent_replication_slot(servers: Cluster) -> None:
    EXERCISES["bring-a-replica-back"].set_up_cluster(servers)
    primary = servers.primary()
    with primary.session() as connection:
        (left,) = sql.list_physical_slots(connection)
    (lost,) = [node for node in servers.replicas() if node.name != left]
    assert run_checks("bring-a-replica-back") == [False, False]
    alter_system(lost, primary_slot_name="''", wal_receiver_create_temp_slot="on")
    assert run_checks("bring-a-replica-back") == [True, False]  # such a slot ends with the connection
    alter_system(lost, primary_slot_name=f"'{lost.name}'")
    wait_until(lambda: "does not exist" in lost.control.log_tail(3), 30, "the replica to be refused", lost)
    psql(primary, f"SELECT pg_create_physical_replication_slot('{lost.name}')")
    assert run_checks("bring-a-replica-back") == [True, True]


@pytest.mark.before_release
def test_exercise_on_surviving_a_replica_failure_requires_quorum_commit(servers: Cluster) -> None:
    EXERCISES["survive-a-replica"].set_up_cluster(servers)
    assert run_checks("survive-a-replica") == [True, False]
    alter_system(servers.primary(), synchronous_standby_names="'FIRST 1 (pg2, pg3)'")
    assert run_checks("survive-a-replica") == [
        False,
        True,
    ]  # pg3 takes over once pg2 is disconnected, not while it hangs
    alter_system(servers.primary(), synchronous_standby_names="'ANY 1 (pg2, pg3)'")
    assert run_checks("survive-a-replica") == [True, True]
    alter_system(servers.primary(), synchronous_standby_names="''")


@pytest.mark.before_release
def test_exercise_on_commit_visibility_requires_remote_apply_on_both_replicas(servers: Cluster) -> None:
    EXERCISES["be-seen-by-all"].set_up_cluster(servers)
    for replica in servers.replicas():
        replica.control.stop()
    assert run_checks("be-seen-by-all") == [False, True]  # no reader is left, and that does not solve it
    alter_system(servers.primary(), synchronous_standby_names="'ANY 2 (pg2, pg3)'")
    assert run_checks("be-seen-by-all") == [False, True]  # flushed on the replicas, but not yet visible
    alter_system(servers.primary(), synchronous_commit="remote_apply")
    assert run_checks("be-seen-by-all") == [True, True]
    assert "no commit returns" in invoke("check", "be-seen-by-all", "--name", NAME).output
    alter_system(servers.primary(), synchronous_commit="on", synchronous_standby_names="''")


@pytest.mark.before_release
def test_paused_replica_exercise_requires_load_balance_hosts_and_connect_timeout(servers: Cluster) -> None:
    EXERCISES["survive-a-pause"].set_up_cluster(servers)
    ports = ",".join(str(node.port) for node in servers.replicas())
    both = f"host=127.0.0.1,127.0.0.1 port={ports}"
    assert run_checks("survive-a-pause", f"{both} connect_timeout=2") == [False, True]
    assert run_checks("survive-a-pause", f"{both} load_balance_hosts=random") == [True, False]
    assert run_checks("survive-a-pause", f"{both} load_balance_hosts=random connect_timeout=2") == [True, True]
    for nonsense in ("host=127.0.0.1 port=1", "hosts=pg2,pg3"):
        refused = invoke("check", "survive-a-pause", nonsense, "--name", NAME)
        assert refused.exit_code == 2
        assert "connection string" in refused.output


@pytest.mark.before_release
def test_exercises_on_finding_and_following_the_primary_accept_only_complete_solutions(night: Cluster) -> None:
    EXERCISES["find-the-primary"].set_up_cluster(night)
    (replica,), primary = night.replicas(), night.primary()
    rows = str(psql(replica, "SELECT count(*) FROM exercise"))
    assert run_checks("find-the-primary", replica.name, rows, name=NIGHT) == [False, True]
    assert run_checks("find-the-primary", primary.name, "1", name=NIGHT) == [True, False]
    assert run_checks("find-the-primary", primary.name, rows, name=NIGHT) == [True, True]
    record_current_exercise(night, "follow-the-primary")  # which begins as this one does
    every = "host=127.0.0.1,127.0.0.1,127.0.0.1 port=" + ",".join(str(node.port) for node in night.nodes)
    assert run_checks("follow-the-primary", f"{every} connect_timeout=2", name=NIGHT) == [False, True, True]
    alone = f"host=127.0.0.1 port={primary.port} target_session_attrs=read-write"
    assert run_checks("follow-the-primary", alone, name=NIGHT) == [True, False, True]
    every += " target_session_attrs=read-write"
    assert run_checks("follow-the-primary", every, name=NIGHT) == [True, True, False]
    assert run_checks("follow-the-primary", f"{every} connect_timeout=2", name=NIGHT) == [True, True, True]
    ports = f"{primary.port},{replica.port},{night.node('pg1').port},{primary.port}"
    around = f"host={','.join(['127.0.0.1'] * 4)} port={ports} connect_timeout=2"
    assert run_checks("follow-the-primary", around, name=NIGHT) == [
        False,
        True,
        True,
    ]  # relies on the current host order


@pytest.mark.before_release
def test_hanging_commits_exercise_requires_repointing_the_synchronous_replica(night: Cluster) -> None:
    EXERCISES["have-commits-end"].set_up_cluster(night)
    (replica,), primary = night.replicas(), night.primary()
    assert run_checks("have-commits-end", name=NIGHT) == [False, True]
    assert psql(primary, "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"), "the client has gone"
    waits_for = primary.settings(["synchronous_standby_names"])
    alter_system(primary, synchronous_standby_names="''")
    assert run_checks("have-commits-end", name=NIGHT) == [True, False]
    primary.configure(waits_for)
    replica.repoint(primary)
    assert run_checks("have-commits-end", name=NIGHT) == [True, True]


@pytest.mark.before_release
def test_exercise_on_making_a_replica_promotable_requires_standby_signal(servers: Cluster) -> None:
    EXERCISES["make-it-promotable"].set_up_cluster(servers)
    assert run_checks("make-it-promotable") == [True, False]
    (broken,) = [node for node in servers.replicas() if "standby.signal" not in node.control.list_files(".")]
    broken.control.stop()
    broken.control.start()
    broken._wait_ready()
    assert run_checks("make-it-promotable") == [False]  # it came back as a second primary
    EmbeddedProvider().rebuild_replica(NAME, broken.name)
    broken.control.run_shell_script("rm standby.signal")
    assert run_checks("make-it-promotable") == [True, False]
    broken.control.write_file("standby.signal", "")
    assert run_checks("make-it-promotable") == [True, True]


def test_active_exercise_refuses_other_exercises_and_repair_commands(servers: Cluster) -> None:
    """One exercise's setup cannot solve another, and no labkit command solves any."""
    record_current_exercise(servers, "make-it-promotable")
    asked = invoke("check", "bring-a-replica-back", "--name", NAME)
    assert asked.exit_code == 2
    assert "make-it-promotable; `labkit exercise bring-a-replica-back --discard" in asked.output
    kept = invoke("exercise", "bring-a-replica-back", "--name", NAME)
    assert kept.exit_code == 2
    assert f"`labkit exercise bring-a-replica-back --discard --name {NAME}`" in kept.output
    assert all(node.control.running() for node in servers.nodes)
    with pytest.raises(BadInput, match=r"2 servers.*with 3"):
        EXERCISES["make-it-promotable"].require_prepared_cluster(servers._without("pg3"))
    for words in (["failover"], ["rejoin", "pg2"], ["replicas", "rebuild"], ["replicas", "clean", "--purge"]):
        refused = invoke(*words, "--name", NAME)
        assert refused.exit_code == 2
        assert "exercise make-it-promotable" in refused.output
        assert "by hand" in refused.output


def test_interrupted_exercise_setup_advises_starting_again(servers: Cluster) -> None:
    def interrupted(_: Cluster) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        replace(EXERCISES["make-it-promotable"], prepare=interrupted).set_up_cluster(servers)
    refused = invoke("check", "make-it-promotable", "--name", NAME)
    assert refused.exit_code == 2
    assert f"set up; `labkit exercise make-it-promotable --name {NAME}`" in refused.output
    assert f"`labkit exercise EXERCISE --name {NAME}`" in invoke("failover", "--name", NAME).output


def test_manual_promotion_exercise_requires_one_primary_with_all_rows_and_a_replica(servers: Cluster) -> None:
    """This test must be last, because it kills the shared cluster's primary."""
    EXERCISES["promote-by-hand"].set_up_cluster(servers)
    assert "fix it" in invoke("status", "--name", NAME).output
    assert run_checks("promote-by-hand") == [False]
    lost = servers.node("pg1")
    lost.control.start()
    lost._wait_ready()
    assert run_checks("promote-by-hand") == [True, False, True, True]  # as if it had come back
    lost.control.stop("immediate")
    behind, best = sorted(servers.replicas(), key=lambda node: node.lsn().received or 0)
    psql(best, "SELECT pg_promote()")
    assert run_checks("promote-by-hand") == [True, True, True, False]
    source = conninfo_to_dict(behind.source(best))
    del source["application_name"]
    either = {"host": "127.0.0.1,127.0.0.1", "port": f"{lost.port},{best.port}", "target_session_attrs": "read-write"}
    behind.configure({"primary_conninfo": make_conninfo("", **source | either), "primary_slot_name": None})
    psql(best, "INSERT INTO exercise VALUES (1000, 'does it take writes?')")
    assert read_unsolved_exercise(servers)
    assert run_checks("promote-by-hand") == [True, True, True, True]
    assert not read_unsolved_exercise(servers)
    psql(best, "DELETE FROM exercise WHERE id = 399")  # as if the other one had been promoted
    assert run_checks("promote-by-hand") == [True, True, False, True]
    psql(behind, "SELECT pg_promote()")
    assert run_checks("promote-by-hand") == [False]

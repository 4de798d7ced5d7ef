"""Claims about PostgreSQL that the lessons make and that no experiment demonstrates."""

import contextlib
import re

import psycopg
import pytest
from fixtures.clusters import MakeCluster, insert, rows, write_wal

from labkit._internal.lsn import parse_lsn
from labkit.clusters import fault_injection, sql
from labkit.clusters.capabilities import SupportsOfflineFileAccess
from labkit.clusters.waiting import wait_until

pytestmark = pytest.mark.before_release
WAITING = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


def test_commit_waiting_for_a_standby_keeps_its_lock_after_the_client_disconnects(make_cluster: MakeCluster) -> None:
    """Lesson 10. statement_timeout does not end the wait. A cancel does, and the row is committed without a replica."""
    cluster = make_cluster(replicas=1)
    primary, replica = cluster.nodes
    cluster.synchronous("ANY", 1, "on", deadline_s=20)
    with primary.connect() as other:
        other.execute("CREATE TABLE account AS SELECT 1 AS n")
        replica.control.stop()
        with contextlib.closing(primary.connect()) as leaving:
            leaving.execute("SET statement_timeout = '1s'")
            leaving.pgconn.send_query(b"UPDATE account SET n = 2")
            waiting = wait_until(lambda: other.execute(WAITING).fetchone(), 20, "the commit to wait")
        other.execute("SET lock_timeout = '1500ms'")
        with pytest.raises(psycopg.errors.LockNotAvailable):
            other.execute("UPDATE account SET n = 3")
        other.execute("SELECT pg_cancel_backend(%s)", waiting)
        wait_until(lambda: other.execute("SELECT n FROM account").fetchone() == (2,), 20, "the commit to be seen")


def test_restarted_replica_underreports_received_lsn_and_is_promotable_while_paused(make_cluster: MakeCluster) -> None:
    """Lesson 11."""
    cluster = make_cluster(replicas=1)
    primary, replica = cluster.nodes
    write_wal(primary, 100)
    cluster.wait_for_catchup(20)
    had = replica.lsn().replayed or 0
    fault_injection.inject_fault(primary, "kill")
    replica.control.stop()
    replica.control.start()
    replica._wait_ready(30)
    wait_until(lambda: (replica.lsn().replayed or 0) >= had, 20, "the replay to end", replica)
    assert (replica.lsn().received or 0) < had
    with replica.session() as connection:
        connection.execute("SELECT pg_wal_replay_pause()")
        state = "SELECT pg_get_wal_replay_pause_state()"
        wait_until(lambda: connection.execute(state).fetchone() == ("paused",), 20, "the pause", replica)
        assert connection.execute("SELECT pg_promote(true, 30)").fetchone() == (True,)


def test_replica_restores_removed_wal_from_an_archive(make_cluster: MakeCluster) -> None:
    """Lesson 06."""
    cluster = make_cluster(replicas=1)
    primary, replica = cluster.nodes
    assert isinstance(primary.control, SupportsOfflineFileAccess)
    archive = f"{primary.control.data_directory_path}/../archive"
    replica.configure({"primary_slot_name": ""})
    replica.control.stop()
    primary.configure({"wal_keep_size": "0"})
    with primary.session() as connection:
        sql.drop_slot(connection, replica.name)
        for _ in range(2):
            connection.execute("SELECT pg_logical_emit_message(true, 'filler', 'x'), pg_switch_wal()")
        connection.execute(f"COPY (SELECT) TO PROGRAM 'cat >/dev/null; cp -r pg_wal {archive}'")
        connection.execute("CHECKPOINT")
    replica.control.start()
    replica._wait_ready(30)
    wait_until(lambda: "has already been removed" in replica.control.log_tail(), 20, "it to be refused", replica)
    replica.configure({"restore_command": f"cp {archive}/%f %p"})
    cluster.wait_for_catchup(30)


def test_a_replica_shows_a_commit_that_the_primary_still_hides(make_cluster: MakeCluster) -> None:
    """Lesson 07: why no token helps a session that falls back to the primary."""
    cluster = make_cluster()
    primary, replica, other = cluster.nodes
    cluster.synchronous("ANY", 2, "on", deadline_s=20)
    insert(primary)
    cluster.wait_for_catchup(20)
    other.control.stop()
    with contextlib.closing(primary.connect()) as waiting:
        waiting.pgconn.send_query(b"INSERT INTO kept VALUES (2)")
        wait_until(lambda: rows(replica) == 2, 20, "the commit to be replayed", replica)
        assert rows(primary) == 1


def test_clean_shutdown_sends_all_wal_only_to_connected_replicas(own_cluster) -> None:
    """The glossary's entry on switchover: the shutdown checkpoint's LSN distinguishes the two cases."""
    primary, connected, away = own_cluster.nodes
    fault_injection.stop_wal_receiver(away)
    insert(primary, 5)
    primary.control.stop("fast")
    control_data = primary.control.run_program("pg_controldata", primary.control.data_directory_path)
    checkpoint = parse_lsn(re.search(r"Latest checkpoint location: +(\S+)", control_data)[1])
    assert away.lsn().highest_lsn < checkpoint < connected.lsn().highest_lsn

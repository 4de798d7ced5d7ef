"""`wait_for_catchup` names the recovery conflict that blocks a replica's replay."""

import pytest

from labkit.clusters import sql
from labkit.clusters.replication import replay_blockers
from labkit.clusters.waiting import wait_until
from labkit.errors import WaitTimeout

pytestmark = pytest.mark.usefixtures("small_clusters")
STARTUP_WAIT = "SELECT wait_event FROM pg_stat_activity WHERE backend_type = 'startup'"


def time_out(cluster, wait_event):
    """Return the error of `wait_for_catchup` once replay has reached `wait_event`."""
    with cluster.primary().session() as connection:
        sql.flush_wal(connection)
    (replica,) = cluster.replicas()
    wait_until(lambda: replica.sql(STARTUP_WAIT).wait_event[0] == wait_event, 30, wait_event, replica)
    with pytest.raises(WaitTimeout) as raised:
        cluster.wait_for_catchup(0.1)
    return raised.value


def test_timeout_names_a_lock_holder_or_else_the_kind_of_conflict(make_cluster):
    cluster = make_cluster(replicas=1)
    primary, replica = cluster.nodes
    replica.configure({"max_standby_streaming_delay": "-1", "hot_standby_feedback": "off"})
    primary.sql("CREATE TABLE notes WITH (autovacuum_enabled = off) AS SELECT generate_series(1, 10) AS id")
    cluster.wait_for_catchup()

    with replica.connect() as reader, replica.connect() as bystander:
        reader.execute("BEGIN; TABLE notes")
        bystander.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        primary.sql("BEGIN; LOCK notes; COMMIT")
        error = time_out(cluster, "relation")
        assert f"session {reader.info.backend_pid} " in error.reason
        assert f"session {bystander.info.backend_pid} " not in error.reason
        replica.sql(error.remedy.arguments["statement"])
        cluster.wait_for_catchup()
        reader.close()

        primary.sql("DELETE FROM notes WHERE id = 1")
        primary.sql("VACUUM notes")
        error = time_out(cluster, "RecoveryConflictSnapshot")
        assert "snapshot" in error.reason
        assert f"session {bystander.info.backend_pid} " not in error.reason
    cluster.wait_for_catchup()

    primary.sql("BEGIN; INSERT INTO notes VALUES (0); ROLLBACK")  # No snapshot needs an aborted row.
    primary.sql("CREATE TABLE flushed ()")
    cluster.wait_for_catchup()
    with replica.connect() as reader:
        reader.execute("BEGIN; DECLARE pinning CURSOR FOR TABLE notes; FETCH pinning")
        primary.sql("VACUUM notes")
        assert "buffer pin" in time_out(cluster, "BufferPin").reason
    cluster.wait_for_catchup()


def test_lookup_gives_up_behind_a_lock_on_a_catalog(make_cluster):
    cluster = make_cluster(replicas=0)
    with cluster.primary()._own_session() as connection, cluster.primary().connect() as holder:
        holder.execute("BEGIN; LOCK pg_authid")
        assert replay_blockers.explain_observed_conflict(connection, "pg1") is None
        holder.execute("ROLLBACK")
        assert sql.read_role(connection) == "primary"

"""The steps before a kill: `cluster.disconnect`, and a background load's `wait_for_commit_at_risk`."""

import time
from types import SimpleNamespace

import pytest

import labkit
from labkit.clusters.replication import disconnection
from labkit.errors import Declined
from labkit.kit import waiting_commits

pytestmark = pytest.mark.usefixtures("lab_data", "small_clusters")
WAITING = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


def list_disconnected(cluster):
    return [node.name for node in cluster.nodes if disconnection.is_disconnected(node)]


@pytest.fixture
def trio(own_cluster):
    for replica in own_cluster.replicas():
        replica.configure({"wal_retrieve_retry_interval": "100ms"})  # for a fast reconnection
    return own_cluster


def test_replicas_are_reconnected_only_if_the_block_fails(trio):
    with pytest.raises(KeyboardInterrupt), trio.disconnect(trio.replicas()):  # noqa: PT012
        assert list_disconnected(trio) == ["pg2", "pg3"]
        raise KeyboardInterrupt
    assert not list_disconnected(trio)
    with pytest.raises(Declined, match="a primary cannot"), trio.disconnect(["pg2", "pg1"]):
        pass
    assert (list_disconnected(trio), trio.roles()["pg1"]) == ([], "primary")
    with trio.disconnect("pg2"), trio.disconnect(trio.node("pg3")), trio.disconnect([]):
        pass
    assert list_disconnected(trio) == ["pg2", "pg3"]


def test_a_replica_that_cannot_be_disconnected_is_stopped_unless_commits_are_synchronous(trio, capsys):
    primary, replica = trio.primary(), trio.node("pg3")
    slot = "too_long_for_a_prefix_".ljust(63, "x")
    primary.sql(f"SELECT pg_create_physical_replication_slot('{slot}', true)")
    replica.configure({"primary_slot_name": slot})
    with trio.disconnect(trio.replicas()):
        assert (list_disconnected(trio), trio.roles()["pg3"]) == (["pg2"], None)
    assert trio.roles()["pg3"] == "replica"
    trio.node("pg2").reconnect()
    trio.synchronous("ANY", 1)
    with trio.disconnect([replica]):
        assert trio.roles()["pg3"] == "replica"
    assert "pg3 could not be disconnected" in capsys.readouterr().out


def test_an_asynchronous_kill_loses_acknowledged_writes(trio):
    with labkit.background_load(trio, "insert", rate=20, connections=2) as writes, trio.disconnect(trio.replicas()):
        writes.wait_for_commit_at_risk()
        trio.primary().kill()
    assert labkit.audit(writes.run, on=trio.failover(accept_data_loss=True)).lost >= 10


def test_a_synchronous_kill_waits_for_a_slow_commit(trio):
    primary = trio.primary()
    primary.sql("CREATE TABLE slow (id int)")
    trio.synchronous("ANY", 1)
    script = "INSERT INTO slow SELECT 1 FROM pg_sleep(2)"
    with labkit.background_load(trio, script, vus=1) as writes, trio.disconnect(trio.replicas()):
        writes.wait_for_commit_at_risk()
        assert len(primary.sql(WAITING)) == 1
        primary.kill()


def test_the_kill_is_not_delayed_until_the_lag_would_stop_a_failover(make_cluster, monkeypatch):
    pauses = []

    def write_wal(seconds):
        pauses.append(seconds)
        primary.sql("SELECT pg_logical_emit_message(true, 'test', repeat('x', 3000000))")

    monkeypatch.setattr(waiting_commits, "time", SimpleNamespace(monotonic=time.monotonic, sleep=write_wal))
    primary = make_cluster(replicas=0).primary()
    waiting_commits.wait_for_waiting_commit(primary)
    assert 2 <= len(pauses) <= 5  # 3 MB each, and a failover allows 16 MiB


def test_the_kill_is_not_delayed_by_wait_events_that_cannot_be_read(make_cluster, monkeypatch):
    pauses = []
    monkeypatch.setattr(waiting_commits, "time", SimpleNamespace(monotonic=time.monotonic, sleep=pauses.append))
    primary = make_cluster(replicas=0).primary()
    primary.sql("CREATE ROLE plain")
    as_plain_role = SimpleNamespace(_own_session=lambda: primary._own_session(options="-c role=plain"))
    waiting_commits.wait_for_waiting_commit(as_plain_role)
    primary.sql("GRANT pg_monitor TO plain; REVOKE SELECT ON pg_stat_activity FROM PUBLIC")
    waiting_commits.wait_for_waiting_commit(as_plain_role)
    assert len(pauses) == 2
    assert max(pauses) <= 1

"""Temporary clusters as an application's tests use them: URLs, faults, failover and reset."""

import asyncio
import contextlib
import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import asyncpg
import psycopg
import pytest
from fixtures.clusters import data_in, folder_for_servers, in_memory, lose_disk, server

import labkit
from labkit import BadInput, ClusterError, Node, Refused, TemporaryCluster
from labkit.clusters import fault_injection
from labkit.clusters.relays import control
from labkit.clusters.replication import sync_replication
from labkit.clusters.waiting import wait_until
from labkit.errors import WaitTimeout
from labkit.failover import FailoverSteps, progress_journal

ORDER, ORDERS, NODE_NAME = "INSERT INTO orders VALUES (1)", "TABLE orders", "SHOW cluster_name"
STANDBY_NAMES = "SHOW synchronous_standby_names"
HEALTHY_ROLES = {"pg1": "primary", "pg2": "replica", "pg3": "replica"}
DJANGO = """
import json, sys, django
from django.conf import settings
settings.configure(DATABASES={"default": json.load(sys.stdin)}, INSTALLED_APPS=["django.contrib.contenttypes"])
django.setup()
from django.contrib.contenttypes.models import ContentType
from django.db import connection
from django.test.runner import DiscoverRunner
runner = DiscoverRunner(verbosity=0)
made = runner.setup_databases()
print(connection.settings_dict["NAME"], ContentType.objects.count())
runner.teardown_databases(made)
"""


def query(url: str, statement: str) -> list[Any]:
    """Execute a statement and return the first column of its result."""
    with psycopg.connect(url, autocommit=True, connect_timeout=20) as connection:
        cursor = connection.execute(statement.encode())
        return [row[0] for row in cursor] if cursor.description else []


@pytest.fixture(scope="module")
def temporary_for_module() -> Iterator[TemporaryCluster]:
    with folder_for_servers(in_memory()) as folder, data_in(folder), labkit.cluster() as made:
        query(made.url, "CREATE TABLE orders (n int)")
        made.snapshot()
        yield made


@pytest.fixture
def temporary(temporary_for_module: TemporaryCluster) -> TemporaryCluster:
    """A primary and two replicas with the empty table `orders`, to do anything to."""
    temporary_for_module.reset()
    return temporary_for_module


def test_urls_work_with_asyncpg_sqlalchemy_and_django(temporary: TemporaryCluster) -> None:
    import sqlalchemy
    from sqlalchemy.ext.asyncio import create_async_engine

    async def by_asyncpg() -> list[object]:
        connection, engine = await asyncpg.connect(url), create_async_engine(url.sqlalchemy("asyncpg"))
        async with engine.connect() as other:
            found = [await connection.fetchval(NODE_NAME), await other.scalar(sqlalchemy.text(NODE_NAME))]
        await connection.close()
        await engine.dispose()
        return found

    for url, name in ((temporary.url, "pg1"), (temporary.node("pg3").url, "pg3")):
        assert asyncio.run(by_asyncpg()) == [name, name]
        with sqlalchemy.create_engine(url.sqlalchemy(), poolclass=sqlalchemy.NullPool).connect() as connection:
            assert connection.scalar(sqlalchemy.text(NODE_NAME)) == name
    given = json.dumps(temporary.url.django())
    ran = subprocess.run([sys.executable, "-W", "error", "-c", DJANGO], input=given, capture_output=True, text=True)
    assert (ran.stdout, ran.stderr) == ("test_labkit 1\n", "")
    assert query(temporary.url, "SHOW is_superuser") + query(temporary.admin_url, "SHOW is_superuser") == ["off", "on"]


def test_sync_replication_can_be_set_without_waiting_while_replicas_are_down(temporary: TemporaryCluster) -> None:
    for name in ("pg2", "pg3"):
        temporary.node(name).kill()
    temporary.synchronous("ANY", 1, wait=False)
    wait_until(lambda: query(temporary.url, STANDBY_NAMES) == ["ANY 1 (pg2, pg3)"], 20, "the setting")


def test_a_failover_without_a_fence_leaves_two_primaries(temporary: TemporaryCluster) -> None:
    temporary.partition("pg1")
    assert temporary.failover("pg3", fence=False, accept_data_loss=True).name == "pg3"
    assert temporary.roles() == HEALTHY_ROLES | {"pg3": "primary"}
    query(temporary.node("pg1").url, ORDER)
    assert "1 commit" in temporary.rejoin("pg1")
    assert query(temporary.node("pg1").url, ORDERS) == []


@pytest.mark.parametrize("faults", [("kill", "partition"), ("freeze",)], ids=" then ".join)
def test_failovers_keep_synchronous_commits_and_the_cluster_url_follows_the_primary(
    temporary: TemporaryCluster, faults: tuple[str, ...]
) -> None:
    temporary.synchronous("ANY", 1)
    orders = []
    for fault in faults:
        old = temporary.primary()
        query(temporary.url, ORDER)
        orders.append(1)
        temporary.partition(old) if fault == "partition" else getattr(old, fault)()
        new = temporary.failover()
        assert (old.control.running(), temporary.lost_commits) == (False, 0)
        assert (query(temporary.url, NODE_NAME), query(new.url, ORDERS)) == ([new.name], orders)
        temporary.rejoin(old)
        assert query(new.url, "SHOW synchronous_standby_names")[0].startswith("ANY 1")
    temporary.wait_for_catchup()
    assert query(old.url, ORDERS) == orders


def test_a_failover_to_a_replica_that_lags_is_refused_until_the_loss_is_accepted(
    temporary: TemporaryCluster, caplog: pytest.LogCaptureFixture
) -> None:
    first, second, third = temporary.nodes
    fault_injection.stop_wal_receiver(third)
    query(temporary.url, ORDER)
    temporary._without("pg3").wait_for_catchup()
    temporary.partition(first)
    with pytest.raises(Refused, match=r"WAL less than pg2.*data that pg3 lacks.*choose pg2"):
        temporary.failover(third)
    assert (temporary.roles(), query(temporary.url, ORDERS)) == (HEALTHY_ROLES, [1])
    assert temporary.failover(third, accept_data_loss=True) is third
    assert temporary.lost_commits
    assert "pg3 has lost" in caplog.text
    assert "discarded" in temporary.rejoin(second)
    assert query(second.url, ORDERS) == []


def test_nodes_are_partitioned_healed_and_delayed_individually(temporary: TemporaryCluster) -> None:
    _, second, third = temporary.nodes
    temporary.partition(second)
    temporary.partition(third)
    query(temporary.url, ORDER)
    temporary.heal(third)
    temporary.wait_for_catchup()
    assert (query(second.url, ORDERS), query(third.url, ORDERS)) == ([], [1])
    temporary.heal(second)
    temporary.delay(second, 300)
    began = time.monotonic()
    query(temporary.url, ORDER)
    temporary.wait_for_catchup()
    assert time.monotonic() - began >= 0.3
    assert query(second.url, ORDERS) == [1, 1]


def test_partitioned_replica_is_not_promoted_and_needs_a_rejoin(temporary: TemporaryCluster) -> None:
    temporary.partition("pg2")
    temporary.node("pg1").kill()
    assert temporary.failover().name == "pg3"
    query(temporary.url, ORDER)
    temporary.heal("pg2")
    with pytest.raises(ClusterError, match=r"follows pg1.*cluster\.rejoin\('pg2'\)"):
        temporary.wait_for_catchup()
    temporary.rejoin("pg2")
    temporary.wait_for_catchup()
    assert query(temporary.node("pg2").url, ORDERS) == [1]


def test_switchover_loses_nothing_and_leaves_the_cluster_healthy(temporary: TemporaryCluster) -> None:
    temporary.delay("pg3", 50)
    query(temporary.url, ORDER)
    assert temporary.switchover("pg3") is temporary.primary() is temporary.node("pg3")
    assert query(temporary.url, ORDERS) == [1]
    assert [lag.state for lag in temporary.lag()] == ["streaming", "streaming"]


def test_commits_made_before_enabling_synchronous_replication_survive_failover(temporary: TemporaryCluster) -> None:
    temporary.delay("pg1", 700)
    query(temporary.url, ORDER)
    temporary.synchronous("ANY", 1)
    temporary.partition("pg1")
    temporary.failover()
    assert (query(temporary.url, ORDERS), temporary.lost_commits) == ([1], 0)


@pytest.mark.parametrize("interrupted", [False, True])
def test_commits_from_before_a_rejoin_are_kept_or_the_failover_is_refused(
    temporary: TemporaryCluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, interrupted: bool
) -> None:
    def after_a_late_commit(*arguments: Any) -> None:
        if interrupted:
            temporary.partition("pg2")
        else:
            temporary.delay("pg2", 300)
        query(temporary.url, f"SET synchronous_commit = local; {ORDER}")
        if interrupted:
            raise InterruptedError
        wait_until_enforced(*arguments)

    temporary.synchronous("ANY", 2)
    temporary.primary().kill()
    temporary.failover("pg2", accept_data_loss=True)
    assert "ANY 1 instead of ANY 2" in caplog.text
    wait_until_enforced = sync_replication.wait_until_enforced
    monkeypatch.setattr(sync_replication, "wait_until_enforced", after_a_late_commit)
    with contextlib.suppress(InterruptedError):
        temporary.rejoin("pg1")
    temporary.partition("pg2")
    if interrupted:
        with pytest.raises(Refused, match="for no replica"):
            temporary.failover()
    else:
        temporary.failover()
        assert (query(temporary.url, ORDERS), temporary.lost_commits) == ([1], 0)


def test_switchover_does_not_lower_the_sync_quorum_before_the_old_primary_rejoins(
    temporary: TemporaryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    temporary.synchronous("ANY", 2)
    with monkeypatch.context() as patched:
        patched.setattr(temporary, "rejoin", lambda _: "")
        temporary.switchover()
    assert query(temporary.url, STANDBY_NAMES)[0].startswith("ANY 2")
    temporary.rejoin("pg1")
    query(temporary.url, ORDER)


def test_switchover_that_would_lower_the_quorum_is_refused(temporary: TemporaryCluster) -> None:
    temporary.synchronous("ANY", 2)
    temporary.node("pg3").stop()
    with pytest.raises(ClusterError, match=r"would lower ANY 2.*cluster\.rejoin\('pg3'\)"):
        temporary.switchover()
    assert query(temporary.url, NODE_NAME) + query(temporary.url, STANDBY_NAMES) == ["pg1", "ANY 2 (pg2, pg3)"]


def test_rejoin_ignores_partitioned_replicas_and_restores_the_quorum_on_timeout(
    temporary: TemporaryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    temporary.synchronous("ANY", 2)
    temporary.primary().kill()
    temporary.failover("pg2", accept_data_loss=True)
    temporary.partition("pg3")
    temporary.rejoin("pg1")
    assert query(temporary.url, STANDBY_NAMES) == ["ANY 1 (pg1, pg3)"]
    query(temporary.url, ORDER)
    with monkeypatch.context() as patched:
        patched.setattr(sync_replication, "wait_until_enforced", Mock(side_effect=WaitTimeout("too slow")))
        with pytest.raises(WaitTimeout, match="were restored"):
            temporary.rejoin("pg3")
    wait_until(lambda: query(temporary.url, STANDBY_NAMES) == ["ANY 1 (pg1, pg3)"], 20, "the reload")
    assert not progress_journal.read_rejoin_state(temporary, "pg3").raising
    temporary.rejoin("pg3")
    assert query(temporary.url, STANDBY_NAMES) == ["ANY 2 (pg1, pg3)"]


def test_sync_replication_setup_does_not_count_partitioned_replicas(temporary: TemporaryCluster) -> None:
    temporary.partition("pg2")
    assert temporary.synchronous("ANY", 1) == {"pg3": "quorum"}
    assert temporary.synchronous("FIRST", 1) == {"pg3": "sync"}
    query(temporary.url, ORDER)
    with pytest.raises(BadInput, match=r"the partition.*pg2"):
        temporary.synchronous("ANY", 2)


def test_failover_does_not_rely_on_a_sync_replication_change_that_was_interrupted(
    temporary: TemporaryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sync_replication, "wait_until_enforced", Mock(side_effect=InterruptedError))
    for _ in range(2):  # the second call finds the setting already applied
        with pytest.raises(InterruptedError):
            temporary.synchronous("ANY", 1)
    (old := temporary.primary()).kill()
    lose_disk(old)
    with pytest.raises(Refused, match="for no replica"):
        temporary.failover()


def test_rejoin_keeps_the_latest_synchronous_setting(temporary: TemporaryCluster) -> None:
    temporary.synchronous("ANY", 1)
    temporary.primary().kill()
    temporary.failover()
    temporary.synchronous("off")
    temporary.rejoin("pg1")
    assert [query(node.url, STANDBY_NAMES) for node in temporary.nodes] == [[""]] * 3


def test_cluster_url_follows_the_primary_after_a_restart_and_a_manual_promotion(temporary: TemporaryCluster) -> None:
    first, second, _ = temporary.nodes
    query(temporary.url, ORDER)
    first.kill()
    with pytest.raises(psycopg.OperationalError):
        query(temporary.url, NODE_NAME)
    first.start()
    assert query(temporary.url, ORDERS) == [1]
    second.promote()
    assert query(temporary.url, NODE_NAME) == ["pg2"]


def test_invalid_operations_are_refused_and_leave_roles_unchanged(temporary: TemporaryCluster) -> None:
    with pytest.raises(ClusterError, match="nothing to fail"):
        temporary.failover()
    with pytest.raises(ClusterError, match="primary itself"):
        temporary.rejoin("pg1")
    with pytest.raises(ClusterError, match="no node pg4"):
        temporary.partition("pg4")
    with pytest.raises(BadInput, match="not a node"):
        temporary.partition(Node("pg2", "127.0.0.1", 1, server(temporary), {}))
    with pytest.raises(BadInput, match="delay_ms"):
        temporary.delay("pg2", -1)
    temporary.partition("pg1")
    for call in (temporary.switchover, temporary.snapshot, temporary.wait_for_catchup):
        with pytest.raises(ClusterError, match=r"partitioned.*cluster\.heal\('pg1'\)"):
            call()
    assert temporary.roles() == HEALTHY_ROLES


def test_changing_labkit_data_does_not_affect_a_running_cluster(
    temporary: TemporaryCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))
    temporary.primary().kill()
    temporary.failover()
    temporary.reset()
    assert list(tmp_path.iterdir()) == []


def _changed(cluster: TemporaryCluster, left_open: contextlib.ExitStack) -> None:
    query(cluster.url, ORDER)
    for statement in (
        "CREATE ROLE clerk LOGIN PASSWORD 'x'",
        "CREATE DATABASE more",
        "ALTER SYSTEM SET work_mem = '77MB'",
        "SELECT pg_create_physical_replication_slot('more')",
    ):
        query(cluster.admin_url, statement)
    assert query(f"postgresql://clerk:x@127.0.0.1:{cluster.nodes[0].port}/more", "SELECT user") == ["clerk"]
    holder = left_open.enter_context(contextlib.closing(psycopg.connect(cluster.url)))
    holder.execute("LOCK orders")
    query(cluster.admin_url, "ALTER ROLE labkit_admin PASSWORD 'unknown'")


def _broken(cluster: TemporaryCluster, _: contextlib.ExitStack) -> None:
    cluster.delay("pg1", 5000)
    cluster.partition("pg2")
    cluster.node("pg3").promote()
    cluster.node("pg3").freeze()
    cluster.node("pg1").control.kill("postmaster")
    lose_disk(cluster.node("pg1"))


def _half_failed_over(cluster: TemporaryCluster, _: contextlib.ExitStack) -> None:
    cluster.primary().kill()
    with contextlib.closing(FailoverSteps(cluster)) as steps:
        for step in (steps.survey, steps.decide, steps.preflight, steps.fence, steps.promote, steps.repair):
            step()
    relays = control.find_relays(server(cluster).state.folder.parent)
    assert relays is not None
    relays.agent.kill()


Damage = Callable[[TemporaryCluster, contextlib.ExitStack], None]
DAMAGES = [_changed, _broken, _half_failed_over]


@pytest.mark.parametrize("damage", DAMAGES)
def test_reset_restores_the_snapshot_after_changes_faults_or_a_partial_failover(
    temporary: TemporaryCluster, damage: Damage
) -> None:
    seen = [
        ORDERS,
        "SELECT rolname FROM pg_roles ORDER BY 1",
        "SELECT datname FROM pg_database ORDER BY 1",
        "SELECT slot_name FROM pg_replication_slots ORDER BY 1",
        "SELECT timeline_id FROM pg_control_checkpoint()",
        "SHOW work_mem",
    ]
    url = temporary.admin_url
    before = [query(url, each) for each in seen]
    with contextlib.ExitStack() as left_open:
        damage(temporary, left_open)
        temporary.reset()
        assert [query(url, each) for each in seen] == before
    assert (temporary.roles(), progress_journal.describe_unfinished_operation(temporary)) == (HEALTHY_ROLES, None)
    assert progress_journal.read_rejoin_state(temporary, "pg1") == progress_journal.RejoinState()
    query(temporary.url, ORDER)
    temporary.wait_for_catchup(4)
    assert [query(node.url, ORDERS) for node in temporary.nodes] == [[1], [1], [1]]

"""What an application's test does to a temporary cluster, and what it gets back afterwards."""

from __future__ import annotations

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
from fix_cluster import data_in, folder_for_servers, in_memory, lose_disk, server

import labkit
from labkit import BadInput, ClusterError, Node, Refused, TemporaryCluster
from labkit.clusters import sync_replication
from labkit.clusters.relays import control
from labkit.clusters.waiting import wait_until
from labkit.errors import WaitTimeout
from labkit.ha.failover import FailoverSteps, faults, journal

ORDER, ORDERS, WHO = "INSERT INTO orders VALUES (1)", "TABLE orders", "SHOW cluster_name"
WAITS = "SHOW synchronous_standby_names"
WHOLE = {"pg1": "primary", "pg2": "replica", "pg3": "replica"}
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


def ask(url: str, statement: str) -> list[Any]:
    """The first column of what a statement returns."""
    with psycopg.connect(url, autocommit=True, connect_timeout=20) as connection:
        cursor = connection.execute(statement.encode())
        return [row[0] for row in cursor] if cursor.description else []


@pytest.fixture(scope="module")
def temporary_for_module() -> Iterator[TemporaryCluster]:
    with folder_for_servers(in_memory()) as folder, data_in(folder), labkit.cluster() as made:
        ask(made.url, "CREATE TABLE orders (n int)")
        made.snapshot()
        yield made


@pytest.fixture
def temporary(temporary_for_module: TemporaryCluster) -> TemporaryCluster:
    """A primary and two replicas with the empty table `orders`, to do anything to."""
    temporary_for_module.reset()
    return temporary_for_module


def test_drivers_and_frameworks_take_the_urls(temporary: TemporaryCluster) -> None:
    import sqlalchemy
    from sqlalchemy.ext.asyncio import create_async_engine

    async def by_asyncpg() -> list[object]:
        connection, engine = await asyncpg.connect(url), create_async_engine(url.sqlalchemy("asyncpg"))
        async with engine.connect() as other:
            found = [await connection.fetchval(WHO), await other.scalar(sqlalchemy.text(WHO))]
        await connection.close()
        await engine.dispose()
        return found

    for url, name in ((temporary.url, "pg1"), (temporary.node("pg3").url, "pg3")):
        assert asyncio.run(by_asyncpg()) == [name, name]
        with sqlalchemy.create_engine(url.sqlalchemy(), poolclass=sqlalchemy.NullPool).connect() as connection:
            assert connection.scalar(sqlalchemy.text(WHO)) == name
    given = json.dumps(temporary.url.django())
    ran = subprocess.run([sys.executable, "-W", "error", "-c", DJANGO], input=given, capture_output=True, text=True)
    assert (ran.stdout, ran.stderr) == ("test_labkit 1\n", "")
    assert ask(temporary.url, "SHOW is_superuser") + ask(temporary.admin_url, "SHOW is_superuser") == ["off", "on"]


def test_commits_can_be_made_to_wait_for_replicas_that_are_away(temporary: TemporaryCluster) -> None:
    for name in ("pg2", "pg3"):
        temporary.node(name).kill()
    temporary.synchronous("ANY", 1, wait=False)
    wait_until(lambda: ask(temporary.url, WAITS) == ["ANY 1 (pg2, pg3)"], 20, "the setting")


def test_a_failover_without_a_fence_leaves_two_primaries(temporary: TemporaryCluster) -> None:
    temporary.cut("pg1")
    assert temporary.failover("pg3", fence=False, accept_data_loss=True).name == "pg3"
    assert temporary.roles() == WHOLE | {"pg3": "primary"}
    ask(temporary.node("pg1").url, ORDER)
    assert "1 commit" in temporary.rejoin("pg1")
    assert ask(temporary.node("pg1").url, ORDERS) == []


@pytest.mark.parametrize("fault", ["kill", "freeze", "cut"])
def test_two_failovers_keep_synchronous_commits_and_the_url_follows(temporary: TemporaryCluster, fault: str) -> None:
    temporary.synchronous("ANY", 1)
    for orders in ([1], [1, 1]):
        old = temporary.primary()
        ask(temporary.url, ORDER)
        temporary.cut(old) if fault == "cut" else getattr(old, fault)()
        new = temporary.failover()
        assert (old.control.running(), temporary.lost_commits) == (False, 0)
        assert (ask(temporary.url, WHO), ask(new.url, ORDERS)) == ([new.name], orders)
        temporary.rejoin(old)
        assert ask(new.url, "SHOW synchronous_standby_names")[0].startswith("ANY 1")
        if fault != "kill":  # once is enough for the slower ones
            break
    temporary.wait_for_catchup()
    assert ask(old.url, ORDERS) == orders


def test_a_failover_to_a_replica_that_lags_is_refused_until_the_loss_is_accepted(
    temporary: TemporaryCluster, caplog: pytest.LogCaptureFixture
) -> None:
    first, second, third = temporary.nodes
    faults.stop_receiving(third)
    ask(temporary.url, ORDER)
    temporary.without("pg3").wait_for_catchup()
    temporary.cut(first)
    with pytest.raises(Refused, match=r"pg2 has .*WAL more"):
        temporary.failover(third)
    assert (temporary.roles(), ask(temporary.url, ORDERS)) == (WHOLE, [1])
    assert temporary.failover(third, accept_data_loss=True) is third
    assert temporary.lost_commits
    assert "pg3 has lost" in caplog.text
    assert "discarded" in temporary.rejoin(second)
    assert ask(second.url, ORDERS) == []


def test_links_are_cut_and_mended_one_by_one(temporary: TemporaryCluster) -> None:
    _, second, third = temporary.nodes
    temporary.cut(second)
    temporary.cut(third)
    ask(temporary.url, ORDER)
    temporary.mend(third)
    temporary.wait_for_catchup()
    assert (ask(second.url, ORDERS), ask(third.url, ORDERS)) == ([], [1])
    temporary.mend(second)
    temporary.delay(second, 300)
    began = time.monotonic()
    ask(temporary.url, ORDER)
    temporary.wait_for_catchup()
    assert time.monotonic() - began >= 0.3
    assert ask(second.url, ORDERS) == [1, 1]


def test_a_replica_that_is_cut_off_is_not_promoted_and_needs_a_rejoin(temporary: TemporaryCluster) -> None:
    temporary.cut("pg2")
    temporary.node("pg1").kill()
    assert temporary.failover().name == "pg3"
    ask(temporary.url, ORDER)
    temporary.mend("pg2")
    with pytest.raises(ClusterError, match=r"follows pg1.*cluster\.rejoin\('pg2'\)"):
        temporary.wait_for_catchup()
    temporary.rejoin("pg2")
    temporary.wait_for_catchup()
    assert ask(temporary.node("pg2").url, ORDERS) == [1]


def test_a_switchover_loses_nothing_and_leaves_the_cluster_whole(temporary: TemporaryCluster) -> None:
    temporary.delay("pg3", 50)
    ask(temporary.url, ORDER)
    assert temporary.switchover("pg3") is temporary.primary() is temporary.node("pg3")
    assert ask(temporary.url, ORDERS) == [1]
    assert [lag.state for lag in temporary.lag()] == ["streaming", "streaming"]


def test_commits_from_before_synchronous_are_kept_too(temporary: TemporaryCluster) -> None:
    temporary.delay("pg1", 700)
    ask(temporary.url, ORDER)
    temporary.synchronous("ANY", 1)
    temporary.cut("pg1")
    temporary.failover()
    assert (ask(temporary.url, ORDERS), temporary.lost_commits) == ([1], 0)


@pytest.mark.parametrize("cut_short", [False, True])
def test_commits_from_before_a_rejoin_are_kept_or_the_failover_is_refused(
    temporary: TemporaryCluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, cut_short: bool
) -> None:
    def after_a_late_commit(*arguments: Any) -> None:
        if cut_short:
            temporary.cut("pg2")
        else:
            temporary.delay("pg2", 300)
        ask(temporary.url, f"SET synchronous_commit = local; {ORDER}")
        if cut_short:
            raise InterruptedError
        wait_kept(*arguments)

    temporary.synchronous("ANY", 2)
    temporary.primary().kill()
    temporary.failover("pg2", accept_data_loss=True)
    assert "ANY 1 instead of ANY 2" in caplog.text
    wait_kept = sync_replication.wait_until_enforced
    monkeypatch.setattr(sync_replication, "wait_until_enforced", after_a_late_commit)
    with contextlib.suppress(InterruptedError):
        temporary.rejoin("pg1")
    temporary.cut("pg2")
    if cut_short:
        with pytest.raises(Refused, match="for no replica"):
            temporary.failover()
    else:
        temporary.failover()
        assert (ask(temporary.url, ORDERS), temporary.lost_commits) == ([1], 0)


def test_commits_wait_for_the_old_primary_throughout_a_switchover(
    temporary: TemporaryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    temporary.synchronous("ANY", 2)
    with monkeypatch.context() as patched:
        patched.setattr(temporary, "rejoin", lambda _: "")
        temporary.switchover()
    assert ask(temporary.url, WAITS)[0].startswith("ANY 2")
    temporary.rejoin("pg1")
    ask(temporary.url, ORDER)


def test_a_switchover_that_would_lower_the_promise_is_refused(temporary: TemporaryCluster) -> None:
    temporary.synchronous("ANY", 2)
    temporary.node("pg3").stop()
    with pytest.raises(ClusterError, match=r"would lower ANY 2.*cluster\.rejoin\('pg3'\)"):
        temporary.switchover()
    assert ask(temporary.url, WHO) + ask(temporary.url, WAITS) == ["pg1", "ANY 2 (pg2, pg3)"]


def test_a_rejoin_counts_no_replica_that_is_cut_off_and_is_undone_on_a_timeout(
    temporary: TemporaryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    temporary.synchronous("ANY", 2)
    temporary.primary().kill()
    temporary.failover("pg2", accept_data_loss=True)
    temporary.cut("pg3")
    temporary.rejoin("pg1")
    assert ask(temporary.url, WAITS) == ["ANY 1 (pg1, pg3)"]
    ask(temporary.url, ORDER)
    with monkeypatch.context() as patched:
        patched.setattr(sync_replication, "wait_until_enforced", Mock(side_effect=WaitTimeout("too slow")))
        with pytest.raises(WaitTimeout, match="were restored"):
            temporary.rejoin("pg3")
    wait_until(lambda: ask(temporary.url, WAITS) == ["ANY 1 (pg1, pg3)"], 20, "the reload")
    assert not journal.read_rejoin(temporary, "pg3").raising
    temporary.rejoin("pg3")
    assert ask(temporary.url, WAITS) == ["ANY 2 (pg1, pg3)"]


def test_synchronous_counts_no_replica_that_is_cut_off(temporary: TemporaryCluster) -> None:
    temporary.cut("pg2")
    assert temporary.synchronous("ANY", 1) == {"pg3": "quorum"}
    assert temporary.synchronous("FIRST", 1) == {"pg3": "sync"}
    ask(temporary.url, ORDER)
    with pytest.raises(BadInput, match=r"the cut.*pg2"):
        temporary.synchronous("ANY", 2)


def test_an_interrupted_synchronous_proves_nothing(
    temporary: TemporaryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sync_replication, "wait_until_enforced", Mock(side_effect=InterruptedError))
    for _ in range(2):  # the second finds the primary set already
        with pytest.raises(InterruptedError):
            temporary.synchronous("ANY", 1)
    (old := temporary.primary()).kill()
    lose_disk(old)
    with pytest.raises(Refused, match="for no replica"):
        temporary.failover()


def test_the_last_call_of_synchronous_outlasts_rejoins(temporary: TemporaryCluster) -> None:
    temporary.synchronous("ANY", 1)
    temporary.primary().kill()
    temporary.failover()
    temporary.synchronous("off")
    temporary.rejoin("pg1")
    assert [ask(node.url, WAITS) for node in temporary.nodes] == [[""]] * 3


def test_the_url_follows_a_promotion_by_hand_and_a_restart(temporary: TemporaryCluster) -> None:
    first, second, _ = temporary.nodes
    ask(temporary.url, ORDER)
    first.kill()
    with pytest.raises(psycopg.OperationalError):
        ask(temporary.url, WHO)
    first.start()
    assert ask(temporary.url, ORDERS) == [1]
    second.promote()
    assert ask(temporary.url, WHO) == ["pg2"]


def test_what_cannot_be_done_is_refused_and_changes_nothing(temporary: TemporaryCluster) -> None:
    with pytest.raises(ClusterError, match="nothing to fail"):
        temporary.failover()
    with pytest.raises(ClusterError, match="primary itself"):
        temporary.rejoin("pg1")
    with pytest.raises(ClusterError, match="no node pg4"):
        temporary.cut("pg4")
    with pytest.raises(BadInput, match="not a node"):
        temporary.cut(Node("pg2", "127.0.0.1", 1, server(temporary), {}))
    with pytest.raises(BadInput, match="delay_ms"):
        temporary.delay("pg2", -1)
    temporary.cut("pg1")
    for call in (temporary.switchover, temporary.snapshot, temporary.wait_for_catchup):
        with pytest.raises(ClusterError, match=r"cut off.*cluster\.heal\('pg1'\)"):
            call()
    assert temporary.roles() == WHOLE


def test_a_test_may_change_its_environment(
    temporary: TemporaryCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))
    temporary.primary().kill()
    temporary.failover()
    temporary.reset()
    assert list(tmp_path.iterdir()) == []


def _changed(cluster: TemporaryCluster, left_open: contextlib.ExitStack) -> None:
    ask(cluster.url, ORDER)
    for statement in (
        "CREATE ROLE clerk LOGIN PASSWORD 'x'",
        "CREATE DATABASE more",
        "ALTER SYSTEM SET work_mem = '77MB'",
        "SELECT pg_create_physical_replication_slot('more')",
    ):
        ask(cluster.admin_url, statement)
    assert ask(f"postgresql://clerk:x@127.0.0.1:{cluster.nodes[0].port}/more", "SELECT user") == ["clerk"]
    holder = left_open.enter_context(contextlib.closing(psycopg.connect(cluster.url)))
    holder.execute("LOCK orders")
    ask(cluster.admin_url, "ALTER ROLE labkit_admin PASSWORD 'unknown'")


def _broken(cluster: TemporaryCluster, _: contextlib.ExitStack) -> None:
    cluster.delay("pg1", 5000)
    cluster.cut("pg2")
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
def test_a_reset_undoes_whatever_was_done(temporary: TemporaryCluster, damage: Damage) -> None:
    seen = [
        ORDERS,
        "SELECT rolname FROM pg_roles ORDER BY 1",
        "SELECT datname FROM pg_database ORDER BY 1",
        "SELECT slot_name FROM pg_replication_slots ORDER BY 1",
        "SELECT timeline_id FROM pg_control_checkpoint()",
        "SHOW work_mem",
    ]
    url = temporary.admin_url
    before = [ask(url, each) for each in seen]
    with contextlib.ExitStack() as left_open:
        damage(temporary, left_open)
        temporary.reset()
        assert [ask(url, each) for each in seen] == before
    assert (temporary.roles(), journal.describe_unfinished(temporary)) == (WHOLE, None)
    assert journal.read_rejoin(temporary, "pg1") == journal.RejoinState()
    ask(temporary.url, ORDER)
    temporary.wait_for_catchup(4)
    assert [ask(node.url, ORDERS) for node in temporary.nodes] == [[1], [1], [1]]

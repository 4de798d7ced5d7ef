"""The built-in failover as a manager: automatic recovery, partitioned nodes, and its limits."""

import json
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from fixtures.clusters import taken_port, write_wal
from fixtures.manager_contract import (
    ManagedContract,
    ManagedRecoveryContract,
    folder_of,
    new_primary,
    rows,
    to_take_over,
)

from labkit.clusters.fault_injection import stop_wal_receiver
from labkit.clusters.node import query_role_or_none
from labkit.clusters.providers.embedded.server import EmbeddedServer
from labkit.clusters.relays import control
from labkit.clusters.system import background_agents
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError
from labkit.kit import up_down
from labkit.managers import find_managed_cluster, get_manager
from labkit.managers.builtin.cluster import BuiltinCluster
from labkit.managers.builtin.watcher import STATUS_FILE
from labkit.managers.fault_types import ManagedFault
from labkit.managers.managed_cluster import ManagedCluster, ManagedClusterSpec

NAME = "healing"
SPEC = ManagedClusterSpec(NAME, links=True)
FAILED_OVER_S = 30.0
HEALTHY_S = 90.0


@pytest.fixture(scope="module")
def running(lab_data: Path) -> Iterator[ManagedCluster]:
    assert lab_data
    with to_take_over(NAME):
        yield get_manager("labkit").up(SPEC)


@pytest.fixture
def cluster(running: ManagedCluster) -> ManagedCluster:
    """The healthy cluster. Each test must leave it healthy."""
    running.wait_healthy(HEALTHY_S)
    return running


def wait_for_checks(cluster: ManagedCluster, count: int) -> None:
    """Wait until the watcher has checked the replicas `count` more times. It rewrites its file each time."""
    assert isinstance(cluster, BuiltinCluster)
    file = cluster.watcher.folder / STATUS_FILE
    written: set[int] = set()

    def has_checked() -> bool:
        written.add(file.stat().st_mtime_ns)
        return len(written) > count

    wait_until(has_checked, FAILED_OVER_S, "the watcher's checks")


@pytest.mark.parametrize("name", ["node-killed", "host-silent"])
def test_lost_primary_is_replaced_and_rejoins_as_a_replica(cluster: ManagedCluster, name: str) -> None:
    """Every acknowledged row survives, and the log records each phase."""
    cluster.synchronous("ANY", 1)
    fault, began_s = ManagedFault.parse(name), time.time()
    old = cluster.find_fault_target(fault)
    with old.session() as connection:
        connection.execute("DROP TABLE IF EXISTS healed")
        connection.execute("CREATE TABLE healed (key int)")
        for key in range(50):
            connection.execute("INSERT INTO healed VALUES (%s)", (key,))
    cluster.inject_fault(fault, old)
    new = new_primary(cluster, old.name)
    with cluster.node(new).session() as connection:
        assert connection.execute("SELECT count(*) FROM healed").fetchone() == (50,)
    cluster.heal(fault, old)
    cluster.wait_healthy(HEALTHY_S)
    assert query_role_or_none(old) == "replica"
    assert cluster.leader() == new
    assert [(entry.phase, entry.node) for entry in cluster.read_failover_log(began_s)] == [
        ("detected", old.name),
        ("elected", new),
        ("promoted", new),
    ]
    assert {row["sync_state"] for row in cluster._read_pg_stat_replication()} == {"quorum"}, (
        "all replicas are in the quorum again"
    )
    cluster.synchronous("off")


def test_builtin_manager_restarts_the_old_primary_if_a_failover_could_lose_rows(cluster: ManagedCluster) -> None:
    cluster.synchronous("ANY", 1)
    cluster.wait_healthy(HEALTHY_S)
    primary, (replica, other), began_s = cluster.primary(), cluster.replicas(), time.time()
    assert isinstance(cluster, BuiltinCluster)
    cluster.watcher.pause()  # the watcher would reconnect the other replica
    stop_wal_receiver(other)
    write_wal(primary, 1)  # the replica that is killed may be the only one that has it
    for node in (replica, primary):
        assert isinstance(node.control, EmbeddedServer)
        node.control.kill()
    cluster.watcher.resume()
    cluster.wait_healthy(HEALTHY_S)
    assert cluster.primary().name == primary.name
    assert {entry.phase for entry in cluster.read_failover_log(began_s)} == {"detected"}
    cluster.synchronous("off")


def test_delayed_replica_does_not_block_the_failover(cluster: ManagedCluster) -> None:
    """The replica cannot follow the new primary for an hour. Nothing waits for it, and the watcher does not retry."""
    cluster.synchronous("ANY", 1)
    old, (other, late), began_s = cluster.primary(), cluster.replicas(), time.time()
    late.configure({"recovery_min_apply_delay": "1h"})
    with old.session() as connection:
        connection.execute("CREATE TABLE waited ()")
    cluster._without(late.name).wait_for_catchup(20)
    cluster.inject_fault(ManagedFault.parse("node-killed"), old)
    assert new_primary(cluster, old.name) == other.name
    with other.session() as connection:
        connection.execute("CREATE TABLE after ()")
    late.configure({"recovery_min_apply_delay": None})
    cluster.wait_healthy(HEALTHY_S)
    assert [entry.phase for entry in cluster.read_failover_log(began_s)] == ["detected", "elected", "promoted"]
    cluster.synchronous("off")


def test_a_primary_that_fails_soon_after_its_promotion_is_replaced_as_well(cluster: ManagedCluster) -> None:
    """The second primary fails while the first is still rejoining from it."""
    first = cluster.primary()
    assert isinstance(first.control, EmbeddedServer)
    first.control.kill()
    second = cluster.node(new_primary(cluster, first.name))
    assert isinstance(second.control, EmbeddedServer)
    watched = f"{second.name} watched"
    wait_until(lambda: watched in cluster.stores[0].log_tail(3), FAILED_OVER_S, "the new primary to be watched")
    second.control.kill()
    third = new_primary(cluster, second.name)
    assert third not in (first.name, second.name), "the first primary never counted for the quorum"
    cluster.wait_healthy(HEALTHY_S)
    assert cluster.leader() == third


def test_partitioned_primary_is_fenced_before_another_is_promoted(cluster: ManagedCluster) -> None:
    fault = ManagedFault.parse("primary-cut-off")
    old = cluster.find_fault_target(fault)
    cluster.inject_fault(fault, old)
    with old.session() as connection:  # its clients still reach it
        assert connection.execute("SELECT 1").fetchone() == (1,)
    try:
        new_primary(cluster, old.name)
        assert query_role_or_none(old) != "primary"
        wait_for_checks(cluster, 3)  # the watcher leaves alone a node that it cannot reach
        assert query_role_or_none(old) is None
    finally:
        cluster.heal(fault, old)
    cluster.wait_healthy(HEALTHY_S)
    assert query_role_or_none(old) == "replica"


def test_partitioned_replica_triggers_no_failover(cluster: ManagedCluster) -> None:
    fault, began_s = ManagedFault.parse("replica-cut-off"), time.time()
    primary, replica = cluster.primary(), cluster.find_fault_target(fault)
    cluster.inject_fault(fault, replica)
    with primary.session() as connection:
        connection.execute("CREATE TABLE meanwhile ()")
    wait_for_checks(cluster, 3)
    with replica.session() as connection:
        assert connection.execute("SELECT to_regclass('meanwhile')").fetchone() == (None,), "nothing arrives"
    cluster.heal(fault, replica)
    cluster.wait_healthy(HEALTHY_S)
    cluster.wait_for_catchup()
    assert cluster.primary().name == primary.name
    assert cluster.read_failover_log(began_s) == []


def test_no_failover_happens_while_the_failover_watcher_is_down(cluster: ManagedCluster) -> None:
    """After its restart, the watcher finds the primary down and has no reason to replace it."""
    gone, killed = ManagedFault.parse("store-gone"), ManagedFault.parse("postgres-killed")
    primary = cluster.find_fault_target(gone)
    cluster.inject_fault(gone, primary)
    with pytest.raises(ClusterError, match=r"watcher.*not run"):
        cluster.members()
    cluster.inject_fault(killed, primary)
    assert "primary" not in cluster.roles().values()
    cluster.heal(gone, primary)
    cluster.wait_healthy(HEALTHY_S)
    assert cluster.primary().name == primary.name


class TestContract(ManagedContract):
    """What every manager guarantees."""


class TestRecoveryContract(ManagedRecoveryContract):
    """Switchover, recovery and restart, which every manager supports."""


def test_up_reuses_a_running_managed_cluster_and_accepts_new_failover_timings(cluster: ManagedCluster) -> None:
    primary = cluster.primary().name
    assert isinstance(find_managed_cluster(NAME), BuiltinCluster)
    with pytest.raises(ClusterError, match=r"2 replicas.* 1;.*relays"):
        get_manager("labkit").up(ManagedClusterSpec(NAME, replicas=1))
    up = get_manager("labkit").up(ManagedClusterSpec(NAME, links=True, timings={"patience_ms": 2000}))
    assert up.primary().name == primary
    with pytest.raises(ClusterError, match="primary already"):
        up.switchover(primary)
    assert control.find_relays(folder_of(NAME)) is not None


@pytest.mark.before_release
def test_agent_faults_pause_or_kill_the_agent_but_not_its_server(
    cluster: ManagedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A `sleep` process stands in for the agent that other managers have."""
    node = cluster.primary()
    with pytest.raises(BadInput, match="one watcher"):
        cluster.inject_fault(ManagedFault.parse("agent-killed"), node)
    assert isinstance(node.control, EmbeddedServer)
    agent = background_agents.BackgroundAgent("agent", node.control.state.folder)
    agent.start(["sleep", "600"], node.control.account)
    monkeypatch.setattr(cluster, "manager", "patroni")
    monkeypatch.setattr(cluster, "agents", {node.name: agent})
    monkeypatch.setattr(cluster, "start_agent", lambda _: agent.relaunch())

    def status() -> str:
        process = agent.process()
        return process.status() if process else "gone"

    for text, state in (("agent-paused", "stopped"), ("agent-killed", "gone")):
        fault = ManagedFault.parse(text)
        cluster.inject_fault(fault, node)
        wait_until(lambda state=state: status() == state, 20, f"the agent to be {state}")  # type: ignore[misc]
        cluster.heal(fault, node)
        wait_until(lambda: status() == "sleeping", 20, "the agent to go on")
    assert query_role_or_none(node) == "primary", "the server kept running"
    agent.kill()


@pytest.mark.before_release
@pytest.mark.parametrize("restart", ["start_dcs", "switchover"])
def test_watcher_of_an_earlier_release_restarts_with_the_current_module(cluster, restart):
    file = cluster.watcher.launch_record_file
    record = json.loads(file.read_text(encoding="utf-8"))
    record["command"][-2] = "labkit.ha.managers.builtin"
    file.write_text(json.dumps(record), encoding="utf-8")
    if restart == "start_dcs":
        cluster.watcher.kill()
    getattr(cluster, restart)()
    wait_for_checks(cluster, 2)
    assert "labkit.managers.builtin" in cluster.watcher.process().cmdline()


@pytest.mark.before_release
def test_node_whose_port_is_taken_moves_to_a_free_port(cluster: ManagedCluster) -> None:
    """The last test: `cluster` has the old port afterwards."""
    before, primary = rows(cluster), cluster.primary()
    up_down.down(NAME)
    with taken_port(primary.port):
        again = get_manager("labkit").up(SPEC)
    assert again.node(primary.name).port != primary.port
    assert (again.primary().name, rows(again)) == (primary.name, before)

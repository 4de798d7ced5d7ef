"""pg_auto_failover on a labkit cluster: takeover, faults, status and configuration. The tests share one cluster."""

import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import pytest
from fixtures.clusters import taken_port, write_wal
from fixtures.manager_contract import (
    ManagedContract,
    ManagedRecoveryContract,
    another_than,
    put,
    put_table,
    seen,
    to_take_over,
)
from fixtures.optional_programs import needs

from labkit._internal import paths
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded import state
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.system import binaries
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, WaitTimeout
from labkit.failover.candidates import choose_candidate
from labkit.failover.surviving_replicas import survey_node
from labkit.managers.fault_types import ManagedFault
from labkit.managers.managed_cluster import ManagedClusterSpec
from labkit.managers.manager_metadata import FASTEST_PRESET
from labkit.managers.pg_auto_failover.cluster import FORMATION, PgAutoFailoverCluster
from labkit.managers.pg_auto_failover.manager import PgAutoFailoverManager
from labkit.managers.pg_auto_failover.monitor import EXTENSION

pytestmark = needs("pg_auto_failover")
NAME = "watched"
SPEC = ManagedClusterSpec(NAME, preset=FASTEST_PRESET)
MANAGER = PgAutoFailoverManager()
FAILOVER_S = 60.0
"""A failover takes ten seconds with these timings on an idle machine."""


@pytest.fixture(scope="module")
def plain(lab_data: Path) -> Iterator[Cluster]:
    """A cluster that labkit made, with a row in it, and with commits that wait for one of two replicas."""
    assert paths.clusters_folder().is_relative_to(lab_data)
    with to_take_over(NAME, extension=EXTENSION) as made:
        put_table(made.primary())
        made.synchronous("ANY", 1, "on")
        yield made


@pytest.fixture(scope="module")
def taken_over(plain: Cluster) -> PgAutoFailoverCluster:
    """The same cluster after pg_auto_failover's takeover."""
    assert plain.name == NAME
    return MANAGER.up(SPEC)


@pytest.fixture
def cluster(taken_over: PgAutoFailoverCluster) -> PgAutoFailoverCluster:
    """The same cluster, once it is healthy."""
    taken_over.wait_healthy()
    return taken_over


@pytest.mark.before_release
def test_failed_adoption_by_pg_auto_failover_restores_the_unmanaged_cluster(
    plain: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def never(cluster: PgAutoFailoverCluster, _deadline_s: float) -> None:
        with cluster.node("pg1").session() as connection:
            sql.drop_slot(connection, "pg2")  # as the last steps of taking over do
        raise WaitTimeout("not healthy")

    monkeypatch.setattr(PgAutoFailoverCluster, "wait_healthy", never)
    with pytest.raises(WaitTimeout, match="not healthy"):
        MANAGER.up(SPEC)
    assert MANAGER.find(plain.name) is None
    again = EmbeddedProvider().up(ClusterSpec(plain.name))
    assert seen(again.primary()) == {"before"}
    assert [(lag.state, lag.sync_state) for lag in again.lag()] == [("streaming", "quorum")] * 2
    with again.primary().session() as connection:
        assert sql.list_physical_slots(connection) == ["pg2", "pg3"]


def test_adoption_by_pg_auto_failover_keeps_rows_and_replicas(cluster: PgAutoFailoverCluster) -> None:
    assert seen(cluster.primary()) == {"before"}
    assert [(member.node, member.role, member.state) for member in cluster.members()] == [
        ("pg1", "primary", "primary"),
        ("pg2", "replica", "secondary"),
        ("pg3", "replica", "secondary"),
    ]
    assert [(lag.state, lag.sync_state) for lag in cluster.lag()] == [("streaming", "quorum")] * 2
    assert cluster.leader() == cluster.primary().name == "pg1"


def test_password_files_are_readable_only_by_the_server_user(cluster: PgAutoFailoverCluster) -> None:
    recorded, secrets = (
        state.read_cluster_state(paths.clusters_folder(), cluster.name),
        state.read_passwords(paths.clusters_folder(), cluster.name),
    )
    assert recorded is not None
    beside_the_data = [file for file in recorded.servers.rglob("*") if file.is_file() and "data" not in file.parts]
    holding = [file for file in beside_the_data if any(word.encode() in file.read_bytes() for word in secrets.values())]
    assert {file.name for file in holding} == {"pgpass", "pg_autoctl.pgpass"}
    assert all(file.stat().st_mode & 0o077 == 0 for file in holding)


@pytest.mark.before_release
def test_up_finds_the_running_cluster_and_restarts_nothing(cluster: PgAutoFailoverCluster) -> None:
    pids = {node.name: node.control.describe_location()["pid"] for node in cluster.nodes}
    again = MANAGER.up(SPEC)
    assert {node.name: node.control.describe_location()["pid"] for node in again.nodes} == pids
    found = MANAGER.find(NAME)
    assert found is not None
    assert [(m.node, m.role) for m in found.members()] == [(m.node, m.role) for m in cluster.members()]
    with pytest.raises(ClusterError, match="primary already"):
        found.switchover(found.primary().name)


def test_monitor_query_is_retried_after_a_deadlock_but_not_forever(cluster: PgAutoFailoverCluster) -> None:
    monitor = cluster.monitor
    with monitor.session() as connection:
        connection.execute("CREATE SEQUENCE attempts")  # a rollback does not undo nextval
        connection.execute("""
            CREATE FUNCTION fail(times int, code text) RETURNS bigint LANGUAGE plpgsql AS $$ BEGIN
                IF nextval('attempts') <= times THEN RAISE USING ERRCODE = code; END IF;
                RETURN currval('attempts');
            END $$""")
    assert monitor.query_value("SELECT fail(2, 'deadlock_detected')") == 3
    for code, attempts in [("deadlock_detected", 5), ("division_by_zero", 1)]:
        monitor.query_value("SELECT setval('attempts', 1, false)")
        with pytest.raises(ClusterError, match=code):
            monitor.query_value("SELECT fail(100, %s)", code)
        assert monitor.query_value("SELECT last_value FROM attempts") == attempts


class TestContract(ManagedContract):
    """What every manager guarantees."""


@pytest.mark.before_release
class TestRecoveryContract(ManagedRecoveryContract):
    """Switchover, recovery and restart, which every manager supports."""


def hold_back(cluster: PgAutoFailoverCluster, nodes: Sequence[Node], records: int, last: str) -> int:
    """Disconnect `nodes`, write `records` WAL records and the row `last`, and return the primary's flush LSN."""
    for node in nodes:
        node.configure({"primary_conninfo": ""})
        with node.session() as connection:
            wait_until(
                lambda connection=connection: not sql.has_wal_receiver(connection), 10.0, "no WAL receiver", node
            )
    primary = cluster.primary()
    write_wal(primary, records)
    put(primary, last)
    reached = primary.lsn().flushed or 0

    def reported() -> bool:
        return any(row["name"] == primary.name and row["lsn"] >= reached for row in cluster.monitor.query_nodes())

    wait_until(reported, 10.0, "the monitor to know how far the primary is")
    return reached


def kill_primary(
    cluster: PgAutoFailoverCluster, primary_lsn: int, priorities: Mapping[str, int]
) -> tuple[str | None, Node]:
    """Kill the primary's node. Return the replica that candidates.py predicts will be promoted, and the old primary."""
    old, survivors = cluster.primary(), []
    for node in cluster.replicas():
        with node.session() as connection:
            survivors.append(survey_node(node, connection, priorities))
    cluster.inject_fault(ManagedFault.parse("node-killed"), old)
    for node in cluster.nodes:
        if node is not old:
            node.configure({"primary_conninfo": None})
    return choose_candidate(survivors, SyncReplicationSetting("off"), primary_lsn).choices["pg_auto_failover"], old


def test_killed_primary_is_replaced_by_the_replica_with_the_most_wal(cluster: PgAutoFailoverCluster) -> None:
    """No synchronously committed row is lost. The replica's replay is paused, which the manager ignores."""
    behind, ahead = cluster.replicas()
    with ahead.session() as connection:
        connection.execute("SELECT pg_wal_replay_pause()")
    primary_lsn, began_s = hold_back(cluster, [behind], 300, "replayed late"), time.time()
    predicted, old = kill_primary(cluster, primary_lsn, {})
    new = another_than(cluster, old.name)
    assert new.name == predicted == ahead.name
    assert not old.control.running(), "nothing is left that could start it"
    *detections, elected, promoted = [(entry.phase, entry.node) for entry in cluster.read_failover_log(began_s)]
    assert set(detections) == {("detected", old.name)}  # the monitor may log the detection more than once
    assert (elected, promoted) == (("elected", new.name), ("promoted", new.name))
    put(new, "after the node was killed")
    assert {"replayed late", "after the node was killed"} <= seen(new)
    lock = cluster.get_keeper_server(old.name).state.folder / f".s.PGSQL.{old.port}.lock"
    lock.write_text(
        f"{cluster.get_keeper_server(new.name).pid()}\n"
    )  # an existing PID, like that of an unreaped zombie
    cluster.start_agent(old.name)
    cluster.wait_healthy()
    assert cluster.primary().name == new.name, "the old primary is now a replica"


@pytest.mark.before_release
def test_synchronous_method_rejects_unsupported_modes_and_can_turn_sync_replication_off(
    cluster: PgAutoFailoverCluster,
) -> None:
    for mode, k, problem in (("FIRST", 1, "has no FIRST k"), ("ANY", 2, "with 3 replicas or more")):
        with pytest.raises(BadInput, match=problem):
            cluster.synchronous(mode, k)  # type: ignore[arg-type]
    assert cluster.synchronous("off") == dict.fromkeys([node.name for node in cluster.replicas()], "async")
    assert cluster.primary().settings(["synchronous_standby_names"]) == {"synchronous_standby_names": ""}


@pytest.mark.before_release
def test_replica_that_lags_too_far_is_not_promoted(cluster: PgAutoFailoverCluster) -> None:
    predicted, old = kill_primary(cluster, hold_back(cluster, cluster.replicas(), 20_000, "nowhere else"), {})
    assert predicted is None
    refusal = "which is more than pgautofailover."
    wait_until(
        lambda: refusal in cluster.monitor.background_process.log_tail(50),
        FAILOVER_S,
        "the monitor to refuse",
        interval_s=0.1,
    )
    assert cluster.leader() is None
    cluster.start_agent(old.name)
    cluster.wait_healthy()
    assert "nowhere else" in seen(cluster.primary())


@pytest.mark.before_release
def test_priority_0_replica_passes_its_wal_to_the_promoted_node(cluster: PgAutoFailoverCluster) -> None:
    behind, ahead = cluster.replicas()
    cluster._wait_for_stable_primary(time.monotonic() + 60)
    cluster.monitor.query_value("SELECT pgautofailover.set_node_candidate_priority(%s, %s, 0)", FORMATION, ahead.name)
    cluster._wait_for_stable_primary(time.monotonic() + 60)
    predicted, old = kill_primary(cluster, hold_back(cluster, [behind], 300, "fetched"), {ahead.name: 0})
    assert another_than(cluster, old.name).name == predicted == behind.name
    assert "fetched" in seen(behind)


@pytest.mark.before_release
def test_a_taken_port_is_named_before_anything_starts(taken_over: PgAutoFailoverCluster) -> None:
    EmbeddedProvider().down(NAME)
    with taken_port(taken_over.nodes[1].port) as port, pytest.raises(ClusterError, match=f"pg2: port {port} is taken"):
        MANAGER.up(SPEC)
    assert not any(agent.running() for agent in [*taken_over.agents.values(), *taken_over.stores])


@pytest.mark.before_release
def test_cluster_whose_postgres_lacks_the_extension_is_refused(own_cluster: Cluster) -> None:
    if binaries.has_extension(Path(own_cluster.binaries), EXTENSION):
        pytest.skip("every PostgreSQL that labkit would take here has the extension")
    with pytest.raises(ClusterError, match=r"pgautofailover .* 15"):
        MANAGER.up(ManagedClusterSpec(own_cluster.name))
    assert own_cluster.primary().name == "pg1"

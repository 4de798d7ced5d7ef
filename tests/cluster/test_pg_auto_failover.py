"""Clusters that pg_auto_failover runs: taken over, killed in parts and whole, asked and told. One for all tests."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import pytest
from fix_cluster import taken_port, write_wal
from fix_managers import ManagedContract, another_than, put, put_table, seen, to_take_over
from fix_programs import needs

from labkit._internal import paths
from labkit._internal.replication import Replication
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded import state
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.system import binaries
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, WaitTimeout
from labkit.ha.failover.candidates import decide
from labkit.ha.failover.survivors import survey_node
from labkit.ha.managers.declarations import FASTEST_PRESET
from labkit.ha.managers.fault import ManagedFault
from labkit.ha.managers.managed_cluster import ManagedSpec
from labkit.ha.managers.pg_auto_failover.cluster import PgAutoFailoverCluster
from labkit.ha.managers.pg_auto_failover.manager import PgAutoFailoverManager
from labkit.ha.managers.pg_auto_failover.monitor import EXTENSION

pytestmark = needs("pg_auto_failover")
NAME = "watched"
SPEC = ManagedSpec(NAME, preset=FASTEST_PRESET)
MANAGER = PgAutoFailoverManager()
FAILOVER_S = 60.0
"""At these timings ten seconds on an idle machine."""


@pytest.fixture(scope="module")
def plain(lab_data: Path) -> Iterator[Cluster]:
    """A cluster that labkit made, with a row in it, and with commits that wait for one of two replicas."""
    assert paths.clusters().is_relative_to(lab_data)
    with to_take_over(NAME, extension=EXTENSION) as made:
        put_table(made.primary())
        made.synchronous("ANY", 1, "on")
        yield made


@pytest.fixture(scope="module")
def taken_over(plain: Cluster) -> PgAutoFailoverCluster:
    """The same, which pg_auto_failover took over."""
    assert plain.name == NAME
    return MANAGER.up(SPEC)


@pytest.fixture
def cluster(taken_over: PgAutoFailoverCluster) -> PgAutoFailoverCluster:
    """The same, whole."""
    taken_over.wait_healthy()
    return taken_over


def test_a_cluster_that_it_cannot_run_is_given_back(plain: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def never(cluster: PgAutoFailoverCluster, _deadline_s: float) -> None:
        with cluster.node("pg1").session() as connection:
            sql.drop_slot(connection, "pg2")  # as the last steps of taking over do
        raise WaitTimeout("not whole")

    monkeypatch.setattr(PgAutoFailoverCluster, "wait_healthy", never)
    with pytest.raises(WaitTimeout, match="not whole"):
        MANAGER.up(SPEC)
    assert MANAGER.find(plain.name) is None
    again = EmbeddedProvider().up(ClusterSpec(plain.name))
    assert seen(again.primary()) == {"before"}
    assert [(lag.state, lag.sync_state) for lag in again.lag()] == [("streaming", "quorum")] * 2
    with again.primary().session() as connection:
        assert sql.physical_slots(connection) == ["pg2", "pg3"]


def test_it_has_the_rows_and_the_replicas_that_there_were(cluster: PgAutoFailoverCluster) -> None:
    assert seen(cluster.primary()) == {"before"}
    assert [(member.node, member.role, member.state) for member in cluster.members()] == [
        ("pg1", "primary", "primary"),
        ("pg2", "replica", "secondary"),
        ("pg3", "replica", "secondary"),
    ]
    assert [(lag.state, lag.sync_state) for lag in cluster.lag()] == [("streaming", "quorum")] * 2
    assert cluster.leader() == cluster.primary().name == "pg1"


def test_its_passwords_are_the_servers_user_s_alone(cluster: PgAutoFailoverCluster) -> None:
    recorded, secrets = state.read(paths.clusters(), cluster.name), state.read_passwords(paths.clusters(), cluster.name)
    assert recorded is not None
    beside_the_data = [file for file in recorded.servers.rglob("*") if file.is_file() and "data" not in file.parts]
    holding = [file for file in beside_the_data if any(word.encode() in file.read_bytes() for word in secrets.values())]
    assert {file.name for file in holding} == {"pgpass", "pg_autoctl.pgpass"}
    assert all(file.stat().st_mode & 0o077 == 0 for file in holding)


def test_it_is_found_again_and_up_changes_nothing(cluster: PgAutoFailoverCluster) -> None:
    pids = {node.name: node.control.describe()["pid"] for node in cluster.nodes}
    again = MANAGER.up(SPEC)
    assert {node.name: node.control.describe()["pid"] for node in again.nodes} == pids
    found = MANAGER.find(NAME)
    assert found is not None
    assert found.members() == cluster.members()
    with pytest.raises(ClusterError, match="primary already"):
        found.switchover(found.primary().name)


class TestContract(ManagedContract):
    """What every manager guarantees."""


def hold_back(cluster: PgAutoFailoverCluster, nodes: Sequence[Node], records: int, last: str) -> int:
    """Have these replicas receive nothing more, and so many records written that they lack, then a row; up to where."""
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
        return any(row["name"] == primary.name and row["lsn"] >= reached for row in cluster.monitor.nodes())

    wait_until(reported, 10.0, "the monitor to know how far the primary is")
    return reached


def kill_primary(
    cluster: PgAutoFailoverCluster, primary_lsn: int, priorities: Mapping[str, int]
) -> tuple[str | None, Node]:
    """Whom the rule of candidates.py says that pg_auto_failover promotes, and the old primary, whose node is killed."""
    old, survivors = cluster.primary(), []
    for node in cluster.replicas():
        with node.session() as connection:
            survivors.append(survey_node(node, connection, priorities))
    cluster.inject(ManagedFault.parse("node-killed"), old)
    for node in cluster.nodes:
        if node is not old:
            node.configure({"primary_conninfo": None})
    return decide(survivors, Replication("off"), primary_lsn).choices["pg_auto_failover"], old


def test_a_killed_node_is_replaced_by_whoever_has_the_most(cluster: PgAutoFailoverCluster) -> None:
    """No row is lost that waited for a replica. Its replay is paused, which the manager does not look at."""
    behind, ahead = cluster.replicas()
    with ahead.session() as connection:
        connection.execute("SELECT pg_wal_replay_pause()")
    primary_lsn, began_s = hold_back(cluster, [behind], 300, "replayed late"), time.time()
    says, old = kill_primary(cluster, primary_lsn, {})
    new = another_than(cluster, old.name)
    assert new.name == says == ahead.name
    assert not old.control.running(), "nothing is left that could start it"
    assert [(said.phase, said.node) for said in cluster.read_failover_log(began_s)] == [
        ("detected", old.name),
        ("elected", new.name),
        ("promoted", new.name),
    ]
    put(new, "after the node was killed")
    assert {"replayed late", "after the node was killed"} <= seen(new)
    lock = cluster.server(old.name).state.folder / f".s.PGSQL.{old.port}.lock"
    lock.write_text(f"{cluster.server(new.name).pid()}\n")  # a process that exists, as one that nobody has collected
    cluster.start_agent(old.name)
    cluster.wait_healthy()
    assert cluster.primary().name == new.name, "the old one is a replica"


def test_commits_wait_for_whom_the_monitor_says(cluster: PgAutoFailoverCluster) -> None:
    for mode, k, problem in (("FIRST", 1, "has no FIRST k"), ("ANY", 2, "with 3 replicas or more")):
        with pytest.raises(BadInput, match=problem):
            cluster.synchronous(mode, k)  # type: ignore[arg-type]
    assert cluster.synchronous("off") == dict.fromkeys([node.name for node in cluster.replicas()], "async")
    assert cluster.primary().settings(["synchronous_standby_names"]) == {"synchronous_standby_names": ""}


def test_nobody_is_promoted_who_is_far_behind(cluster: PgAutoFailoverCluster) -> None:
    says, old = kill_primary(cluster, hold_back(cluster, cluster.replicas(), 20_000, "nowhere else"), {})
    assert says is None
    refusal = "which is more than pgautofailover."
    wait_until(
        lambda: refusal in cluster.monitor.agent.log_tail(50), FAILOVER_S, "the monitor to refuse", interval_s=0.1
    )
    assert cluster.leader() is None
    cluster.start_agent(old.name)
    cluster.wait_healthy()
    assert "nowhere else" in seen(cluster.primary())


def test_one_of_priority_0_gives_its_rows_to_another(cluster: PgAutoFailoverCluster) -> None:
    behind, ahead = cluster.replicas()
    cluster.set_candidate_priorities({ahead.name: 0})
    says, old = kill_primary(cluster, hold_back(cluster, [behind], 300, "fetched"), {ahead.name: 0})
    assert another_than(cluster, old.name).name == says == behind.name
    assert "fetched" in seen(behind)


def test_a_taken_port_is_named_before_anything_starts(taken_over: PgAutoFailoverCluster) -> None:
    EmbeddedProvider().down(NAME)
    with taken_port(taken_over.nodes[1].port) as port, pytest.raises(ClusterError, match=f"pg2: port {port} is taken"):
        MANAGER.up(SPEC)
    assert not any(agent.running() for agent in [*taken_over.agents.values(), *taken_over.stores])


def test_a_cluster_of_another_version_is_refused(own_cluster: Cluster) -> None:
    if binaries.has_extension(Path(own_cluster.binaries), EXTENSION):
        pytest.skip("every PostgreSQL that labkit would take here has the extension")
    with pytest.raises(ClusterError, match=r"pgautofailover .* 15"):
        MANAGER.up(ManagedSpec(own_cluster.name))
    assert own_cluster.primary().name == "pg1"

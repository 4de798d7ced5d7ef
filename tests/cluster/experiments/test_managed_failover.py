"""A managed cluster whose primary is partitioned but reachable by clients: what writers and the audit observe."""

from collections.abc import Callable

import pytest
from fixtures.counted_loads import WATCH_S, watch_until_written
from fixtures.optional_programs import needs

import labkit
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.waiting import wait_until
from labkit.experiments.managed_failover import findings, tables
from labkit.loadgen.generator import write_load
from labkit.loadgen.workloads.append_rows import AppendRowsWorkload
from labkit.managers.fault_types import ManagedFault
from labkit.managers.managed_cluster import ManagedCluster, ManagedClusterSpec
from labkit.managers.repmgr.cluster import RepmgrCluster
from labkit.managers.repmgr.manager import RepmgrManager
from labkit.managers.role_monitor import RoleMonitor
from labkit.results.schema import ManagedFailoverBlock

# A check ends by reading the node's own record, and repmgrd then sleeps for a second.
CHECK_HAS_ENDED = """SELECT 1 FROM pg_stat_activity WHERE application_name = 'repmgr' AND query ~ 'repmgr.nodes'
    AND state = 'idle' AND now() - state_change BETWEEN '0.3 s' AND '0.9 s'"""


def inject_fault_between_checks(cluster: RepmgrCluster, fault: ManagedFault, primary: Node):
    """Inject the fault while the replica's repmgrd sleeps.

    In each check, repmgrd pings the primary, and then queries it without a timeout. A partition that begins between
    the two blocks repmgrd until TCP gives up, after 15 minutes or more, so no failover follows.
    """
    (replica,) = cluster.replicas()
    repmgrd = cluster.agents[replica.name].process()

    def suspend_if_asleep() -> bool:
        repmgrd.suspend()
        if not (is_asleep := len(replica.sql(CHECK_HAS_ENDED)) > 0):
            repmgrd.resume()
        return is_asleep

    wait_until(suspend_if_asleep, 60, "repmgrd to end a check", replica, interval_s=0.1)
    try:
        return ManagedCluster.inject_fault(cluster, fault, primary)
    finally:
        repmgrd.resume()


@needs("repmgr")
def test_partitioned_primary_without_fencing_causes_split_brain(
    provider: EmbeddedProvider, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both primaries acknowledge rows, and those of the old primary are lost."""
    asked = {"manager": "repmgr", "faults": "primary-cut-off", "modes": "async", "cluster": "divided"}
    times = {"before_s": 0.5, "return_s": 2, "lifetime_s": 1, "writers": 6, "think_s": 0.1, "replicas": 1}
    watch_until_written(monkeypatch, lambda: provider.find("divided"), primaries=2)
    monkeypatch.setattr(RepmgrCluster, "inject_fault", inject_fault_between_checks)
    run = labkit.managed_failover(labkit.ManagedFailover.build(asked | times | {"watch_s": WATCH_S}))
    (block,) = run._blocks_of(ManagedFailoverBlock)
    assert (run.status, block.verdict, block.false_failover, block.by_itself) == ("complete", "false", True, False)
    assert block.split_brain is not None
    assert block.split_brain.acknowledged[block.old] > 0
    assert block.split_brain.survived is not None
    assert block.split_brain.survived[block.old] == 0
    assert block.counts is not None
    assert block.counts.lost >= block.split_brain.acknowledged[block.old]
    (shown,) = tables.tabulate_split_brains(run).to_dict("records")
    assert shown["two acknowledged rows"] == "1 of 1"
    assert "Two primaries" in run.answer.heading
    assert findings.tabulate_managed_trials(run)["writable_ms"].item() > 0
    assert "divided" not in provider.list_cluster_names()


@pytest.mark.before_release
@needs("repmgr")
def test_repmgr_with_fencing_stops_a_partitioned_primary(provider: EmbeddedProvider) -> None:
    try:
        cluster = RepmgrManager().up(ManagedClusterSpec("fenced", replicas=1, preset="fastest-fenced", links=True))
        old = cluster.primary()
        assert old.settings(["wal_sender_timeout"]) == {"wal_sender_timeout": "2s"}
        log = cluster.agents[old.name].log_file
        wait_until(lambda: "is attached" in log.read_text(), 60, "repmgrd to know its replica", old)
        cluster.inject_fault(ManagedFault.parse("primary-cut-off"), old)
        wait_until(lambda: not old.control.running(), 60, "the fence", old)
    finally:
        provider.down("fenced", purge=True)


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("setting", "value", "sign"),
    [
        ("synchronous_standby_names", "nobody", "wait_event = 'SyncRep'"),
        ("default_transaction_read_only", "on", "query = 'ROLLBACK'"),
    ],
)
def test_role_monitor_counts_a_primary_as_writable_only_after_a_commit(
    make_cluster: Callable[..., Cluster], setting: str, value: str, sign: str
) -> None:
    cluster, rows = make_cluster(replicas=0), AppendRowsWorkload()
    node = cluster.primary()
    write_load.recreate_append_table(cluster, rows)
    node.configure({setting: value, "synchronous_commit": "on"})
    node.control.stop()  # after a reload commits wait only once the checkpointer has seen it
    node.control.start()
    node._wait_ready()
    with node.session() as asking:
        asking.execute("CHECKPOINT")
        with RoleMonitor([node], rows.table, 0) as claims:
            wait_until(lambda: asking.execute(f"SELECT 1 FROM pg_stat_activity WHERE {sign}").fetchone(), 30, "a try")
            assert {claim.committed_ns for claim in claims.list_primary_periods()} == {None}
            node.configure({setting: None})
            wait_until(lambda: claims.list_primary_periods()[-1].committed_ns, 30, "the commit")
        assert asking.execute(f"SELECT count(*) FROM {rows.table}").fetchone() == (0,)

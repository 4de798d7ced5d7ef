"""The built-in manager's watcher, run step by step so that faults occur at the worst moment."""

import contextlib
from collections.abc import Callable
from pathlib import Path

import pytest
from fixtures.clusters import MakeCluster, commits, insert, lose_disk, rows

from labkit.clusters import fault_injection
from labkit.clusters.capabilities import Killable
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.replication import sync_replication
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError
from labkit.failover import FailoverSteps, Refused, rejoining
from labkit.managers.builtin.watcher import FailoverWatcher
from labkit.managers.failure_detector import FailureDetector

pytestmark = pytest.mark.usefixtures("small_clusters")
TIMINGS = {"interval_ms": 20, "patience_ms": 1000}


def guaranteed_replicas(node: Node) -> int:
    with node.session() as connection:
        return sync_replication.read_sync_setting(connection).guaranteed_replicas


def watch_until_failover(watcher: FailoverWatcher, primary: Node, between_polls: Callable[[], object]) -> Node:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(watcher, "_check_replicas", lambda *_: between_polls())
        return watcher._watch_primary(primary)


def find_primary(watcher: FailoverWatcher) -> Node:
    """Take up to four turns of `Watcher.run`, which continues after an error: a turn may only start a server."""
    for _ in range(3):
        with contextlib.suppress(ClusterError):
            return watcher._find_primary()
    return watcher._find_primary()


def test_watcher_includes_a_just_rejoined_node_in_its_quorum_check(own_cluster: Cluster, tmp_path: Path) -> None:
    pg1, pg2, pg3 = own_cluster.nodes
    own_cluster.synchronous("ANY", 1, "on", deadline_s=20)
    watcher = FailoverWatcher(own_cluster, TIMINGS, tmp_path)
    assert watch_until_failover(watcher, pg1, lambda: pg1.control.stop("fast")) is pg2
    insert(pg2)

    def comes_back_and_dies() -> None:
        rejoining.rejoin(own_cluster, pg1, pg2)
        fault_injection.stop_wal_receiver(pg3)
        insert(pg2, 20)
        for node in (pg1, pg2):
            fault_injection.inject_fault(node, "kill")

    with pytest.raises(Refused, match="quorum cannot"):
        watch_until_failover(watcher, pg2, comes_back_and_dies)


def test_watcher_completes_an_interrupted_rejoin(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = make_cluster(replicas=1)
    pg1, pg2 = cluster.nodes
    cluster.synchronous("ANY", 1, "on", deadline_s=20)
    first = FailoverWatcher(cluster, TIMINGS, tmp_path)
    watch_until_failover(first, pg1, lambda: pg1.control.stop("fast"))

    def ended(*_: object) -> None:
        raise SystemExit

    with pytest.MonkeyPatch.context() as patch, contextlib.suppress(SystemExit):
        patch.setattr(rejoining, "restore_sync_replication", ended)
        first._recover_node(pg1, pg2)
    assert guaranteed_replicas(pg2) == 0
    second = FailoverWatcher(cluster, TIMINGS, tmp_path)
    with FailureDetector(pg2) as watch:
        second._check_replicas(watch, watch.query_streaming_replicas() or set())
    if second._recovery_thread is not None:
        second._recovery_thread.join(60)
    wait_until(lambda: guaranteed_replicas(pg2) == 1, 20, "commits to wait again")


def test_the_watcher_starts_a_new_primary_that_died_in_the_failover(own_cluster: Cluster, tmp_path: Path) -> None:
    pg1, _, _ = own_cluster.nodes
    own_cluster.synchronous("ANY", 1, "on", deadline_s=20)
    pg1.control.stop("fast")
    with contextlib.closing(FailoverSteps(own_cluster, pg1)) as steps, pytest.raises(ClusterError):
        steps.run(lambda new: fault_injection.inject_fault(new, "kill"))
    assert commits(find_primary(FailoverWatcher(own_cluster, TIMINGS, tmp_path)))


def test_watcher_replaces_a_primary_that_lost_its_disk_once_the_quorum_is_back(
    own_cluster: Cluster, tmp_path: Path
) -> None:
    pg1, _, pg3 = own_cluster.nodes
    own_cluster.synchronous("ANY", 1, "on", deadline_s=20)
    watcher = FailoverWatcher(own_cluster, TIMINGS, tmp_path)

    def both_die() -> None:
        for node in (pg3, pg1):
            fault_injection.inject_fault(node, "kill")
        lose_disk(pg1)

    with pytest.raises(Refused):
        watch_until_failover(watcher, pg1, both_die)
    pg3.control.start()
    pg3._wait_ready(30)
    assert commits(find_primary(watcher))


def test_watcher_reports_commits_lost_between_choosing_a_candidate_and_fencing(
    make_cluster: MakeCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = make_cluster(replicas=1)
    pg1, pg2 = cluster.nodes
    insert(pg1)
    cluster.wait_for_catchup(20)
    fence = FailoverSteps.fence

    def served_meanwhile(steps: FailoverSteps) -> None:
        assert isinstance(pg1.control, Killable)
        pg1.control.resume()
        insert(pg1, 20)
        fault_injection.inject_fault(pg1, "pause")
        fence(steps)

    monkeypatch.setattr(FailoverSteps, "fence", served_meanwhile)
    watch_until_failover(
        FailoverWatcher(cluster, TIMINGS, tmp_path), pg1, lambda: fault_injection.inject_fault(pg1, "pause")
    )
    assert rows(pg2) == 1
    assert "20 commits" in capsys.readouterr().out

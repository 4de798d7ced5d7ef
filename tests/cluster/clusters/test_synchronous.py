"""`Cluster.synchronous` on real servers: the primary applies the requested replication setting."""

from collections.abc import Iterator

import pytest

from labkit.clusters import fault_injection
from labkit.clusters.cluster import Cluster
from labkit.clusters.replication.sync_replication import read_logged_sync_standbys
from labkit.errors import BadInput, WaitTimeout


def standby_names(cluster: Cluster) -> str:
    return cluster.primary().settings(["synchronous_standby_names"])["synchronous_standby_names"]


@pytest.fixture
def replicated(cluster: Cluster) -> Iterator[Cluster]:
    yield cluster
    for node in cluster.nodes:
        node.configure({"synchronous_standby_names": None, "synchronous_commit": None})


def test_each_replication_mode_change_is_reflected_in_sync_state(replicated: Cluster) -> None:
    assert replicated.synchronous("FIRST", 1, "on", deadline_s=15) == {"pg2": "sync", "pg3": "potential"}
    assert "pg2" in read_logged_sync_standbys(replicated.primary())
    assert replicated.synchronous("ANY", 1, "remote_apply", deadline_s=15) == {"pg2": "quorum", "pg3": "quorum"}
    assert "pg3" in read_logged_sync_standbys(replicated.primary())
    assert replicated.node("pg2").settings(["synchronous_standby_names"]) == {
        "synchronous_standby_names": "ANY 1 (pg1, pg3)"
    }
    assert replicated.synchronous("off", level="local", deadline_s=15) == {"pg2": "async", "pg3": "async"}


def test_changing_the_replication_mode_keeps_the_default_synchronous_commit(replicated: Cluster) -> None:
    before = [node.settings(["synchronous_commit"]) for node in replicated.nodes]
    for mode in ("ANY 1", "off"):
        replicated.synchronous(mode)
        assert [node.settings(["synchronous_commit"]) for node in replicated.nodes] == before


@pytest.mark.parametrize("k", [True, 1.5, "2"])
def test_number_of_synchronous_standbys_must_be_an_integer(replicated: Cluster, k: object) -> None:
    with pytest.raises(BadInput, match="whole number"):
        replicated.synchronous("ANY", k)  # type: ignore[arg-type]


def test_stopped_replica_is_not_counted_and_a_quorum_that_needs_it_is_refused(own_cluster: Cluster) -> None:
    cluster = own_cluster
    cluster.node("pg3").control.stop("fast")
    assert cluster.synchronous("ANY", 1, "on", deadline_s=15) == {"pg2": "quorum"}
    with pytest.raises(BadInput, match=r"ANY 2 .*1 replica.*start pg3"):
        cluster.synchronous("ANY", 2)
    assert standby_names(cluster) == "ANY 1 (pg2, pg3)"
    with cluster.primary().session() as connection:
        connection.execute("CREATE TABLE meanwhile ()")
    assert cluster.synchronous("off", level="off", deadline_s=15) == {"pg2": "async"}
    cluster.node("pg3").control.start()
    cluster.wait_streaming(20)
    assert cluster.synchronous("FIRST", 2, "on", deadline_s=15) == {"pg2": "sync", "pg3": "sync"}


def test_setting_is_restored_if_a_required_replica_does_not_stream(own_cluster: Cluster) -> None:
    fault_injection.stop_wal_receiver(own_cluster.node("pg3"))
    with pytest.raises(WaitTimeout, match=r"sync_state.*restored"):
        own_cluster.synchronous("ANY", 2, "on", deadline_s=1)
    assert standby_names(own_cluster) == ""

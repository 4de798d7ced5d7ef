"""`Cluster.synchronous` on real servers: the primary applies the requested replication setting."""

import warnings
from collections.abc import Iterator

import pytest

from labkit.clusters import fault_injection
from labkit.clusters.cluster import Cluster
from labkit.clusters.replication import sync_replication
from labkit.clusters.replication.sync_replication import read_logged_sync_standbys
from labkit.clusters.waiting import wait_until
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


def test_mode_strings_are_accepted_and_keep_the_default_synchronous_commit(replicated: Cluster) -> None:
    before = [node.settings(["synchronous_commit"]) for node in replicated.nodes]
    for mode, state in (("ANY 1", "quorum"), ("async", "async"), ("off", "async")):
        assert set(replicated.synchronous(mode).values()) == {state}
        assert [node.settings(["synchronous_commit"]) for node in replicated.nodes] == before


def test_interrupted_synchronous_restores_the_settings(replicated: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    names = ["synchronous_standby_names", "synchronous_commit"]
    before = [node.settings(names) for node in replicated.nodes]

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(sync_replication, "wait_until_enforced", interrupt)
    with pytest.raises(KeyboardInterrupt):
        replicated.synchronous("ANY", 1)
    wait_until(lambda: [node.settings(names) for node in replicated.nodes] == before, 20, "the earlier settings")


def test_configure_warns_of_standby_names_that_would_make_commits_hang(replicated: Cluster) -> None:
    primary = replicated.primary()
    with warnings.catch_warnings(action="error"):
        primary.configure({"synchronous_standby_names": "FIRST 1 (standby1, PG2)"})
    with pytest.warns(UserWarning, match=r"standby1.*pg2"):
        primary.configure({"synchronous_standby_names": "standby1"})


@pytest.mark.parametrize("k", [True, 1.5, "2"])
def test_number_of_synchronous_standbys_must_be_an_integer(replicated: Cluster, k: object) -> None:
    with pytest.raises(BadInput, match="whole number"):
        replicated.synchronous("ANY", k)  # type: ignore[arg-type]


@pytest.mark.usefixtures("small_clusters")
def test_quorum_that_needs_a_stopped_or_non_streaming_replica_is_refused(own_cluster: Cluster) -> None:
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

    cluster.synchronous("off", deadline_s=15)
    fault_injection.stop_wal_receiver(cluster.node("pg3"))
    with pytest.raises(WaitTimeout, match=r"sync_state.*restored"):
        cluster.synchronous("ANY", 2, "on", deadline_s=1)
    assert standby_names(cluster) == ""

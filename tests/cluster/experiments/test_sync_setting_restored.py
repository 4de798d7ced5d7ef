"""An experiment leaves a user's synchronous replication setting as it found it."""

import pytest

import labkit
from labkit.clusters.cluster import Cluster
from labkit.experiments.shared.preserved_sync_setting import preserve_sync_replication

NAMES = ["synchronous_standby_names", "synchronous_commit"]


def test_interrupted_experiment_restores_the_quorum(make_cluster, monkeypatch):
    cluster = make_cluster(replicas=2)
    cluster.synchronous("ANY", 1)
    before = [node.settings(NAMES) for node in cluster.nodes]
    synchronous = Cluster.synchronous

    def interrupt_once_unsafe(self, *arguments, **options):
        states = synchronous(self, *arguments, **options)
        if self.primary().settings(NAMES)["synchronous_commit"] == "off":
            raise KeyboardInterrupt
        return states

    monkeypatch.setattr(Cluster, "synchronous", interrupt_once_unsafe)
    with pytest.raises(KeyboardInterrupt):
        labkit.run("quorum-commit", cluster=cluster.name, quick=True)
    assert [node.settings(NAMES) for node in cluster.nodes] == before


@pytest.mark.before_release
def test_setting_is_restored_although_a_replica_is_down(make_cluster):
    cluster = make_cluster(replicas=2)
    cluster.synchronous("ANY", 1)
    before = cluster.primary().settings(NAMES)
    with preserve_sync_replication(cluster):
        cluster.synchronous("off", level="off")
        cluster.node("pg3").stop()
    assert cluster.primary().settings(NAMES) == before


@pytest.mark.before_release
def test_without_a_primary_the_notice_has_the_call_that_restores_it(make_cluster, capsys):
    cluster = make_cluster(replicas=1)
    cluster.synchronous("ANY", 1)
    primary = cluster.primary()
    before = primary.settings(NAMES)
    with preserve_sync_replication(cluster):
        cluster.synchronous("off", level="off")
        primary.stop()
    advice = capsys.readouterr().err.split("`")[1]
    primary.start()
    cluster.wait_streaming()
    eval(advice, {"cluster": cluster})
    assert primary.settings(NAMES) == before

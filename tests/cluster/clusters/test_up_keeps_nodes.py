"""Without `replicas`, `up` keeps the nodes of an existing cluster."""

import json
from collections.abc import Callable

import pytest
from fixtures.clusters import MakeCluster
from fixtures.command_line import invoke
from fixtures.each_provider import docker_before_release

import labkit
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.interface import Provider

pytestmark = pytest.mark.usefixtures("small_clusters")


def list_names(cluster: Cluster) -> list[str]:
    return [node.name for node in cluster.nodes]


@docker_before_release
def test_an_existing_cluster_keeps_more_or_fewer_than_two_replicas(
    each_provider: Provider, make_each: Callable[..., Cluster]
) -> None:
    name, provider = make_each(replicas=1).name, each_provider.name
    labkit.down(name, provider=provider)
    assert list_names(labkit.up(name, provider=provider)) == ["pg1", "pg2"]
    [status] = json.loads(invoke("up", "--name", name, "--provider", provider, "--json").stdout)
    assert [node["name"] for node in status["nodes"]] == ["pg1", "pg2"]

    labkit.up(name, 3, provider=provider)
    cluster = labkit.up(name, provider=provider)
    assert list_names(cluster) == ["pg1", "pg2", "pg3", "pg4"]

    cluster.switchover("pg3")
    assert invoke("replicas", "clean", "--purge", "--name", name, "--provider", provider).exit_code == 0
    assert labkit.up(name, provider=provider).roles() == {"pg3": "primary"}


def test_a_cluster_whose_only_node_was_added_gets_no_other(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=0)
    old, added = cluster.primary(), cluster.add_node("standby")
    source = old.conninfo("replication")
    added.run("pg_basebackup", "-d", source, "-D", added.data_directory, "-R", "-c", "fast", "--no-sync")
    added.start()
    cluster.switchover(added)
    cluster.remove_node(old)
    assert labkit.up(cluster.name).roles() == {"standby": "primary"}


@pytest.mark.before_release
def test_a_manager_adopts_and_restarts_a_cluster_with_its_nodes(make_cluster: MakeCluster) -> None:
    name = make_cluster(replicas=1).name
    assert list_names(labkit.up(name, manager="labkit")) == ["pg1", "pg2"]
    labkit.down(name)
    assert list_names(labkit.up(name)) == ["pg1", "pg2"]

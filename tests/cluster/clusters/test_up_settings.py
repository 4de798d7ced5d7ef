"""`up` keeps the settings of an existing cluster, or changes them all or nothing. Concurrent calls share no port."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from fixtures.clusters import MakeCluster, taken_port
from fixtures.each_provider import docker_before_release

import labkit
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.interface import ClusterSpec, Provider
from labkit.clusters.system import local_ports
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError
from labkit.kit.measuring import cluster_for_run

SETTINGS = {"wal_level": "logical", "work_mem": "5MB", "fsync": "off"}


def read_settings(cluster: Cluster) -> list[dict[str, str]]:
    return [node.settings(list(SETTINGS)) for node in cluster.nodes]


def read_start_time(cluster: Cluster) -> object:
    with cluster.primary().session() as connection:
        return connection.execute("SELECT pg_postmaster_start_time()").fetchone()


@docker_before_release
def test_settings_are_kept_until_replaced_and_a_failed_change_is_undone(
    each_provider: Provider, make_each: Callable[..., Cluster]
) -> None:
    cluster = make_each(replicas=0, settings=SETTINGS)
    started = read_start_time(cluster)
    cluster = labkit.up(cluster.name, 1, provider=each_provider.name)
    assert read_settings(cluster) == [SETTINGS] * 2, "a new replica gets the settings too"
    assert read_start_time(cluster) == started

    cluster.primary().sql("SELECT pg_create_logical_replication_slot('feed', 'pgoutput')")
    with pytest.raises(ClusterError) as refused:
        make_each(replicas=1, settings={})
    assert "feed" in refused.value.reason
    assert "wal_level" in refused.value.reason
    assert "failover" not in str(refused.value)
    assert cluster.roles() == {"pg1": "primary", "pg2": "replica"}
    assert read_settings(cluster) == [SETTINGS] * 2

    cluster.primary().sql("SELECT pg_drop_replication_slot('feed')")
    each_provider.down(cluster.name)
    assert read_settings(make_each(replicas=1)) == [SETTINGS] * 2
    cleared = labkit.up(cluster.name, 1, provider=each_provider.name, settings={})
    assert read_settings(cleared) == [{"wal_level": "replica", "work_mem": "8MB", "fsync": "on"}] * 2


@pytest.mark.usefixtures("small_clusters")
def test_stopped_cluster_survives_bad_settings_and_a_run_reports_the_kept_ones(
    make_cluster: MakeCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    make_cluster(replicas=0)
    cluster = make_cluster(replicas=0, settings={"work_mem": "5MB"})
    labkit.down(cluster.name)
    with pytest.raises(ClusterError, match="no_such_library"):
        make_cluster(replicas=0, settings={"shared_preload_libraries": "no_such_library"})
    assert not cluster.nodes[0].control.running()
    spec = ClusterSpec(cluster.name, 0)
    with cluster_for_run.lease_cluster("embedded", spec, "a-run", stays=True, by_hand=False) as leased:
        assert leased.primary().settings(["work_mem"]) == {"work_mem": "5MB"}
    assert "work_mem = 5MB" in "".join(capsys.readouterr())
    labkit.command(f"up --name {cluster.name} --replicas 0 --clear-settings")
    wait_until(lambda: leased.primary().settings(["work_mem"]) == {"work_mem": "8MB"}, 30, "the reload")


@pytest.mark.usefixtures("small_clusters")
def test_up_warns_of_overridden_settings_and_of_a_delayed_replica(
    make_cluster: MakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = make_cluster(replicas=1)
    primary, replica = cluster.nodes
    primary.configure({"work_mem": "5MB"})
    replica.configure({"work_mem": "6MB", "recovery_min_apply_delay": "1h"})
    primary.sql("CREATE TABLE unreplayed ()")
    labkit.down(cluster.name)
    cluster = make_cluster(replicas=1, settings={"work_mem": "5MB"})
    assert cluster.roles() == {"pg1": "primary", "pg2": "replica"}
    assert "recovery_min_apply_delay" in caplog.text
    (warning,) = [message for message in caplog.messages if "RESET work_mem" in message]
    assert "pg2" in warning
    with pytest.raises(ClusterError, match="recovery_min_apply_delay"):
        cluster.wait_streaming(0.2)


def test_chosen_ports_are_not_chosen_again_before_their_servers_listen(monkeypatch: pytest.MonkeyPatch) -> None:
    (port,) = local_ports.find_free_ports(1, 0, [])
    monkeypatch.setenv("LABKIT_PORTS", f"{port}-{port}")
    with ThreadPoolExecutor(1) as other, local_ports.hold_chosen_ports():
        assert local_ports.find_free_ports(1, 0, []) == [port]
        assert isinstance(other.submit(local_ports.find_free_ports, 1, 0, []).exception(), ClusterError)
        local_ports.check_port_free("pg1", port)
    assert local_ports.find_free_ports(1, 0, []) == [port]


def test_remedies_for_a_taken_port_name_the_cluster(make_cluster: MakeCluster) -> None:
    with taken_port() as port, pytest.raises(ClusterError) as refused:
        make_cluster(replicas=0, base_port=port)
    assert {remedy.arguments["name"] for remedy in refused.value.remedies if remedy.verb != "do"} == {"own"}

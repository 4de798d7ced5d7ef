"""A student adds replicas in one lesson, then continues with a lesson that needs fewer."""

import pytest

import labkit
from labkit.clusters.providers.interface import ClusterSpec
from labkit.errors import ClusterError
from labkit.kit.measuring import cluster_for_run


@pytest.mark.long
@pytest.mark.usefixtures("lab_data", "small_clusters")
def test_cluster_is_recreated_with_fewer_replicas_unless_the_user_created_it() -> None:
    try:
        for replicas in (1, 0):
            with cluster_for_run.lease_cluster(
                "embedded", ClusterSpec("fewer", replicas), "a run", stays=False, by_hand=False
            ) as cluster:
                assert len(cluster.nodes) == replicas + 1
        with cluster_for_run.lease_cluster("embedded", ClusterSpec("fewer", 1), "a run", stays=False, by_hand=True):
            pass
        refused = pytest.raises(ClusterError, match=r"1 replica.*for 0")
        with (
            refused,
            cluster_for_run.lease_cluster("embedded", ClusterSpec("fewer", 0), "a run", stays=False, by_hand=False),
        ):
            pass
    finally:
        labkit.down("fewer", purge=True)

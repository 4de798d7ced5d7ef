"""Repair a shared cluster after a failed test. If the repair fails, later tests on that cluster fail at once."""

from __future__ import annotations

from collections.abc import Iterator
from weakref import WeakKeyDictionary

import pytest

from labkit.clusters.capabilities import Isolatable, Killable
from labkit.clusters.cluster import Cluster
from labkit.errors import LabkitError
from labkit.ha import up_down
from labkit.ha.managers.managed_cluster import ManagedCluster
from labkit.ha.temporary.cluster import TemporaryCluster

MENDED_S = 30.0
_BROKEN: WeakKeyDictionary[Cluster, str] = WeakKeyDictionary()


def mend(shared: Cluster) -> None:
    """Undo every fault and start stopped nodes. Raise LabkitError unless the cluster is then healthy."""
    cluster = up_down.find_cluster(shared.name, provider=shared.provider) or shared  # a manager may now control it
    for control in (node.control for node in cluster.nodes if node.control.running()):
        if isinstance(control, Killable):
            control.resume()
        if isinstance(control, Isolatable):
            control.rejoin_network()
    if isinstance(cluster, ManagedCluster):
        if cluster.links:
            cluster.links.heal()
        up_down.up(cluster.name, len(cluster.nodes) - 1).wait_streaming(MENDED_S)
        return
    for node in cluster.nodes:
        node.control.start()
    for node in cluster.nodes:
        node.wait_ready(MENDED_S)
    cluster.wait_streaming(MENDED_S)


@pytest.fixture(autouse=True)
def mended(request: pytest.FixtureRequest) -> Iterator[None]:
    """Repair shared clusters after a failed test. Only wider-scoped (shared) fixtures are set up before this one."""
    given = request.node.funcargs.values()
    shared = [each for each in given if isinstance(each, Cluster) and each.provider != "attach"]
    shared = [each for each in shared if not isinstance(each, TemporaryCluster)]  # `reset` repairs these
    for cluster in shared:
        if cluster in _BROKEN:
            pytest.fail(_BROKEN[cluster], pytrace=False)
    failed = request.session.testsfailed
    yield
    if request.session.testsfailed > failed:
        for cluster in shared:
            try:
                mend(cluster)
            except LabkitError as error:
                _BROKEN[cluster] = f"{request.node.name} has left cluster {cluster.name} broken: {error}"
                break

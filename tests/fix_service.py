"""An HTTP service on the shared cluster."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import httpx
import pytest
from fix_load import DATA

from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.loadgen import dataset
from labkit.loadgen.service import BackendNode, RunningService, ServiceSpec, run_service


def spec_for(nodes: Iterable[Node], connections: int = 4, **changes: Any) -> ServiceSpec:
    """Return the spec of a service with `connections` connections to each node."""
    return ServiceSpec(tuple(BackendNode(n.name, n.conninfo("app"), connections) for n in nodes), **changes)


@pytest.fixture(scope="module")
def served(cluster: Cluster) -> Cluster:
    """Return the shared cluster, with the users table of `DATA` on every node."""
    dataset.seed(cluster, DATA)
    cluster.wait_for_catchup(20)
    return cluster


@pytest.fixture(scope="module")
def service(served: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningService]:
    """Yield a service that reads from both replicas."""
    with run_service(spec_for(served.replicas()), tmp_path_factory.mktemp("service") / "service.log") as started:
        yield started


@pytest.fixture(scope="module")
def client(service: RunningService) -> Iterator[httpx.Client]:
    with httpx.Client(base_url=service.url, trust_env=False, timeout=30) as opened:
        yield opened


def metric(client: httpx.Client, name: str, **labels: str) -> float:
    """Return the current sum of the /metrics samples with this name and these labels."""
    from prometheus_client.parser import text_string_to_metric_families

    return sum(
        sample.value
        for family in text_string_to_metric_families(client.get("/metrics").text)
        for sample in family.samples
        if sample.name == name and labels.items() <= sample.labels.items()
    )

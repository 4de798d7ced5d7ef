"""Routing of reads to real replicas: policies, health and lag checks, and libpq's load balancing."""

from dataclasses import replace
from pathlib import Path
from typing import get_args

import pytest
from fixtures.clusters import paused, write_wal
from fixtures.counted_loads import drive_until, running_load
from fixtures.loads import DATA

from labkit._internal.names import Policy
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.waiting import wait_until
from labkit.experiments.routing.load_targets import HealthCheckedNodes, route_to_replicas_via_libpq
from labkit.experiments.routing.replica_watcher import watch_replicas
from labkit.loadgen import dataset
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.routing import ServingNodes


def test_every_policy_and_libpq_spread_reads_over_all_replicas(load: LoadSpec, seeded: Cluster) -> None:
    replicas = seeded.replicas()
    short = replace(load, arrivals=ClosedLoop(20, think_s=0.01))
    routes = [ServingNodes(replicas, 8, policy) for policy in get_args(Policy)]
    for number, route in enumerate([*routes, route_to_replicas_via_libpq(replicas, 20)]):
        spec = replace(short, targets=route.targets, part=load.part.with_name(f"{number}.parquet"))
        result, ops = drive_until(route.apply_routing(spec), 300)
        mine = ops[ops["start_ns"] >= result.from_ns]
        assert set(mine["node"]) == {"pg2", "pg3"}, route
        assert (mine["outcome"] == "ok").all()


@pytest.mark.before_release
def test_hung_or_lagging_replica_gets_no_reads_until_it_recovers(
    load: LoadSpec, own_cluster: Cluster, tmp_path: Path
) -> None:
    dataset.seed(own_cluster, DATA)
    own_cluster.wait_for_catchup(20)
    primary, replicas = own_cluster.primary(), own_cluster.replicas()
    route = HealthCheckedNodes(replicas, 8, route=tmp_path / "route")
    lagging, hanging = replicas

    spec = route.apply_routing(
        replace(load, arrivals=ClosedLoop(20, think_s=0.01), targets=route.targets, timeout_s=60)
    )
    with (
        watch_replicas(own_cluster.nodes, replicas, tmp_path / "route", max_lag_bytes=100_000),
        running_load(spec) as running,
    ):

        def wait_served_by(*nodes: Node) -> None:
            names, before = {node.name for node in nodes}, len(running.requests)

            def is_served_by_nodes() -> bool:
                last = running.requests[before:][-100:]
                return len(last) == 100 and {request.node for request in last} == names

            wait_until(is_served_by_nodes, 30, f"100 requests in a row to be served by {sorted(names)}")

        wait_served_by(lagging, hanging)
        lagging.sql("SELECT pg_wal_replay_pause()")
        write_wal(primary, 500)
        wait_served_by(hanging)
        lagging.sql("SELECT pg_wal_replay_resume()")
        wait_served_by(lagging, hanging)
        with paused(hanging):
            wait_served_by(lagging)  # with round-robin, all users would soon wait for the other replica
        wait_served_by(lagging, hanging)
    assert set(running.ops["outcome"]) == {"ok"}

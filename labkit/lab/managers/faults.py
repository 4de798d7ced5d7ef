"""Injecting faults into a managed cluster, and removing them again.

    node = faults.concerned(cluster, fault)
    done = faults.inject(cluster, fault, node)
    faults.heal(cluster, fault, node)

What a manager then does with its servers is what is to be seen: nothing here starts or promotes one.
"""

from __future__ import annotations

import time
from typing import assert_never

from labkit.errors import BadInput, ClusterError
from labkit.lab.cluster.node import Node
from labkit.lab.cluster.powers import Killable, Signalled
from labkit.lab.managers.fault import ManagedFault
from labkit.lab.managers.managed_cluster import Links, ManagedCluster
from labkit.remedies import advice


def check(cluster: ManagedCluster, fault: ManagedFault) -> None:
    """Raises BadInput if the cluster, or its manager, lacks what the fault needs."""
    if reason := fault.why_not(cluster.manager):
        raise BadInput(f"fault: {fault} is not possible: {reason}")
    if "links" in fault.kind.needs and cluster.links is None:
        helps = advice("bring the cluster up with links")
        raise BadInput(
            f"fault: {fault} needs relays between the nodes, and cluster {cluster.name} has none", remedy=helps
        )


def concerned(cluster: ManagedCluster, fault: ManagedFault) -> Node:
    """The node that the fault will be done to: the primary, or the first replica. Raises ClusterError."""
    if fault.kind.to == "primary":
        return cluster.primary()
    replicas = cluster.replicas()
    if not replicas:
        raise ClusterError(f"cluster {cluster.name} has no replica that answers")
    return replicas[0]


def inject(cluster: ManagedCluster, fault: ManagedFault, node: Node) -> Signalled:
    """Inject the fault into the node; returns when that happened. Raises BadInput, ClusterError."""
    check(cluster, fault)
    agent = cluster.agents.get(node.name)
    done = Signalled(time.monotonic_ns())
    match fault.name:
        case "postgres-killed":
            done = _kill(node)
        case "node-killed":
            if agent is not None:
                agent.pause()  # it must not see its server's end
            done = _kill(node)
            if agent is not None:
                agent.kill()
        case "host-silent":
            if agent is not None:
                agent.pause()
            assert isinstance(node.control, Killable)
            done = node.control.pause()
            _links(cluster).cut_off(node.name)
        case "agent-killed":
            cluster.agents[node.name].kill()
        case "agent-paused":
            cluster.agents[node.name].pause()
        case "store-gone":
            for store in cluster.stores:
                store.pause()
            for store in cluster.stores:
                store.kill()
        case "primary-cut-off" | "replica-cut-off":
            _links(cluster).cut_off(node.name)
        case "slow-link":
            _links(cluster).slow(node.name, fault.amount)
        case "lossy-link":
            _links(cluster).lossy(node.name, fault.amount / 100)
        case _:
            assert_never(fault.name)
    return done


def heal(cluster: ManagedCluster, fault: ManagedFault, node: Node) -> None:
    """Take the cause away: resume, mend, or start the manager's programs again; servers are the manager's business.

    Raises ClusterError.
    """
    match fault.name:
        case "postgres-killed":
            pass
        case "node-killed" | "agent-killed":
            if node.name in cluster.agents:
                cluster.start_agent(node.name)
        case "host-silent":  # a host that comes back has none of its programs
            if node.control.running():
                _kill(node)
            if node.name in cluster.agents:
                cluster.agents[node.name].kill()
            _links(cluster).mend()
            if node.name in cluster.agents:
                cluster.start_agent(node.name)
        case "agent-paused":
            cluster.agents[node.name].resume()
        case "store-gone":
            cluster.start_stores()
        case "primary-cut-off" | "replica-cut-off" | "slow-link" | "lossy-link":
            _links(cluster).mend()
        case _:
            assert_never(fault.name)


def _kill(node: Node) -> Signalled:
    assert isinstance(node.control, Killable)
    return node.control.kill("tree")


def _links(cluster: ManagedCluster) -> Links:
    assert cluster.links is not None
    return cluster.links

"""Injecting faults into a managed cluster, and removing them again.

    node = faults.concerned(cluster, fault)
    done = faults.inject(cluster, fault, node)
    faults.heal(cluster, fault, node)

What a manager then does with its servers is what is to be seen: nothing here starts or promotes one.
"""

from __future__ import annotations

import time

from labkit.errors import BadInput, ClusterError
from labkit.lab.cluster.node import Node
from labkit.lab.cluster.powers import Signalled
from labkit.lab.failover import faults as of_servers
from labkit.lab.managers.fault import ManagedFault
from labkit.lab.managers.managed_cluster import ManagedCluster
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
    kind, links = fault.kind, cluster.links
    agent = cluster.agents.get(node.name) if kind.agent else None
    done = Signalled(time.monotonic_ns())
    if agent and (kind.server or kind.agent == "pause"):
        agent.pause()  # first: it must not see what happens to its server
    if kind.server:
        done = of_servers.inject(node, kind.server)
    if agent and kind.agent == "kill":
        agent.kill()
    if kind.store:
        for store in cluster.stores:
            store.pause()
        for store in cluster.stores:
            store.kill()
    if links and kind.links == "cut":
        links.cut_off(node.name)
    elif links and kind.links == "slow":
        links.slow(node.name, fault.amount)
    elif links and kind.links == "lossy":
        links.lossy(node.name, fault.amount / 100)
    return done


def heal(cluster: ManagedCluster, fault: ManagedFault, node: Node) -> None:
    """Take the cause away: resume, mend, or start the manager's programs again; servers are the manager's business.

    Raises ClusterError.
    """
    kind = fault.kind
    agent = cluster.agents.get(node.name) if kind.agent else None
    if kind.server == "pause":  # a host that comes back has none of its programs
        if node.control.running():
            of_servers.inject(node, "kill")
        if agent:
            agent.kill()
    if cluster.links and kind.links:
        cluster.links.mend()
    if kind.store:
        cluster.start_stores()
    if agent and kind.agent == "pause" and not kind.server:
        agent.resume()
    elif agent:
        cluster.start_agent(node.name)

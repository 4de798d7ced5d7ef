"""Cascading replication across a change of primary: which replica keeps its upstream, and the slots that this needs."""

import contextlib
import shutil
from collections.abc import Collection, Mapping, Sequence

import psycopg

from labkit.clusters import sql
from labkit.clusters.capabilities import SupportsOfflineFileAccess
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.server import EmbeddedServer
from labkit.clusters.replication.topology import find_upstream, parse_own_slot
from labkit.errors import ClusterError
from labkit.failover import offline_state

_UPSTREAM_SETTINGS = ("primary_conninfo", "primary_slot_name")


def list_upstream_chain(name: str, upstreams: Mapping[str, str]) -> list[str]:
    """Return the upstream of `name`, the upstream of that node, and so on. A cycle is followed once."""
    chain: list[str] = []
    while name in upstreams and upstreams[name] not in chain:
        chain.append(name := upstreams[name])
    return chain


def plan_upstreams(
    replicas: Sequence[str], upstreams: Mapping[str, str], new: str, healthy: Collection[str], direct_needed: int
) -> dict[str, str]:
    """Map each of `replicas` to the node from which it streams after the promotion of `new`.

    A replica keeps its entry in `upstreams` if that node is `healthy`, and otherwise follows `new`. Only a direct
    standby can acknowledge commits, so further healthy replicas follow `new` until there are `direct_needed` of them.
    """
    plan = {name: upstreams[name] if upstreams.get(name) in healthy else new for name in replicas}
    for name in replicas:
        if name in list_upstream_chain(name, plan):
            plan[name] = new
    nearest_first = sorted(healthy, key=lambda name: len(list_upstream_chain(name, plan)))
    return plan | dict.fromkeys(nearest_first[: max(0, direct_needed)], new)


def read_upstream(cluster: Cluster, node: Node, session: sql.Connection | None = None) -> tuple[Node | None, str]:
    """Return the member that a node's primary_conninfo names, if any, and its primary_slot_name.

    `session` is a connection to the node. Without it, the configuration files of a stopped or frozen node are read.
    """
    settings = sql.read_settings_fast(session, _UPSTREAM_SETTINGS) if session else _read_upstream_settings(node)
    with contextlib.suppress(psycopg.ProgrammingError):  # primary_conninfo is malformed
        others = [other for other in cluster._member_nodes if other.name != node.name]
        return find_upstream(settings["primary_conninfo"], others), parse_own_slot(settings["primary_slot_name"])
    return None, ""


def _read_upstream_settings(node: Node) -> dict[str, str]:
    with contextlib.suppress(ClusterError):
        if node.control.running() and not node.is_frozen():
            with node._own_session(connect_timeout=2) as session:
                if sql.read_role(session) == "replica":
                    return sql.read_settings_fast(session, _UPSTREAM_SETTINGS)
        elif isinstance(node.control, SupportsOfflineFileAccess) and offline_state.has_standby_signal(node):
            return {name: node.control.read_setting(name) for name in _UPSTREAM_SETTINGS}
    return dict.fromkeys(_UPSTREAM_SETTINGS, "")


def list_downstream_slots(cluster: Cluster, upstream: Node) -> dict[str, str]:
    """Map each member that is configured to stream from `upstream` through a slot to the name of that slot."""
    configured = {node.name: read_upstream(cluster, node) for node in cluster._member_nodes if node is not upstream}
    return {name: slot for name, (source, slot) in configured.items() if source is upstream and slot}


def has_slot(session: sql.Connection, slot: str) -> bool:
    """Return whether an upstream has the physical slot that a replica names; True if the replica names none."""
    return not slot or slot in sql.list_physical_slots(session)


def find_healthy_upstream(cluster: Cluster, node: Node, primary: Node) -> Node | None:
    """Return the replica that `node` is configured to follow, if it has the node's slot and gets the primary's WAL."""
    chain: list[Node] = []
    upstream, slot = read_upstream(cluster, node)
    with contextlib.suppress(ClusterError):
        while upstream is not None and upstream not in (primary, node, *chain):
            with upstream._own_session(connect_timeout=2) as session:
                if not has_slot(session, slot) or not sql.read_upstream_address(session):
                    return None
                chain.append(upstream)
                upstream, slot = read_upstream(cluster, upstream, session)
    is_connected = upstream is primary and cluster.partitioned().isdisjoint(replica.name for replica in chain)
    return chain[0] if chain and is_connected else None


def drop_former_slot(upstream: Node, session: sql.Connection | None, slot: str) -> None:
    """Drop the slot of a replica that has left `upstream`. `session` is a connection to it, if it responds.

    If the node is unresponsive and its files cannot be changed, the next `up` or its rejoin drops the slot.
    """
    if session is not None:
        sql.drop_slot(session, slot)
    elif isinstance(server := upstream.control, EmbeddedServer) and not server.running():
        # Rename first, as PostgreSQL does: a server does not start with half a slot, but it removes a .tmp directory.
        directory = server.data_directory / "pg_replslot" / slot
        with contextlib.suppress(OSError):
            shutil.rmtree(directory.rename(directory.with_name(f"{slot}.tmp")))

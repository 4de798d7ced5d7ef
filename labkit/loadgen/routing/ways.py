"""Load targets other than one fixed pool per node: watched replicas, libpq's host selection, and balancers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from psycopg.conninfo import make_conninfo

from labkit.clusters.node import SCRAM, Node
from labkit.loadgen.generator.connections import CONNECT_TIMEOUT_NS
from labkit.loadgen.generator.spec import Clients, LoadSpec
from labkit.loadgen.generator.targets import Target
from labkit.loadgen.routing import Serving

FOR_EVER_S = 365 * 24 * 3600.0
_CONNECT_TIMEOUT_S = CONNECT_TIMEOUT_NS / 1e9  # the same timeout as with one pool per node


@dataclass(frozen=True)
class WatchedNodes(Serving):
    """Serving nodes restricted to those listed in the file `route`, which `watch_replicas` keeps up to date."""

    route: Path | None = None

    def sends(self, load: LoadSpec) -> LoadSpec:
        return replace(super().sends(load), route=self.route)


@dataclass(frozen=True)
class ByClients:
    """A load target where each connection is assigned a node when it is opened, by libpq's rules or by a balancer."""

    nodes: Sequence[Node]
    clients: Clients

    @property
    def targets(self) -> tuple[Target, ...]:
        return tuple(Target(node.name, node.own_conninfo("app"), 0) for node in self.nodes)

    def sends(self, load: LoadSpec) -> LoadSpec:
        return replace(load, clients=self.clients)


def by_libpq(replicas: Sequence[Node], connections: int, lifetime_s: float = FOR_EVER_S) -> ByClients:
    """Route each connection like libpq with load_balance_hosts=random and target_session_attrs=prefer-standby."""
    return ByClients(replicas, Clients(connections, lifetime_s, _CONNECT_TIMEOUT_S, "prefer-standby", name="replicas"))


def to_primary_by_libpq(nodes: Sequence[Node], connections: int) -> ByClients:
    """Route each connection like libpq with target_session_attrs=read-write and all nodes as hosts."""
    return ByClients(nodes, Clients(connections, FOR_EVER_S, _CONNECT_TIMEOUT_S, "read-write"))


def through(balancer: str, conninfo: str, nodes: Sequence[Node], connections: int) -> ByClients:
    """Route each connection through the balancer at `conninfo`, which may forward it to any of `nodes`."""
    conninfo = make_conninfo(conninfo, require_auth=SCRAM)
    return ByClients(nodes, Clients(connections, FOR_EVER_S, _CONNECT_TIMEOUT_S, through=conninfo, name=balancer))

"""Ways to replicas beside a plain pool for each: pools of watched nodes, the choice of libpq, or a balancer."""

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
_CONNECT_S = CONNECT_TIMEOUT_NS / 1e9  # as where each node has a pool of its own


@dataclass(frozen=True)
class WatchedNodes(Serving):
    """Those of the nodes that the file at `route` names, which `watching` keeps up to date."""

    route: Path | None = None

    def sends(self, load: LoadSpec) -> LoadSpec:
        return replace(super().sends(load), route=self.route)


@dataclass(frozen=True)
class ByClients:
    """Any of the nodes: each connection finds one when it is opened, by itself as libpq does, or through a balancer."""

    nodes: Sequence[Node]
    clients: Clients

    @property
    def targets(self) -> tuple[Target, ...]:
        return tuple(Target(node.name, node.own_conninfo("app"), 0) for node in self.nodes)

    def sends(self, load: LoadSpec) -> LoadSpec:
        return replace(load, clients=self.clients)


def by_libpq(replicas: Sequence[Node], connections: int, lifetime_s: float = FOR_EVER_S) -> ByClients:
    """What load_balance_hosts=random and target_session_attrs=prefer-standby do: chance decides, once a connection."""
    return ByClients(replicas, Clients(connections, lifetime_s, _CONNECT_S, "prefer-standby", name="replicas"))


def to_primary_by_libpq(nodes: Sequence[Node], connections: int) -> ByClients:
    """What target_session_attrs=read-write does with all nodes in the connection string."""
    return ByClients(nodes, Clients(connections, FOR_EVER_S, _CONNECT_S, "read-write"))


def through(balancer: str, conninfo: str, nodes: Sequence[Node], connections: int) -> ByClients:
    """What a balancer leads to, which may be any of `nodes`."""
    conninfo = make_conninfo(conninfo, require_auth=SCRAM)
    return ByClients(nodes, Clients(connections, FOR_EVER_S, _CONNECT_S, through=conninfo, name=balancer))

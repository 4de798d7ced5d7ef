"""What HAProxy and Envoy have in common: they forward TCP connections, and ask each node for its role over HTTP."""

from __future__ import annotations

import os
import socket
import sys
from abc import abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from labkit.lab.cluster.node import Node, User
from labkit.lab.managers.patroni.cluster import PatroniCluster
from labkit.lab.routing.balancers import workplace
from labkit.lab.routing.balancers.running_balancer import Balancer, BalancerSpec, Running
from labkit.lab.routing.balancers.workplace import Workplace
from labkit.lab.system import local_ports
from labkit.units import count

READ, WRITE = "read", "write"
ADMIN = "admin.sock"
"""The socket in a balancer's folder for questions about itself. Whoever reaches Envoy's can end it."""
_SILENT_S = 2.0


@dataclass(frozen=True)
class Endpoint:
    """Where clients connect. `asks`: the path that the health check of a node answers with 200 if it is led to."""

    name: str
    port: int
    asks: str


@dataclass(frozen=True)
class Plan:
    """What a configuration is made of. `health`: node -> the port of its health check. `folder`: where the balancer
    works. `connections`: how many clients each endpoint serves."""

    mode: str
    endpoints: tuple[Endpoint, Endpoint]
    nodes: Sequence[Node]
    health: Mapping[str, int]
    folder: Path
    connections: int

    def admin(self) -> socket.socket:
        """A connection to the balancer's own socket. Raises OSError."""
        with ExitStack() as opened, ExitStack() as failed:
            folder = os.open(self.folder, os.O_RDONLY)
            opened.callback(os.close, folder)
            connection = failed.enter_context(socket.socket(socket.AF_UNIX))
            connection.settimeout(_SILENT_S)
            # The path of a socket has at most 107 bytes, that of the folder may have more.
            connection.connect(
                f"/proc/self/fd/{folder}/{ADMIN}" if sys.platform == "linux" else f"{self.folder}/{ADMIN}"
            )
            failed.pop_all()
        return connection


@dataclass(frozen=True)
class Backend:
    """A node behind an endpoint, as the balancer reports it."""

    endpoint: str
    node: str
    connections: int
    is_up: bool
    checked: bool


class Forwarder(Balancer):
    """A connection stays with the server that it was given, whatever is sent over it."""

    @abstractmethod
    def command(self) -> tuple[list[str], str]:
        """What starts it, and the file that it reads its configuration from."""

    @abstractmethod
    def configuration(self, plan: Plan) -> str:
        """The text of that file."""

    @abstractmethod
    def servers(self, plan: Plan) -> Iterable[Backend]:
        """Its own figures. Raises ClusterError if it does not answer."""

    def run(self, asked: BalancerSpec, place: Workplace, opened: ExitStack) -> Running:
        cluster = asked.cluster
        command, file = self.command()
        read, write = workplace.ports(2, asked.base_port, self.title)
        lag = "" if asked.max_lag_bytes is None else f"?lag={asked.max_lag_bytes}"
        endpoints = Endpoint(READ, read, f"/replica{lag}"), Endpoint(WRITE, write, "/primary")
        if isinstance(cluster, PatroniCluster):
            health = {node.name: cluster.rest[node.name] for node in cluster.nodes}
            answered = {}
        else:
            more = local_ports.free_ports(len(cluster.nodes), 0, [], taken=[read, write])
            health = {node.name: port for node, port in zip(cluster.nodes, more, strict=True)}
            answered = {health[node.name]: node.own_conninfo("app") for node in cluster.nodes}
        opened.enter_context(workplace.attended(place, answered))
        plan = Plan(asked.mode, endpoints, cluster.nodes, health, place.folder, asked.connections)
        place.start(command, {file: self.configuration(plan)})
        running = RunningForwarder(place, asked.version, opened.pop_all().close, self, plan)
        return running.wait(running.has_checked, f"{self.title} to check {count(len(cluster.nodes), 'node')}")


class RunningForwarder(Running):
    """A running balancer that forwards connections."""

    def __init__(self, place: Workplace, version: str, end: Callable[[], None], kind: Forwarder, plan: Plan) -> None:
        super().__init__(place, version, end)
        self._kind, self._plan = kind, plan

    def read(self, user: User = "app") -> str:
        return self._endpoint(self._plan.endpoints[0].port, user)

    def write(self, user: User = "app") -> str:
        return self._endpoint(self._plan.endpoints[1].port, user)

    def connections(self) -> Mapping[str, int]:
        found: Counter[str] = Counter()
        for server in self._kind.servers(self._plan):
            found[server.node] += server.connections
        return found

    def leads_to(self) -> dict[str, list[str]]:
        """Endpoint (`read`, `write`) -> the nodes that it gives connections to now. Raises ClusterError."""
        found: dict[str, list[str]] = {READ: [], WRITE: []}
        for server in self._kind.servers(self._plan):
            if server.is_up:
                found[server.endpoint].append(server.node)
        return found

    def has_checked(self) -> bool:
        """Whether it has an answer from every node: until then it may have a node's role wrong."""
        return all(server.checked for server in self._kind.servers(self._plan))

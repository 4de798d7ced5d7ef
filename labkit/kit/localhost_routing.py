"""The meaning of `localhost` in `labkit.http` if labkit runs in a container that has the Docker engine's socket.

In this order, it is a server in that container, the container that publishes the port, or a server on the host.
"""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import os
import socket
from dataclasses import dataclass
from typing import TYPE_CHECKING

from labkit._internal.notices import print_notice
from labkit.clusters.system import containerization
from labkit.errors import ClusterError
from labkit.loadgen.http_api.origin import Route

if TYPE_CHECKING:
    from labkit.clusters.providers.docker.published_ports import PublishedPorts

_PROBE_TIMEOUT_S = 1.0
_IN_OWN_CONTAINER = "a server in labkit's own container"
_announced: dict[tuple[str, int], str] = {}


def create_router(host: str, port: int) -> LocalhostRouter | None:
    """Return the router for a loopback address in a container; None for any other address, and outside a container."""
    is_loopback = host.removesuffix(".").rpartition(".")[2] == "localhost"
    with contextlib.suppress(ValueError):
        address = ipaddress.ip_address(host)
        is_loopback = address.is_loopback or address.is_unspecified
    return LocalhostRouter(host, port) if is_loopback and containerization.read_container_id() else None


@dataclass
class LocalhostRouter:
    """The Router of one API. It is pickled for the load generators, so it holds no connection to the engine."""

    host: str
    port: int
    _is_in_own_container: bool = False

    def find_route(self, *, may_join: bool) -> Route | None:
        """Return the server's current address; None if the URL needs no translation. Raises ClusterError."""
        if (ports := _connect_to_engine(os.getpid())) is None:
            return None
        # Keep this choice, so that no request goes to another backend while this one restarts.
        self._is_in_own_container = self._is_in_own_container or self._has_local_listener()
        if self._is_in_own_container:
            return Route(self.host, self.port, _IN_OWN_CONTAINER, "check that the backend runs")
        if publisher := ports.find_publisher(self.host, self.port, may_join=may_join):
            name, port = publisher.name, publisher.port
            advice = f"check that the backend listens on 0.0.0.0:{port}, and see `docker logs {name}`"
            description = f"port {port} of the container {name}"
            return Route(publisher.address, port, description, advice, may_move=True)
        if (address := containerization.find_host_address()) is None:
            return None
        advice = (
            "start the backend, and publish its port if it is in a container; on a Linux host, containers cannot reach "
            f"127.0.0.1, so make it listen on {address} or 0.0.0.0, and let the firewall admit Docker's networks"
        )
        description = f"the host at {address}, because no running container publishes port {self.port}"
        return Route(address, self.port, description, advice)

    def announce(self, route: Route) -> None:
        """Print which server was chosen, unless this process has printed the same choice last."""
        if _announced.get((self.host, self.port)) != route.description:
            _announced[self.host, self.port] = route.description
            # A program that tests a server in its own container keeps its standard output.
            print_notice(
                f"Requests to {self.host}:{self.port} go to {route.description}.", stderr=self._is_in_own_container
            )

    def _has_local_listener(self) -> bool:
        try:
            with socket.create_connection((self.host, self.port), _PROBE_TIMEOUT_S) as probe:
                return bool(probe.getsockname() != probe.getpeername())  # TCP can connect a socket to itself
        except OSError as error:
            return isinstance(error, TimeoutError)  # The server's backlog is full.


@functools.cache
def _connect_to_engine(_pid: int) -> PublishedPorts | None:
    """Return the engine's published ports; None without an engine, or if this process shares its host's network."""
    if containerization.read_container_id():  # A remote load generator may be outside any container.
        with contextlib.suppress(ImportError, ClusterError):  # The package `docker` is optional.
            from labkit.clusters.providers.docker.published_ports import PublishedPorts

            return PublishedPorts.connect()
    return None

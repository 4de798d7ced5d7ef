"""The containers behind the ports of the host's loopback interface, as labkit's own container reaches them."""

from dataclasses import dataclass
from typing import NamedTuple, Self

from labkit._internal.notices import print_notice
from labkit.clusters.providers.docker import own_container
from labkit.clusters.providers.docker.engine import Container, Engine, translate_errors


class Publisher(NamedTuple):
    """A container that publishes a port, with its own address and its own number for that port."""

    name: str
    address: str
    port: int


@dataclass(frozen=True)
class PublishedPorts:
    """The engine's published ports, for a process in the container `own`."""

    engine: Engine
    own: Container

    @classmethod
    def connect(cls) -> Self | None:
        """Connect to the engine; None if this process reaches published ports directly. Raises ClusterError."""
        engine = Engine()
        own = own_container.find_network_container(engine)
        return cls(engine, own) if own else None

    def find_publisher(self, host: str, port: int, *, may_join: bool) -> Publisher | None:
        """Return the running container that publishes `port` on the loopback address `host`. Raises ClusterError.

        Without `may_join`, a container is found only if it shares a network with labkit's.
        """
        loopback = (host,) if host == "::1" or host.startswith("127.") else ("127.0.0.1", "::1")
        with translate_errors():
            running = self.engine.client.containers.list(sparse=True)
        for container in running:
            for binding in container.attrs["Ports"] or ():
                is_match = (binding["Type"], binding.get("PublicPort")) == ("tcp", port)
                is_on_loopback = binding.get("IP", "") in ("", "0.0.0.0", "::", *loopback)
                if is_match and is_on_loopback and (address := self._reach(container, may_join=may_join)):
                    name = min(container.attrs["Names"], key=lambda name: name.count("/"))  # `--link` adds names
                    return Publisher(name.removeprefix("/"), address, binding["PrivatePort"])
        return None

    def _reach(self, container: Container, *, may_join: bool) -> str | None:
        if not may_join:
            return own_container.reach_container(self.own, container, may_join=False)
        before = own_container.list_joined_networks(self.own)
        address = own_container.reach_container(self.own, container)
        for network in own_container.list_joined_networks(self.own):
            if network not in before:
                print_notice(own_container.describe_joined_network(self.own, network))
        return address

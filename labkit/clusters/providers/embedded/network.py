"""Delay or partition the replication links of embedded servers.

Replicas normally connect straight to their primary. The first delay or partition points every `primary_conninfo` at
TCP relays (clusters/relays/). The next `up`, or the `reset` of a temporary cluster, undoes that.
"""

import abc
import contextlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

from psycopg.conninfo import conninfo_to_dict

from labkit._internal.notices import log
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.capabilities import SupportsNetworkFaults
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded import direct_streams
from labkit.clusters.providers.embedded.server import get_embedded_server
from labkit.clusters.relays import control
from labkit.clusters.relays.relay import RelayRoute, TrafficRules, read_rules
from labkit.clusters.system import conf_files
from labkit.errors import ClusterError

_MARKER = "links.on_demand"
"""The file that exists while a RelayedNetwork sends replication through the relays.

A cluster with an HA manager starts relays of its own and has no such file.
"""


class RelayedNetwork(abc.ABC):
    """Delays and partitions for the embedded cluster in `folder`. The first such fault reroutes its replication."""

    def __init__(self, folder: Path, nodes: Sequence[Node]) -> None:
        self._folder, self._nodes = folder, nodes

    def relay_address(self, node: str) -> tuple[str, int] | None:
        """Return the address of a node's relay; None while replication is direct."""
        with contextlib.suppress(ClusterError):  # a node that is just being added has no relay yet
            return relays.peer_address(node) if (relays := self._find_running_relays()) else None
        return None

    def partition(self, node: str) -> None:
        check_is_member(self._nodes, node)
        self.reroute().partition(node)
        for replica, upstream in direct_streams.find_blocked_direct_streams(self._nodes, node).items():
            direct_streams.terminate_wal_sender(replica, upstream)

    def delay(self, node: str, delay_ms: float) -> None:
        check_is_member(self._nodes, node)
        self.reroute().delay(node, delay_ms)
        # Keep these streams: without one, the replica would get no WAL at all, and synchronous commits could hang.
        for replica in direct_streams.find_blocked_direct_streams(self._nodes, node) if delay_ms else ():
            log.warning(
                "%s streams without the delay until its WAL replay continues; "
                "to avoid that, call `cluster.delay(%r, 0)` before replay stops",
                *(replica.name, node),
            )

    def heal(self, node: str = "") -> None:
        if relays := self._find_running_relays():
            relays.heal(node)

    def partitioned(self) -> set[str]:
        return relays.partitioned() if (relays := self._find_running_relays()) else set()

    @abc.abstractmethod
    def reroute(self) -> control.Relays:
        """Send replication through the relays, unless it already passes them, and return the relays."""

    def _find_installed_relays(self) -> control.Relays | None:
        return control.find_relays(self._folder) if (self._folder / _MARKER).exists() else None

    def _find_running_relays(self) -> control.Relays | None:
        return relays if (relays := self._find_installed_relays()) and relays.agent.running() else None

    @contextlib.contextmanager
    def _switch_streams(self, partitioned: Collection[str] = ()) -> Iterator[None]:
        """Point the replicas at the relays that run after the with-block, and wait until they stream again."""
        old_addresses = {node.name: node._addresses for node in self._nodes}
        streaming = [node for node in self._nodes if node.name not in partitioned and direct_streams.is_streaming(node)]
        (self._folder / _MARKER).touch()
        yield
        for replica, upstream in self._update_primary_conninfo(old_addresses).items():
            if replica.is_frozen():  # once resumed, it would read whatever has reached its old connection meanwhile
                direct_streams.terminate_wal_sender(replica, upstream)
            elif replica in streaming and upstream.name not in partitioned:
                direct_streams.wait_for_switch(replica, upstream)

    def _update_primary_conninfo(self, old_addresses: Mapping[str, Collection[tuple[str, int]]]) -> dict[Node, Node]:
        """Point each replica at its upstream's current address, if it still uses one of that node's `old_addresses`.

        Return a dict that maps each changed replica to its upstream node.
        """
        node_by_address = {
            (host, str(port)): node for node in self._nodes for host, port in old_addresses.get(node.name, ())
        }
        upstreams = {}
        for node in (
            node for node in self._nodes if not node.is_standalone and get_embedded_server(node).state.has_data
        ):
            server = get_embedded_server(node)
            current = conninfo_to_dict(server.read_setting("primary_conninfo"))
            if upstream := node_by_address.get((str(current.get("host")), str(current.get("port")))):
                # Edit the file instead of using ALTER SYSTEM, because the server may be stopped or frozen.
                line = conf_files.render_settings({"primary_conninfo": node.source(upstream)})
                server.write_file("postgresql.auto.conf", line, append=True)
                server.reload()
                upstreams[node] = upstream
        return upstreams


class OnDemandRelays(RelayedNetwork):
    """The network of a cluster from `up`, whose relays run only from the first fault on."""

    def reroute(self) -> control.Relays:
        if relays := self._find_running_relays():
            return relays
        self.remove()  # clean up after relays that have died
        return self._start_relays(TrafficRules())

    def add_missing_relays(self) -> None:
        """Restart running relays with one more for a new node. Delays and partitions stay in effect."""
        if self._find_running_relays():
            self._start_relays(read_rules(self._folder))

    def remove(self) -> None:
        """Stop the relays, if there are any, and let the replicas connect directly again."""
        if relays := self._find_installed_relays():
            relays.agent.kill()
            addresses = {}
            for node in self._nodes:
                with contextlib.suppress(ClusterError):  # the node was added after the relays had died
                    addresses[node.name] = [relays.peer_address(node.name)]
            self._update_primary_conninfo(addresses)
            relays.delete_files()
        (self._folder / _MARKER).unlink(missing_ok=True)

    def _start_relays(self, rules: TrafficRules) -> control.Relays:
        with self._switch_streams(rules.cut):
            return control.start_relays(self._folder, {node.name: node.port for node in self._nodes}, rules=rules)


class PermanentRelays(RelayedNetwork):
    """The network of a temporary cluster, whose `relays` run all the time, because its URLs point at them."""

    def __init__(self, relays: control.Relays, nodes: Sequence[Node]) -> None:
        super().__init__(relays.folder, nodes)
        self.relays = relays

    @property
    def is_rerouted(self) -> bool:
        """Whether replication passes the relays."""
        return (self._folder / _MARKER).exists()

    def reroute(self) -> control.Relays:
        if not self.is_rerouted:
            with self._switch_streams():
                pass  # the relays already run
        return self.relays

    def restore(self, routes: Sequence[RelayRoute], *, was_rerouted: bool) -> None:
        """Put a snapshot's `routes` into effect without faults, and let its stopped replicas connect directly."""
        self.relays.set_routes(routes, TrafficRules())
        (self._folder / _MARKER).unlink(missing_ok=True)
        if was_rerouted:
            self._update_primary_conninfo({route.owner: [route.listen] for route in routes})


def check_is_member(nodes: Sequence[Node], name: str) -> None:
    """Raise ClusterError if the node `name` is standalone, because its traffic passes no relay."""
    if any(node.name == name and node.is_standalone for node in nodes):
        reason = "delays and partitions apply only to physical replication, and the node is no replica"
        raise ClusterError(reason, node=name, remedy=make_text_remedy("`node.freeze()` stalls it instead"))


def read_delays_ms(network: SupportsNetworkFaults | None) -> Mapping[str, float]:
    """Return the current delay of each delayed node. Only a network of relays can have delays."""
    relays = network._find_running_relays() if isinstance(network, RelayedNetwork) else network
    return read_rules(relays.folder).delay_ms if isinstance(relays, control.Relays) else {}

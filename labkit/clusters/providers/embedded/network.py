"""Delay or partition the replication links of embedded servers.

Replicas normally connect straight to their primary. The first delay or partition points every `primary_conninfo` at
TCP relays (clusters/relays/). The next `up`, or the `reset` of a temporary cluster, undoes that.

A replica whose replay is paused or delayed does not reconnect by itself. Making it do so may release WAL that it holds
back (wal_receiver_restart.py), so it keeps its connection until a fault concerns that connection.
"""

import abc
import contextlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

from psycopg.conninfo import conninfo_to_dict

from labkit._internal.notices import log
from labkit._internal.remedies import make_text_remedy
from labkit.clusters import sql
from labkit.clusters.capabilities import SupportsNetworkFaults
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded import direct_streams, wal_receiver_restart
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
        relays = self.reroute()
        for replica, upstream in direct_streams.find_direct_streams(self._nodes, node).items():
            if wal_receiver_restart.find_obstacle(replica):
                direct_streams.terminate_wal_sender(replica, upstream)
            else:
                _move_stream(replica, upstream)
        relays.partition(node)

    def delay(self, node: str, delay_ms: float) -> None:
        check_is_member(self._nodes, node)
        relays = self.reroute()
        streams = direct_streams.find_direct_streams(self._nodes, node) if delay_ms else {}
        for replica in streams:
            if obstacle := wal_receiver_restart.find_obstacle(replica):
                obstacle.reason = f"its traffic cannot be delayed while {obstacle.reason}"
                raise obstacle
        for replica, upstream in streams.items():
            _move_stream(replica, upstream)
        relays.delay(node, delay_ms)

    def heal(self, node: str = "") -> None:
        if not (relays := self._find_running_relays()):
            return
        rules = read_rules(self._folder)
        held = direct_streams.find_held_replicas(self._nodes) if rules else {}
        try:
            # Reconnect first: a partition that still holds keeps newer WAL away while replay continues.
            reconnected = {
                replica: upstream
                for replica, upstream in held.items()
                if _is_link_healed({replica.name, upstream.name}, rules, node) and _reconnect(replica, upstream)
            }
        finally:
            relays.heal(node)
        for replica, upstream in reconnected.items():
            _wait_for_stream(replica, upstream)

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
    def _switch_streams(self) -> Iterator[None]:
        """Point the replicas at the relays that run after the with-block, and wait until they stream again."""
        old_addresses = {node.name: node._addresses for node in self._nodes}
        streaming = [node for node in self._nodes if direct_streams.is_streaming(node)]
        (self._folder / _MARKER).touch()
        yield
        for replica, upstream in self._update_primary_conninfo(old_addresses).items():
            if replica.is_frozen():  # once resumed, it would read whatever has reached its old connection meanwhile
                direct_streams.terminate_wal_sender(replica, upstream)
            elif replica in streaming:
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
            current = conninfo_to_dict(get_embedded_server(node).read_setting("primary_conninfo"))
            if upstream := node_by_address.get((str(current.get("host")), str(current.get("port")))):
                _write_primary_conninfo(node, upstream)
                upstreams[node] = upstream
        return upstreams


class OnDemandRelays(RelayedNetwork):
    """The network of a cluster from `up`, whose relays run only from the first fault on."""

    def reroute(self) -> control.Relays:
        if relays := self._find_running_relays():
            return relays
        self.remove()  # clean up after relays that have died
        with self._switch_streams():
            return control.start_relays(self._folder, {node.name: node.port for node in self._nodes})

    def add_missing_relays(self) -> None:
        """Add a relay for each new node to the running relays. Connections, delays and partitions stay."""
        if relays := self._find_running_relays():
            relayed = {(route.owner, route.target[1]) for route in relays.routes}
            for node in self._nodes:
                if (node.name, node.port) not in relayed:
                    relays.add_server(node.name, node.port)

    def remove(self) -> None:
        """Stop the relays, if there are any, and let the replicas connect directly again."""
        if relays := self._find_installed_relays():
            addresses = {}
            for node in self._nodes:
                with contextlib.suppress(ClusterError):  # the node was added after the relays had died
                    addresses[node.name] = [relays.peer_address(node.name)]
            with contextlib.ExitStack() as replacements:
                for replica in self._find_paused_relay_users(addresses):
                    replacements.enter_context(wal_receiver_restart.replace_receiver(replica))
                relays.agent.kill()
                self._update_primary_conninfo(addresses)
            relays.delete_files()
        (self._folder / _MARKER).unlink(missing_ok=True)

    def _find_paused_relay_users(self, addresses: Mapping[str, Collection[tuple[str, int]]]) -> list[Node]:
        """Return the paused replicas that stream from one of the relays' `addresses`, and whose replay may continue."""
        paused = []
        for replica, upstream in direct_streams.find_held_replicas(self._nodes).items():
            with replica._own_session() as connection:
                uses_relay = sql.read_upstream_address(connection) in addresses.get(upstream.name, ())
                if uses_relay and sql.is_replay_paused(connection) and not wal_receiver_restart.find_obstacle(replica):
                    paused.append(replica)
        return paused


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


def _write_primary_conninfo(replica: Node, upstream: Node) -> None:
    """Point `replica` at the current address of `upstream`. Unlike ALTER SYSTEM, this works if it is down or frozen."""
    server = get_embedded_server(replica)
    line = conf_files.render_settings({"primary_conninfo": replica.source(upstream)})
    server.write_file("postgresql.auto.conf", line, append=True)
    server.reload()


def _move_stream(replica: Node, upstream: Node) -> None:
    """Replace a replica's direct stream by one through the relay of `upstream`, even if its replay is blocked."""
    with wal_receiver_restart.replace_receiver(replica):
        _write_primary_conninfo(replica, upstream)
    if direct_streams.is_responsive(upstream):
        _wait_for_stream(replica, upstream)


def _wait_for_stream(replica: Node, upstream: Node) -> None:
    with replica._own_session() as connection:
        replica._wait_following(upstream, connection)


def _is_link_healed(ends: set[str], rules: TrafficRules, node: str) -> bool:
    """Return whether `heal(node)` ends a fault between the two nodes `ends`, and leaves no partition between them."""
    healed_ends = ends & {node} if node else ends
    has_fault = any(end in rules.cut or rules.delay_ms.get(end) for end in healed_ends)
    return has_fault and (ends - healed_ends).isdisjoint(rules.cut)


def _reconnect(replica: Node, upstream: Node) -> bool:
    """Give a blocked replica a WAL receiver if a fault has ended its stream. Return whether it has one."""
    if obstacle := wal_receiver_restart.find_obstacle(replica):
        if not direct_streams.is_streaming(replica):
            log.warning("a replica gets no WAL until its replay continues. %s", obstacle)
        return False
    if not direct_streams.has_wal_sender(replica, upstream):  # its receiver would notice that only after the heal
        wal_receiver_restart.stop_receiver(replica)
    wal_receiver_restart.start_receiver(replica)
    return True


def check_is_member(nodes: Sequence[Node], name: str) -> None:
    """Raise ClusterError if the node `name` is standalone, because its traffic passes no relay."""
    if any(node.name == name and node.is_standalone for node in nodes):
        reason = "delays and partitions apply only to physical replication, and the node is no replica"
        raise ClusterError(reason, node=name, remedy=make_text_remedy("`node.freeze()` stalls it instead"))


def read_delays_ms(network: SupportsNetworkFaults | None) -> Mapping[str, float]:
    """Return the current delay of each delayed node. Only a network of relays can have delays."""
    relays = network._find_running_relays() if isinstance(network, RelayedNetwork) else network
    return read_rules(relays.folder).delay_ms if isinstance(relays, control.Relays) else {}

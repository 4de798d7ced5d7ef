"""Delay or partition the replication links of embedded servers.

Replicas normally connect straight to their primary. The first delay or partition starts TCP relays (clusters/relays/)
and points every `primary_conninfo` at them. The next `up` removes the relays again.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from psycopg.conninfo import conninfo_to_dict

from labkit._internal.remedies import make_text_remedy
from labkit.clusters import disconnection
from labkit.clusters.capabilities import SupportsNetworkFaults
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.server import get_embedded_server
from labkit.clusters.relays import control
from labkit.clusters.relays.relay import TrafficRules, read_rules
from labkit.clusters.system import conf_files
from labkit.errors import ClusterError

_MARKER = "links.on_demand"
"""The file that exists if OnDemandRelays started the cluster's relays. A `primary_conninfo` may then point at them.

A cluster with an HA manager, or an experiment's temporary cluster, starts relays of its own and has no such file.
"""


class OnDemandRelays:
    """Delays and partitions for the embedded cluster in `folder`. The first such fault starts the TCP relays."""

    def __init__(self, folder: Path, nodes: Sequence[Node]) -> None:
        self._folder, self._nodes = folder, nodes

    def relay_address(self, node: str) -> tuple[str, int] | None:
        """Return the address of a node's relay; None while no relays run."""
        with contextlib.suppress(ClusterError):  # a node that is just being added has no relay yet
            return relays.peer_address(node) if (relays := self._find_running_relays()) else None
        return None

    def partition(self, node: str) -> None:
        check_is_member(self._nodes, node)
        self._ensure_relays().partition(node)

    def delay(self, node: str, delay_ms: float) -> None:
        check_is_member(self._nodes, node)
        self._ensure_relays().delay(node, delay_ms)

    def heal(self, node: str = "") -> None:
        if relays := self._find_running_relays():
            relays.heal(node)

    def partitioned(self) -> set[str]:
        return relays.partitioned() if (relays := self._find_running_relays()) else set()

    def add_missing_relays(self) -> None:
        """Restart running relays with one more for a new node. Delays and partitions stay in effect."""
        if self._find_running_relays():
            old_addresses = {node.name: node._addresses for node in self._nodes}
            self._start_relays(old_addresses, read_rules(self._folder))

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

    def _find_installed_relays(self) -> control.Relays | None:
        return control.find_relays(self._folder) if (self._folder / _MARKER).exists() else None

    def _find_running_relays(self) -> control.Relays | None:
        return relays if (relays := self._find_installed_relays()) and relays.agent.running() else None

    def _ensure_relays(self) -> control.Relays:
        if relays := self._find_running_relays():
            return relays
        self.remove()  # clean up after relays that have died
        return self._start_relays({node.name: node._addresses for node in self._nodes}, TrafficRules())

    def _start_relays(
        self, old_addresses: Mapping[str, Collection[tuple[str, int]]], rules: TrafficRules
    ) -> control.Relays:
        streaming = [node for node in self._nodes if node.name not in rules.cut and _is_streaming(node)]
        (self._folder / _MARKER).touch()
        relays = control.start_relays(self._folder, {node.name: node.port for node in self._nodes}, rules=rules)
        for replica, upstream in self._update_primary_conninfo(old_addresses).items():
            if (
                replica in streaming
                and upstream.name not in rules.cut
                and not get_embedded_server(upstream).is_paused()
            ):
                with replica._own_session() as connection:
                    replica._wait_following(upstream, connection)
        return relays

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


def check_is_member(nodes: Sequence[Node], name: str) -> None:
    """Raise ClusterError if the node `name` is standalone, because its traffic passes no relay."""
    if any(node.name == name and node.is_standalone for node in nodes):
        reason = "delays and partitions apply only to physical replication, and the node is no replica"
        raise ClusterError(reason, node=name, remedy=make_text_remedy("`node.freeze()` stalls it instead"))


def read_delays_ms(network: SupportsNetworkFaults | None) -> Mapping[str, float]:
    """Return the current delay of each delayed node. Only a network of relays can have delays."""
    relays = network._find_running_relays() if isinstance(network, OnDemandRelays) else network
    return read_rules(relays.folder).delay_ms if isinstance(relays, control.Relays) else {}


def _is_streaming(node: Node) -> bool:
    with contextlib.suppress(ClusterError), node._own_session(connect_timeout=2) as connection:
        return disconnection.has_connected_wal_receiver(connection)
    return False

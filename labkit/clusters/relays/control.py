"""Control of the relays between a cluster's nodes and its DCS, which can partition, delay or reset their traffic.

    relays = control.start_relays(folder, servers={"pg1": 20001, "pg2": 20002}, stores=[20010])
    relays.peer_address("pg1")  # the address of pg1 that the other nodes and the DCS are given
    relays.partition("pg1")  # also from another process, after control.find_relays(folder)

Each server and HA agent has its working directory in a subfolder of `folder` that is named after its node. The relay
process (relay.py) uses that directory to find which node opened a connection. The relay itself runs in the background
in `folder`, and stops with the cluster.
"""

import errno
import json
import signal
import socket
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path

from labkit._internal import files
from labkit.clusters.operation_events import mark_effect
from labkit.clusters.relays.relay import (
    APPLIED_RULES_FILE,
    NO_NODE,
    ROUTES_FILE,
    RULES_FILE,
    RelayRoute,
    RouteKind,
    TrafficRules,
    read_routes,
    read_rules,
)
from labkit.clusters.system import local_ports, server_account
from labkit.clusters.system.background_agents import BackgroundAgent
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError

_START_TIMEOUT_S = 30.0
_APPLY_TIMEOUT_S = 10.0
_NODE_HOST, _DCS_HOST = "127.0.2.{}", "127.0.3.{}"


class Relays:
    """The TCP relays of one cluster. A method that adds or removes a fault returns once the change is in effect."""

    def __init__(self, folder: Path, routes: Sequence[RelayRoute]) -> None:
        self.folder, self._routes = folder, routes
        self.agent = _make_relay_agent(folder)

    def peer_address(self, node: str) -> tuple[str, int]:
        """Return the host and port at which the DCS and the other nodes reach a node's server."""
        return self._address("server", node)

    def rest_address(self, node: str) -> tuple[str, int]:
        """Return the host and port at which the DCS and the other nodes reach the REST API of a node's agent."""
        return self._address("rest", node)

    def dcs_address(self, node: str, number: int = 0) -> tuple[str, int]:
        """Return the address at which a node's HA agent reaches DCS member `number`. All nodes get the same address."""
        self._check_node(node)
        return self._address("store", NO_NODE, number)

    def partition(self, node: str) -> None:
        """Partition a node from the other nodes and the DCS, in both directions.

        Packets are dropped, not rejected: open connections hang, and new ones get no response. Traffic within the
        node still passes.
        """
        self._check_node(node)
        rules = read_rules(self.folder)
        self._apply_rules(replace(rules, cut=(*rules.cut, node)))

    def delay(self, node: str, delay_ms: float) -> None:
        """Delay a node's traffic with the other nodes and the DCS by `delay_ms` in each direction."""
        if not delay_ms >= 0:
            raise BadInput(f"delay_ms: {delay_ms} is out of range, it must be at least 0", subject="links")
        self._check_node(node)
        rules = read_rules(self.folder)
        self._apply_rules(replace(rules, delay_ms={**rules.delay_ms, node: delay_ms}))

    def drop_connections(self, node: str, share: float) -> None:
        """Reset a random fraction (`share`) of a node's connections to the other nodes and the DCS.

        Each connection is reset with this probability when it opens, and again every second.
        """
        if not 0 <= share <= 1:
            raise BadInput(f"share: {share} is out of range, it must be between 0 and 1", subject="links")
        self._check_node(node)
        rules = read_rules(self.folder)
        self._apply_rules(replace(rules, lost={**rules.lost, node: share}))

    def heal(self, node: str = "") -> None:
        """Remove all network faults, or only those of `node`. Traffic that was held back is delivered first."""
        rules = read_rules(self.folder) if node else TrafficRules()
        cut = tuple(name for name in rules.cut if name != node)
        delay_ms = {name: delay for name, delay in rules.delay_ms.items() if name != node}
        lost = {name: share for name, share in rules.lost.items() if name != node}
        self._apply_rules(TrafficRules(cut=cut, delay_ms=delay_ms, lost=lost))

    def end_partition(self, node: str) -> None:
        """End a node's partition, but keep its delay."""
        rules = read_rules(self.folder)
        self._apply_rules(replace(rules, cut=tuple(name for name in rules.cut if name != node)))

    def partitioned(self) -> set[str]:
        return set(read_rules(self.folder).cut)

    @property
    def routes(self) -> Sequence[RelayRoute]:
        return self._routes

    def add_server(self, node: str, port: int) -> None:
        """Relay to one more server, instead of any earlier one of that name. Other addresses and connections stay."""
        routes = [route for route in self._routes if route.owner != node and route.target[1] != port]
        if _has_extra_loopback_addresses():
            listen = _NODE_HOST.format(len(routes) % 254 + 1), port
        else:
            taken = [port, *(route.target[1] for route in routes)]
            listen = local_ports.HOST, local_ports.find_free_ports(1, 0, [], taken)[0]
        uid = server_account.choose_server_account().uid
        added = RelayRoute(node, "server", listen, (local_ports.HOST, port), uid)
        self.set_routes([*routes, added], read_rules(self.folder))

    def set_routes(self, routes: Sequence[RelayRoute], rules: TrafficRules) -> None:
        """Put `routes` and `rules` into effect, and start the relay process if it is not running."""
        self._routes = routes
        files.write_atomically(self.folder / ROUTES_FILE, json.dumps([asdict(route) for route in routes]))
        if self.agent.running():
            self._apply_rules(rules)
            return
        number = _write_rules(self.folder, rules)
        (self.folder / APPLIED_RULES_FILE).unlink(missing_ok=True)
        # Run as the user who runs labkit: the servers' user may have no access to this Python interpreter.
        self.agent.start(
            [sys.executable, "-P", "-m", "labkit.clusters.relays.relay"], server_account.get_current_account()
        )
        self.wait_until_rules_applied(number, _START_TIMEOUT_S)

    def delete_files(self) -> None:
        """Delete the files of stopped relays, so that `find_relays` no longer returns them."""
        for name in (ROUTES_FILE, RULES_FILE, APPLIED_RULES_FILE, self.agent.launch_record_file.name):
            (self.folder / name).unlink(missing_ok=True)

    def _address(self, kind: RouteKind, owner: str, number: int = 0) -> tuple[str, int]:
        addresses = [route.listen for route in self._routes if (route.kind, route.owner) == (kind, owner)]
        if number >= len(addresses):
            raise ClusterError(f"there is no relay for {kind} {number}", node=owner or None)
        return addresses[number]

    def _check_node(self, node: str) -> None:
        self._address("server", node)

    def _apply_rules(self, rules: TrafficRules) -> None:
        process = self.agent.process()
        if process is None:
            raise ClusterError("the relays are not running", log_tail=self.agent.log_tail())
        number = _write_rules(self.folder, rules)
        mark_effect()
        process.send_signal(signal.SIGHUP)
        self.wait_until_rules_applied(number, _APPLY_TIMEOUT_S)

    def wait_until_rules_applied(self, number: int, deadline_s: float) -> None:
        """Wait until the relay process has applied the TrafficRules with sequence number `number`, or later ones.

        Raises ClusterError, WaitTimeout.
        """

        def are_rules_applied() -> bool:
            try:
                return int((self.folder / APPLIED_RULES_FILE).read_text(encoding="ascii")) >= number
            except FileNotFoundError:
                if not self.agent.running():
                    raise ClusterError("the relays have exited", log_tail=self.agent.log_tail()) from None
                return False

        wait_until(are_rules_applied, deadline_s, "the relays to apply their rules", interval_s=0.001)


def start_relays(
    folder: Path,
    servers: Mapping[str, int],
    stores: Sequence[int] = (),
    rests: Mapping[str, int] | None = None,
    primary: int = 0,
) -> Relays:
    """Start relays for these ports on 127.0.0.1, whether or not anything listens on them yet; idempotent.

    Where the system has several loopback addresses, as Linux does, each node's relay gets its own address and keeps the
    target's port number: 127.0.2.1:20001 forwards to 127.0.0.1:20001. Running relays with the same targets are reused,
    and faults left by a killed run are removed. Raises ClusterError, WaitTimeout.

    Args:
        servers: the PostgreSQL port of each node.
        stores: the ports of the DCS members.
        rests: the port of the REST API of each node's HA agent.
        primary: if not 0, a port on which a relay forwards clients to the current primary.
    """
    hosts = {node: _NODE_HOST.format(n) for n, node in enumerate(servers, 1)}
    endpoints: list[tuple[str, RouteKind, str, int]] = [
        *((node, "server", hosts[node], port) for node, port in servers.items()),
        *((node, "rest", hosts[node], port) for node, port in (rests or {}).items()),
        *((NO_NODE, "store", _DCS_HOST.format(n), port) for n, port in enumerate(stores, 1)),
    ]
    if primary:
        endpoints.append((NO_NODE, "primary", local_ports.HOST, 0))
    existing = find_relays(folder)
    targets = [(owner, kind, (local_ports.HOST, port)) for owner, kind, _, port in endpoints]
    if existing and existing.agent.running() and [(d.owner, d.kind, d.target) for d in existing._routes] == targets:
        existing.heal()
        return existing
    _make_relay_agent(folder).kill()
    if _has_extra_loopback_addresses():
        listen = [(host, port) for _, _, host, port in endpoints]
    else:
        free = local_ports.find_free_ports(len(endpoints), 0, [], [primary, *(port for *_, port in endpoints)])
        listen = [(local_ports.HOST, port) for port in free]
    if primary:
        listen[-1] = local_ports.HOST, primary
    uid = server_account.choose_server_account().uid
    routes = [
        RelayRoute(owner, kind, address, target, uid)
        for (owner, kind, target), address in zip(targets, listen, strict=True)
    ]
    relays = Relays(folder, routes)
    relays.set_routes(routes, TrafficRules())
    return relays


def find_relays(folder: Path) -> Relays | None:
    """Return the relays of a cluster, running or not; None if it has none."""
    try:
        return Relays(folder, read_routes(folder))
    except FileNotFoundError:
        return None


def _make_relay_agent(folder: Path) -> BackgroundAgent:
    return BackgroundAgent("links", folder)


def _write_rules(folder: Path, rules: TrafficRules) -> int:
    """Write the rules file and return its sequence number, which is higher than any earlier one."""
    number = time.time_ns()
    files.write_atomically(folder / RULES_FILE, json.dumps(asdict(replace(rules, number=number))), durable=False)
    return number


def _has_extra_loopback_addresses() -> bool:
    """Return whether addresses such as 127.0.2.1 can be bound. On macOS each must be configured first."""
    with socket.socket() as probe:
        try:
            probe.bind((_NODE_HOST.format(1), 0))
        except OSError as error:
            if error.errno != errno.EADDRNOTAVAIL:
                raise
            return False
    return True

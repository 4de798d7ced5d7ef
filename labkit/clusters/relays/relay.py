"""The TCP relay process between a cluster's nodes and its DCS, which forwards, delays or blocks their traffic.

    python -m labkit.clusters.relays.relay          in the folder that contains the folders of all servers and agents

control.py writes the routes file and the rules file in that folder, and starts the process. SIGHUP reloads
both. One process serves all addresses of a cluster. It identifies each client through the operating system
(connection_owner.py), so it can partition two nodes without understanding their protocol.

The relay's cost, measured on loopback: forwarding 1 MB in 8 kB messages takes 1 ms of CPU, and any message takes at
least 5 µs. A round trip takes 40 µs longer than without the relay. A change of the rules takes effect within 3 ms.

A partition blackholes TCP sockets: incoming packets are dropped without an ACK, as if the cable were cut. The peer sees
a real partition: it retransmits with backoff, and gives up when its own timeouts expire (tcp(7): keepalives,
TCP_USER_TIMEOUT). This uses a socket filter that accepts no packet (socket(7)). It works only on Linux, and recent
kernels require CAP_NET_ADMIN, which root has, for a filter on a TCP socket.

Without the filter the kernel keeps sending ACKs, so only application-level timeouts expire. The difference can decide
which node is primary: a pg_auto_failover primary that is partitioned from its monitor steps down after half a minute
with the filter, because its TCP keepalives fail. Without the filter it never does.
"""

import asyncio
import contextlib
import ctypes
import json
import random
import signal
import socket
import struct
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal

import uvloop

from labkit._internal import files, open_files
from labkit.clusters.relays import connection_owner, port_owner

ROUTES_FILE, RULES_FILE, APPLIED_RULES_FILE = "links.doors.json", "links.rules.json", "links.obeyed"
"""The files that hold the RelayRoutes, the TrafficRules, and the sequence number of the rules that are in effect."""
NO_NODE = ""
"""The placeholder node name for an address that belongs to no node, such as a DCS member's."""
RouteKind = Literal["server", "rest", "store", "primary"]

_READ_BUFFER = bytearray(256 * 1024)  # shared by all streams: each sends or copies the data right after reading it
_MAX_READS_PER_CALLBACK = 8
_MAX_BUFFERED_BYTES = 8 * 2**20
_LINGER_RESET = struct.pack("ii", 1, 0)  # SO_LINGER with timeout 0: close() sends RST instead of FIN
_DROP_INTERVAL_S = 1.0

# These socket options come from asm-generic/socket.h; Python's socket module does not define them.
_ATTACH_FILTER, _DETACH_FILTER = 26, 27
_BPF_RETURN = 0x06  # BPF_RET | BPF_K: accept k bytes of the packet
_DROP_ALL_PROGRAM = ctypes.create_string_buffer(struct.pack("HBBI", _BPF_RETURN, 0, 0, 0))
_DROP_ALL_FILTER = struct.pack("HL", 1, ctypes.addressof(_DROP_ALL_PROGRAM))
_FAST_KEEPALIVE = ((socket.TCP_KEEPINTVL, 1), (socket.TCP_KEEPCNT, 5))


def enable_blackhole(connection: socket.socket) -> bool:
    """Drop all incoming packets of a socket. Return False if the system does not allow it."""
    if sys.platform != "linux":
        return False
    try:
        connection.setsockopt(socket.SOL_SOCKET, _ATTACH_FILTER, _DROP_ALL_FILTER)
    except PermissionError:
        return False
    # Turn keepalives off: the filter would drop their replies, and the kernel would then close the connection.
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 0)
    return True


def disable_blackhole(connection: socket.socket) -> None:
    """Undo `enable_blackhole`. Fast keepalives then detect whether the peer has dropped the connection meanwhile."""
    if sys.platform == "linux":
        with contextlib.suppress(FileNotFoundError):
            connection.setsockopt(socket.SOL_SOCKET, _DETACH_FILTER, 0)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
        for option, value in _FAST_KEEPALIVE:
            connection.setsockopt(socket.IPPROTO_TCP, option, value)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


@dataclass(frozen=True)
class RelayRoute:
    """An address that the relay listens on (`listen`), and the address that it forwards to (`target`).

    `owner` is the node at the target. A route of kind `primary` forwards to whichever node is the primary at the time.
    """

    owner: str
    kind: RouteKind
    listen: tuple[str, int]
    target: tuple[str, int]
    uid: int | None = None
    """The user that servers and agents run as. The relay never forwards to another user's process."""

    def is_target_owned_by_other_user(self) -> bool:
        return self.uid is not None and port_owner.is_port_owned_by_other_user(self.target, self.uid)


@dataclass(frozen=True)
class TrafficRules:
    """The network faults in effect, by node; see control.py. Traffic within a node always passes.

    Attributes:
        number: the sequence number of this rule set.
        cut: the partitioned nodes.
        lost: the fraction of each node's connections to reset.
    """

    number: int = 0
    cut: tuple[str, ...] = ()
    delay_ms: Mapping[str, float] = field(default_factory=dict)
    lost: Mapping[str, float] = field(default_factory=dict)

    def __bool__(self) -> bool:
        return bool(self.cut or self.delay_ms or self.lost)


class ForwardingStream:
    """One direction of a connection. Data is buffered until its delay has passed and the receiver accepts it."""

    def __init__(self, source: socket.socket, sink: socket.socket, on_end: Callable[[bool], None]) -> None:
        self.delay_s = 0.0
        self.finished = False
        self._source, self._sink, self._on_end = source, sink, on_end
        self._loop = asyncio.get_running_loop()
        self._pending: deque[tuple[float, bytes]] = deque()  # (due time, data); empty data marks EOF
        self._pending_bytes = 0
        self._reading_done = False
        self._frozen = True
        self._timer: asyncio.TimerHandle | None = None

    def freeze(self) -> None:
        """Stop reading and writing, but keep the connection open."""
        self._frozen = True
        self._loop.remove_reader(self._source)
        self._loop.remove_writer(self._sink)
        if self._timer is not None:
            self._timer.cancel()

    def thaw(self) -> None:
        """Resume forwarding after `freeze`."""
        if self._frozen and not self.finished:
            self._frozen = False
            self._write()

    def stop_reading(self) -> None:
        """Stop reading, but still forward the buffered data."""
        self._reading_done = True
        self._register_reader()

    def _forward_available_data(self) -> None:
        """Forward all available data.

        Afterwards, check SO_ERROR for a TCP reset. If a reset directly follows the last data, uvloop reports both in a
        single callback, so no later callback would report the reset.
        """
        for _ in range(_MAX_READS_PER_CALLBACK):
            if self._frozen or self._reading_done or self._pending_bytes > _MAX_BUFFERED_BYTES:
                return
            if not self._read_chunk():
                if not self._frozen and self._source.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                    self._on_end(True)
                return
        self._loop.call_soon(self._register_reader)  # let other streams run first

    def _register_reader(self) -> None:
        """Register the callback for incoming data again, because uvloop stops polling a socket after an error."""
        if not self._frozen:
            self._loop.remove_reader(self._source)
            if not self._reading_done and self._pending_bytes <= _MAX_BUFFERED_BYTES:
                self._loop.add_reader(self._source, self._forward_available_data)

    def _read_chunk(self) -> bool:
        """Read one chunk and forward or buffer it. Return whether more data may be available."""
        try:
            size = self._source.recv_into(_READ_BUFFER)
        except BlockingIOError, InterruptedError:
            return False
        except OSError:
            self._on_end(True)
            return False
        sent = 0
        if size and not self._pending and not self.delay_s:
            try:
                sent = self._sink.send(memoryview(_READ_BUFFER)[:size])
            except BlockingIOError, InterruptedError:
                pass
            except OSError:
                self._on_end(True)
                return False
            if sent == size:
                return size == len(_READ_BUFFER)
        self._pending.append((time.monotonic() + self.delay_s, bytes(memoryview(_READ_BUFFER)[sent:size])))
        self._pending_bytes += size - sent
        if not size:
            self._reading_done = True
            self._loop.remove_reader(self._source)
        self._write()
        return size == len(_READ_BUFFER)

    def _write(self) -> None:
        """Send the buffered data that is due, and reschedule for when more is due or the socket is writable."""
        self._loop.remove_writer(self._sink)
        if self._timer is not None:
            self._timer.cancel()
        while self._pending:
            due, data = self._pending[0]
            if (early_s := due - time.monotonic()) > 0:
                # Wait at least 1 ms: uvloop rounds a timer below 0.5 ms to zero, which would cause a busy loop.
                self._timer = self._loop.call_later(max(early_s, 0.001), self._write)
                break
            try:
                if not data:
                    self._sink.shutdown(socket.SHUT_WR)
                    self.finished = True
                    self._on_end(False)
                    return
                sent = self._sink.send(data)
            except BlockingIOError, InterruptedError:
                sent = 0
            except OSError:
                self._on_end(True)
                return
            self._pending_bytes -= sent
            if sent < len(data):
                self._pending[0] = due, data[sent:]
                self._loop.add_writer(self._sink, self._write)
                break
            self._pending.popleft()
        self._register_reader()


class RelayedConnection:
    """A relayed connection: the client's socket, and the socket that the relay opens to the route's target."""

    def __init__(
        self,
        route: RelayRoute,
        client: socket.socket,
        client_address: connection_owner.Address,
        closed: Callable[[RelayedConnection], None],
    ) -> None:
        self.route, self.client, self.server = route, client, socket.socket()
        for sock in (client, self.server):
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.ends: connection_owner.ConnectionEnds = client_address, route.listen
        self.is_client_identified = False
        self.linked_nodes: frozenset[str] = frozenset()
        """The names of the two nodes that this connection links.

        The set is empty if no fault may affect the connection: its client is outside the cluster, or on the same node.
        """
        self._on_close = closed
        self._connecting: asyncio.Task[None] | None = None
        self._connected = self._closed = self._blackholed = False
        self._rules = TrafficRules()
        self._streams = (
            ForwardingStream(client, self.server, self._on_end),
            ForwardingStream(self.server, client, self._on_end),
        )

    def apply_rules(self, rules: TrafficRules) -> None:
        """Block, delay or resume this connection according to `rules`.

        If the rules contain any fault, the connection is held back until its client has been identified.
        """
        self._rules = rules
        passes = self.linked_nodes.isdisjoint(rules.cut) if self.is_client_identified else not rules
        if passes and self._connecting is None:
            self._connecting = asyncio.create_task(self._connect())
        self._set_blackhole(self.is_client_identified and not passes)
        if not self._connected:
            # The streams are frozen until the target socket has connected. Do not call freeze() again: it would
            # unregister the socket's write callback, which the pending sock_connect needs.
            return
        for stream in self._streams:
            if self._closed:  # resuming one direction may have found the connection broken and closed it
                return
            stream.delay_s = max((rules.delay_ms.get(end, 0.0) for end in self.linked_nodes), default=0.0) / 1000
            if passes:
                stream.thaw()
            else:
                stream.freeze()

    def _set_blackhole(self, enabled: bool) -> None:
        if enabled != self._blackholed:
            self._blackholed = enabled
            for sock in (self.client, self.server) if self._connected else (self.client,):
                if enabled:
                    enable_blackhole(sock)
                else:
                    disable_blackhole(sock)

    async def _connect(self) -> None:
        # Check the port's owner before and after connecting: another user may start listening in between, or accept
        # the connection and then stop listening.
        try:
            if is_trusted := not self.route.is_target_owned_by_other_user():
                await asyncio.get_running_loop().sock_connect(self.server, self.route.target)
        except OSError:  # nothing listens at the target
            is_trusted = False
        if not is_trusted or self.route.is_target_owned_by_other_user():
            self.close()
            return
        self._connected = True
        if self._blackholed:  # the node was partitioned while connecting
            enable_blackhole(self.server)
        self.apply_rules(self._rules)

    def _on_end(self, broken: bool) -> None:
        if broken and (delay_s := self._streams[0].delay_s):
            # Delay the TCP reset too, or it would overtake the data that is still buffered.
            for stream in self._streams:
                stream.stop_reading()
            asyncio.get_running_loop().call_later(delay_s + 0.005, self.close)
        elif broken or all(stream.finished for stream in self._streams):
            self.close(reset=broken)

    def close(self, *, reset: bool = True) -> None:
        """Close both sockets. With `reset`, both peers receive a TCP reset."""
        if self._closed:
            return
        self._closed = True
        for stream in self._streams:
            stream.freeze()
        if self._connecting is not None:
            self._connecting.cancel()
        for sock in (self.client, self.server):
            if reset:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_RESET)
            sock.close()
        self._on_close(self)


class RelayServer:
    """The relay server, which listens on all routes of the cluster in `folder` and forwards their connections."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._loop = folder, asyncio.get_running_loop()
        self._rules = TrafficRules()
        self._connections: set[RelayedConnection] = set()
        self._has_unidentified = asyncio.Event()
        self._drop_timer: asyncio.TimerHandle | None = None
        self._listeners: dict[RelayRoute, socket.socket] = {}
        self._reload_routes()

    def _reload_routes(self) -> None:
        """Listen on exactly the routes in the routes file. Open connections are not affected."""
        routes = read_routes(self._folder)
        self._nodes = {route.owner for route in routes}
        self._servers = {route.owner: route.target for route in routes if route.kind == "server"}
        for route in self._listeners.keys() - routes:
            self._loop.remove_reader(self._listeners[route])
            self._listeners.pop(route).close()
        for route in routes - self._listeners.keys():
            listener = socket.socket()
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.setblocking(False)
            listener.bind(route.listen)
            listener.listen(256)
            self._listeners[route] = listener
            self._loop.add_reader(listener, self._accept_connection, listener, route)

    def reload_rules(self) -> None:
        """Reload the routes and the rules, then write the rules' sequence number to confirm that they are in effect."""
        self._reload_routes()
        self._rules = read_rules(self._folder)
        for connection in list(self._connections):
            connection.apply_rules(self._rules)
        self._drop_connections()
        files.write_atomically(self._folder / APPLIED_RULES_FILE, str(self._rules.number), durable=False)

    def _accept_connection(self, listener: socket.socket, route: RelayRoute) -> None:
        client = None
        if route.kind == "primary" and (primary := _find_primary(self._folder, self._servers)):
            route = replace(route, target=self._servers[primary])
        try:
            client, client_address = listener.accept()
            connection = RelayedConnection(route, client, client_address, self._connections.discard)
        except BlockingIOError, InterruptedError, ConnectionError:
            return
        except OSError as error:  # out of file descriptors: accept again later, when other connections have closed
            if client is not None:
                client.close()
            print(f"cannot accept a connection: {error}", flush=True)
            self._loop.remove_reader(listener)
            self._loop.call_later(0.1, self._loop.add_reader, listener, self._accept_connection, listener, route)
            return
        self._connections.add(connection)
        connection.apply_rules(self._rules)
        self._has_unidentified.set()

    async def identify_clients(self) -> None:
        """Identify the client node of each new connection. Runs until the process exits."""
        while await self._has_unidentified.wait():
            self._has_unidentified.clear()
            unidentified = [connection for connection in self._connections if not connection.is_client_identified]
            clients = await asyncio.to_thread(
                connection_owner.find_client_nodes, self._folder, {connection.ends for connection in unidentified}
            )
            for connection in unidentified:
                if connection in self._connections:
                    client_node = clients.get(connection.ends)
                    owner = connection.route.owner
                    if client_node is not None and client_node not in self._nodes:
                        client_node = NO_NODE
                    if client_node is not None and client_node != owner:
                        connection.linked_nodes = frozenset((owner, client_node))
                    connection.is_client_identified = True
                    if not self._drop_at_random(connection):
                        connection.apply_rules(self._rules)

    def _drop_connections(self) -> None:
        """Reset connections at random, with the probabilities in `TrafficRules.lost`. Repeat this every second."""
        if self._drop_timer is not None:
            self._drop_timer.cancel()
        if self._rules.lost:
            for connection in list(self._connections):
                self._drop_at_random(connection)
            self._drop_timer = self._loop.call_later(_DROP_INTERVAL_S, self._drop_connections)

    def _drop_at_random(self, connection: RelayedConnection) -> bool:
        share = max((self._rules.lost.get(end, 0.0) for end in connection.linked_nodes), default=0.0)
        if drop := random.random() < share:
            connection.close()
        return drop


def _find_primary(folder: Path, nodes: Iterable[str]) -> str | None:
    """Return the running node that has no standby.signal. If there are several, return the one on the newest timeline.

    Returns None between the fencing of a primary and the next promotion. Only files are read, so a hung server causes
    no delay.
    """
    # A subscriber or a restored server is writable too, but is not the cluster's primary.
    data_dirs = {node: folder / node / "data" for node in nodes if not (folder / node / "standalone").exists()}
    # Consider only nodes with a postmaster.pid. A stopped node has no standby.signal during pg_rewind or a base backup,
    # and would be mistaken for a primary.
    started = [node for node, data in data_dirs.items() if (data / "postmaster.pid").exists()]
    primaries = [node for node in started if not (data_dirs[node] / "standby.signal").exists()]
    return max(primaries, key=lambda node: _find_newest_history_file(data_dirs[node]), default=None)


def _find_newest_history_file(data: Path) -> str:
    try:
        return max((file.name for file in data.glob("pg_wal/*.history")), default="")
    except OSError:  # the data directory is being deleted
        return ""


def read_routes(folder: Path) -> list[RelayRoute]:
    """Read the routes file in `folder`. Raises OSError if it is missing."""
    entries = json.loads((folder / ROUTES_FILE).read_text(encoding="utf-8"))
    return [
        RelayRoute(**entry | {"listen": tuple(entry["listen"]), "target": tuple(entry["target"])}) for entry in entries
    ]


def read_rules(folder: Path) -> TrafficRules:
    content = json.loads((folder / RULES_FILE).read_text(encoding="utf-8"))
    return TrafficRules(content["number"], tuple(content["cut"]), content["delay_ms"], content["lost"])


async def main() -> None:
    relay = RelayServer(Path.cwd())
    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, relay.reload_rules)
    relay.reload_rules()
    await relay.identify_clients()


if __name__ == "__main__":
    open_files.raise_open_file_limit()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(main())

"""Whether a node is primary, or a replica that is near enough, answered as Patroni's REST API does.

    GET /primary             200 from the primary
    GET /replica             200 from a replica
    GET /replica?lag=BYTES   200 from a replica whose replay is no further behind the primary

Any other answer is 503. So a balancer has one way to ask, whether Patroni runs the cluster or not. Every node is asked
all the time, over one connection of its own; a check is answered from what it said last, within the last second.
"""

from __future__ import annotations

import contextlib
import http.server
import socket
import threading
import time
import urllib.parse
from collections import deque
from collections.abc import Mapping
from http import HTTPStatus

from labkit.clusters.system.local_ports import HOST, check_port
from labkit.loadgen.routing.asking import PATIENCE_S, Positions

_MOST_CALLERS = 64
"""On each port: those of nine nodes stay below the usual limit of 1,024 open files."""


def answer(nodes: Mapping[int, str]) -> None:
    """Answer checks on one port for each node (port -> connection string) from now on, until this program ends.

    Returns when every node has been asked. Raises ClusterError if a port is taken.
    """
    positions, servers = Positions({str(port): conninfo for port, conninfo in nodes.items()}), []
    for port in nodes:
        check_port("health checks", port)
        servers.append(_Checks(positions, port))
    positions.wait_asked()
    for server in servers:
        threading.Thread(target=server.serve_forever, daemon=True).start()


def _serves(positions: Positions, node: str, path: str) -> bool:
    """Whether a node is what a check asks for."""
    if not positions.answering[node]:
        return False
    asked, last = urllib.parse.urlsplit(path), positions.seen[node]
    if time.monotonic() - last.at_s > PATIENCE_S or asked.path != ("/replica" if last.is_replica else "/primary"):
        return False
    most = urllib.parse.parse_qs(asked.query).get("lag")
    return most is None or positions.primary_lsn - last.lsn <= int(most[0])


class _Checks(http.server.ThreadingHTTPServer):
    """Answers for one node. Each caller has a thread, so one that is slow holds up no check; and it is dropped after a
    second, or when many have come after it, so that callers cannot use up this program's open files."""

    request_queue_size = socket.SOMAXCONN

    def __init__(self, positions: Positions, port: int) -> None:
        self.positions = positions
        self._callers: deque[tuple[float, socket.socket]] = deque()
        super().__init__((HOST, port), _Check)

    def get_request(self) -> tuple[socket.socket, object]:
        caller, address = super().get_request()
        self._callers.append((time.monotonic() + PATIENCE_S, caller))
        return caller, address

    def service_actions(self) -> None:
        while self._callers and (len(self._callers) > _MOST_CALLERS or self._callers[0][0] < time.monotonic()):
            with contextlib.suppress(OSError):  # most are answered and closed
                self._callers.popleft()[1].shutdown(socket.SHUT_RDWR)


class _Check(http.server.BaseHTTPRequestHandler):
    server: _Checks

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):  # it has left, or was dropped
            super().handle()

    def do_GET(self) -> None:
        good = _serves(self.server.positions, str(self.server.server_port), self.path)
        self.send_response_only(HTTPStatus.OK if good else HTTPStatus.SERVICE_UNAVAILABLE)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        """Several a second, from each balancer: the balancer's own log says what came of them."""

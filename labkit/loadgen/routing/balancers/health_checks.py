"""HTTP health checks for balancers, compatible with Patroni's REST API.

    GET /primary             200 from the primary
    GET /replica             200 from a replica
    GET /replica?lag=BYTES   200 from a replica whose replay lag is at most BYTES, and that has not diverged

Every other case returns 503. A balancer therefore uses the same checks with and without Patroni. Each node is polled
continuously over its own connection, and a check uses the latest result if that is at most one second old.
"""

import contextlib
import http.server
import socket
import threading
import time
import urllib.parse
from collections import deque
from collections.abc import Mapping
from http import HTTPStatus

from labkit.clusters.system.local_ports import HOST, check_port_free
from labkit.loadgen.routing.node_polling import RESPONSE_TIMEOUT_S, NodePoller

_MAX_CLIENTS = 64
"""The connection limit of each node's health check port. Nine nodes then stay below the usual 1,024 open files."""


def serve_health_checks(nodes: Mapping[int, str]) -> None:
    """Serve health checks in background threads until this process exits. `nodes` maps ports to connection strings.

    Returns once every node has been polled. Raises ClusterError if a port is in use.
    """
    poller, servers = NodePoller({str(port): conninfo for port, conninfo in nodes.items()}), []
    for port in nodes:
        check_port_free("health checks", port)
        servers.append(_HealthServer(poller, port))
    poller.wait_for_first_poll()
    for server in servers:
        threading.Thread(target=server.serve_forever, daemon=True).start()


def _passes_health_check(poller: NodePoller, node: str, path: str) -> bool:
    """Return whether the node passes the check at `path`, such as `/replica?lag=1024`: right role, lag in bounds."""
    if not poller.is_responding[node]:
        return False
    url, status = urllib.parse.urlsplit(path), poller.last_status[node]
    role_path = "/replica" if status.is_replica else "/primary"
    if time.monotonic() - status.at_s > RESPONSE_TIMEOUT_S or url.path != role_path:
        return False
    max_lag = urllib.parse.parse_qs(url.query).get("lag")
    if max_lag and status.has_diverged:
        return False
    return max_lag is None or (max_lag[0].isdecimal() and poller.primary_lsn - status.lsn <= int(max_lag[0]))


class _HealthServer(http.server.ThreadingHTTPServer):
    """The health check server of one node.

    Each client gets a thread, so a slow client delays no other check. A client is disconnected after one second, or
    once too many newer clients have connected, so that clients cannot exhaust this process's file descriptors.
    """

    request_queue_size = socket.SOMAXCONN

    def __init__(self, poller: NodePoller, port: int) -> None:
        self.poller = poller
        self._clients: deque[tuple[float, socket.socket]] = deque()
        super().__init__((HOST, port), _HealthHandler)

    def get_request(self) -> tuple[socket.socket, object]:
        client, address = super().get_request()
        self._clients.append((time.monotonic() + RESPONSE_TIMEOUT_S, client))
        return client, address

    def service_actions(self) -> None:
        while self._clients and (len(self._clients) > _MAX_CLIENTS or self._clients[0][0] < time.monotonic()):
            with contextlib.suppress(OSError):  # most of these sockets are already closed
                self._clients.popleft()[1].shutdown(socket.SHUT_RDWR)


class _HealthHandler(http.server.BaseHTTPRequestHandler):
    server: _HealthServer

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):  # the client disconnected, or was dropped
            super().handle()

    def do_GET(self) -> None:
        is_healthy = _passes_health_check(self.server.poller, str(self.server.server_port), self.path)
        self.send_response_only(HTTPStatus.OK if is_healthy else HTTPStatus.SERVICE_UNAVAILABLE)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        """Suppress the access log: checks arrive several times a second, and the balancer logs their results."""

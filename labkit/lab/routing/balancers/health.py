"""Whether a node is primary, or a replica that is near enough, answered as Patroni's REST API does.

    GET /primary             200 from the primary
    GET /replica             200 from a replica
    GET /replica?lag=BYTES   200 from a replica whose replay is no further behind the primary

Any other answer is 503. So a balancer has one way to ask, whether Patroni runs the cluster or not. Every node is asked
all the time, over one connection of its own; a check is answered from what it said last, within the last second.
"""

from __future__ import annotations

import http.server
import socket
import threading
import time
import urllib.parse
from collections.abc import Mapping
from http import HTTPStatus

from labkit.lab.routing.asking import PATIENCE_S, Positions
from labkit.lab.system.local_ports import HOST, check_port


def answer(nodes: Mapping[int, str]) -> None:
    """Answer checks on one port for each node (port -> connection string) from now on, until this program ends.

    Returns when every node has been asked. Raises ClusterError if a port is taken.
    """
    positions, servers = Positions({str(port): conninfo for port, conninfo in nodes.items()}), []
    for port in nodes:
        check_port("health checks", port)
        servers.append(_server(positions, port))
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
    """Each caller has a thread, so one that says nothing holds up no check."""

    request_queue_size = socket.SOMAXCONN


def _server(positions: Positions, port: int) -> http.server.HTTPServer:
    class HealthHandler(http.server.BaseHTTPRequestHandler):
        timeout = PATIENCE_S

        def do_GET(self) -> None:
            good = _serves(positions, str(port), self.path)
            self.send_response_only(HTTPStatus.OK if good else HTTPStatus.SERVICE_UNAVAILABLE)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            """Several a second, from each balancer: the balancer's own log says what came of them."""

    return _Checks((HOST, port), HealthHandler)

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
from collections.abc import Mapping
from dataclasses import dataclass
from http import HTTPStatus

import psycopg

from labkit.errors import ClusterError
from labkit.lab.cluster import sql
from labkit.lab.system.local_ports import HOST, check_port

_QUESTION = b"""
    SELECT CASE WHEN pg_is_in_recovery()
        THEN 'replica ' || (coalesce(pg_last_wal_replay_lsn(), '0/0') - '0/0')
        ELSE 'primary ' || (pg_current_wal_lsn() - '0/0') END
"""
_INTERVAL_S = 0.1
_PATIENCE_S = 1.0
_CONNECT_S = 2  # psycopg takes no deadline below


@dataclass(frozen=True)
class NodeHealth:
    """What a node said of itself. `position`: a primary's last WAL, or what a replica has replayed, in bytes."""

    role: str
    position: int
    at_s: float


class Health:
    """What all nodes said last. `nodes`: a key for each -> its connection string."""

    def __init__(self, nodes: Mapping[int, str]) -> None:
        self._last: dict[int, NodeHealth | None] = {}
        self._primary_at = 0
        """The position that a primary reported last; it is kept while there is no primary."""
        self._first = [threading.Event() for _ in nodes]
        for (key, conninfo), asked in zip(nodes.items(), self._first, strict=True):
            threading.Thread(target=self._ask, args=[key, conninfo, asked], daemon=True).start()

    def wait_asked(self) -> None:
        """Until every node has answered or failed to."""
        for asked in self._first:
            asked.wait()

    def serves(self, key: int, path: str) -> bool:
        """Whether a node is what a check asks for."""
        asked, last = urllib.parse.urlsplit(path), self._last.get(key)
        if last is None or time.monotonic() - last.at_s > _PATIENCE_S or asked.path != f"/{last.role}":
            return False
        most = urllib.parse.parse_qs(asked.query).get("lag")
        return most is None or self._primary_at - last.position <= int(most[0])

    def _ask(self, key: int, conninfo: str, asked: threading.Event) -> None:
        with contextlib.ExitStack() as opened:
            connection: sql.Connection | None = None
            while True:
                try:
                    if connection is None:
                        made = psycopg.connect(conninfo, autocommit=True, connect_timeout=_CONNECT_S)
                        connection = opened.enter_context(contextlib.closing(made))
                    role, position = sql.answer(connection, _QUESTION, _PATIENCE_S).split()
                    self._last[key] = NodeHealth(role, int(position), time.monotonic())
                    if role == "primary":
                        self._primary_at = int(position)
                except (ClusterError, psycopg.Error):
                    opened.close()
                    connection = self._last[key] = None
                asked.set()
                time.sleep(_INTERVAL_S)


def answer(nodes: Mapping[int, str]) -> None:
    """Answer checks on one port for each node (port -> connection string) from now on, until this program ends.

    Returns when every node has been asked. Raises ClusterError if a port is taken.
    """
    health, servers = Health(nodes), []
    for port in nodes:
        check_port("health checks", port)
        servers.append(_server(health, port))
    health.wait_asked()
    for server in servers:
        threading.Thread(target=server.serve_forever, daemon=True).start()


class _Checks(http.server.ThreadingHTTPServer):
    """Each caller has a thread, so one that says nothing holds up no check."""

    request_queue_size = socket.SOMAXCONN


def _server(health: Health, port: int) -> http.server.HTTPServer:
    class HealthHandler(http.server.BaseHTTPRequestHandler):
        timeout = _PATIENCE_S

        def do_GET(self) -> None:
            good = health.serves(port, self.path)
            self.send_response_only(HTTPStatus.OK if good else HTTPStatus.SERVICE_UNAVAILABLE)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            """Several a second, from each balancer: the balancer's own log says what came of them."""

    return _Checks((HOST, port), HealthHandler)

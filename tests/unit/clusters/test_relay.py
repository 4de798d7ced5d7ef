"""The TCP relay between nodes: data, closes and resets at one end of a connection reach the other end."""

import asyncio
import contextlib
import json
import socket
import struct
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path

import pytest

from labkit.clusters.relays.relay import (
    APPLIED_RULES_FILE,
    ROUTES_FILE,
    RULES_FILE,
    RelayedConnection,
    RelayRoute,
    TrafficRules,
)
from labkit.clusters.system import local_ports
from labkit.clusters.waiting import wait_until

DEADLINE_S = 20


@pytest.fixture
def backend() -> Iterator[socket.socket]:
    """The listening socket to which the relay forwards."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(DEADLINE_S)
        yield listener


@pytest.fixture
def client(backend: socket.socket, tmp_path: Path) -> Iterator[socket.socket]:
    """A client socket that is connected through the relay."""
    front = ("127.0.0.1", local_ports.find_free_ports(1, 0, [])[0])
    (tmp_path / ROUTES_FILE).write_text(json.dumps([asdict(RelayRoute("pg1", "server", front, backend.getsockname()))]))
    (tmp_path / RULES_FILE).write_text(json.dumps(asdict(TrafficRules())))
    relay = subprocess.Popen([sys.executable, "-m", "labkit.clusters.relays.relay"], cwd=tmp_path)
    try:
        wait_until((tmp_path / APPLIED_RULES_FILE).exists, DEADLINE_S, "the relay")
        with socket.create_connection(front, timeout=DEADLINE_S) as calling:
            yield calling
    finally:
        relay.kill()
        relay.wait()


@pytest.mark.parametrize("last_words", [b"", b"terminating connection"])
@pytest.mark.parametrize("reset", [False, True])
def test_server_close_or_reset_reaches_the_client(
    client: socket.socket, backend: socket.socket, last_words: bytes, reset: bool
) -> None:
    """A killed server resets its connections if they have unread data."""
    server, _ = backend.accept()
    server.sendall(last_words)
    if reset:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    server.close()
    received = b""
    with contextlib.suppress(ConnectionResetError) if reset else contextlib.nullcontext():
        while data := client.recv(100):
            received += data
    assert received == last_words or reset, "a reset may overtake earlier data"


def test_reset_does_not_overtake_data_in_flight_on_a_delayed_link(backend: socket.socket) -> None:
    async def received() -> bytes:
        loop = asyncio.get_running_loop()
        backend.setblocking(False)
        with socket.create_server(("127.0.0.1", 0)) as front, socket.create_connection(front.getsockname()) as near:
            near.setblocking(False)
            connection = RelayedConnection(
                RelayRoute("pg1", "server", front.getsockname(), backend.getsockname()),
                *front.accept(),
                closed=lambda _: None,
            )
            connection.is_client_identified, connection.linked_nodes = True, frozenset({"pg1", "pg2"})
            connection.apply_rules(TrafficRules(delay_ms={"pg2": 50}))
            with (await loop.sock_accept(backend))[0] as server:
                await loop.sock_sendall(near, b"start")
                await loop.sock_recv(server, 5)
                server.sendall(b"WAL")
                server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            data = await loop.sock_recv(near, 5)
            with pytest.raises(ConnectionResetError):
                await loop.sock_recv(near, 5)
            return data

    assert asyncio.run(asyncio.wait_for(received(), DEADLINE_S)) == b"WAL"


def test_rule_change_during_connect_does_not_abort_the_connection() -> None:
    """Connecting takes a moment on a busy machine. Here it blocks until the server's backlog has room."""

    async def received() -> bytes:
        loop = asyncio.get_running_loop()
        with socket.create_server(("127.0.0.1", 0)) as front, socket.create_server(("127.0.0.1", 0), backlog=0) as busy:
            for _ in range(3):  # overflow the backlog
                (caller := socket.socket()).setblocking(False)
                caller.connect_ex(busy.getsockname())
            with socket.create_connection(front.getsockname()) as near:
                route = RelayRoute("pg1", "server", front.getsockname(), busy.getsockname())
                connection = RelayedConnection(route, *front.accept(), closed=lambda _: None)
                for _ in range(2):
                    connection.apply_rules(TrafficRules())
                    await asyncio.sleep(0.1)
                caller.close()  # otherwise this idle connection may be accepted instead
                near.sendall(b"hello")
                busy.setblocking(False)
                while not (data := await loop.sock_recv((await loop.sock_accept(busy))[0], 5)):
                    continue
                connection.close()
                return data

    assert asyncio.run(asyncio.wait_for(received(), DEADLINE_S)) == b"hello"

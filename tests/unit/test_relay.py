"""The relay between nodes, as a program: what one end of a connection does is seen by the other."""

from __future__ import annotations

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
    Route,
    TrafficRules,
)
from labkit.clusters.system import local_ports
from labkit.clusters.waiting import wait_until

DEADLINE_S = 20


@pytest.fixture
def behind() -> Iterator[socket.socket]:
    """What the relay stands in front of."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(DEADLINE_S)
        yield listener


@pytest.fixture
def client(behind: socket.socket, tmp_path: Path) -> Iterator[socket.socket]:
    """Whoever has called through the relay."""
    front = ("127.0.0.1", local_ports.find_free_ports(1, 0, [])[0])
    (tmp_path / ROUTES_FILE).write_text(json.dumps([asdict(Route("pg1", "server", front, behind.getsockname()))]))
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
def test_the_end_of_a_server_reaches_its_caller(
    client: socket.socket, behind: socket.socket, last_words: bytes, reset: bool
) -> None:
    """A killed server resets its connections if it was asked something meanwhile."""
    server, _ = behind.accept()
    server.sendall(last_words)
    if reset:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    server.close()
    heard = b""
    with contextlib.suppress(ConnectionResetError) if reset else contextlib.nullcontext():
        while said := client.recv(100):
            heard += said
    assert heard == last_words or reset, "a reset may overtake what came before it"


def test_over_a_slow_link_a_reset_does_not_overtake_what_is_on_the_way(behind: socket.socket) -> None:
    async def heard() -> bytes:
        loop = asyncio.get_running_loop()
        behind.setblocking(False)
        with socket.create_server(("127.0.0.1", 0)) as front, socket.create_connection(front.getsockname()) as near:
            near.setblocking(False)
            passage = RelayedConnection(
                Route("pg1", "server", front.getsockname(), behind.getsockname()),
                *front.accept(),
                closed=lambda _: None,
            )
            passage.known, passage.between = True, frozenset({"pg1", "pg2"})
            passage.apply_rules(TrafficRules(delay_ms={"pg2": 50}))
            with (await loop.sock_accept(behind))[0] as server:
                await loop.sock_sendall(near, b"start")
                await loop.sock_recv(server, 5)
                server.sendall(b"WAL")
                server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            said = await loop.sock_recv(near, 5)
            with pytest.raises(ConnectionResetError):
                await loop.sock_recv(near, 5)
            return said

    assert asyncio.run(asyncio.wait_for(heard(), DEADLINE_S)) == b"WAL"


def test_rules_that_come_while_a_connection_is_being_made_do_not_stop_it() -> None:
    """On a busy machine that takes a moment, here until there is room in the queue of whoever is called."""

    async def heard() -> bytes:
        loop = asyncio.get_running_loop()
        with socket.create_server(("127.0.0.1", 0)) as front, socket.create_server(("127.0.0.1", 0), backlog=0) as busy:
            for _ in range(3):  # more than it lets in
                (caller := socket.socket()).setblocking(False)
                caller.connect_ex(busy.getsockname())
            with socket.create_connection(front.getsockname()) as near:
                door = Route("pg1", "server", front.getsockname(), busy.getsockname())
                passage = RelayedConnection(door, *front.accept(), closed=lambda _: None)
                for _ in range(2):
                    passage.apply_rules(TrafficRules())
                    await asyncio.sleep(0.1)
                caller.close()  # else it may be let in instead, and has nothing to say
                near.sendall(b"hello")
                busy.setblocking(False)
                while not (said := await loop.sock_recv((await loop.sock_accept(busy))[0], 5)):
                    continue
                passage.close()
                return said

    assert asyncio.run(asyncio.wait_for(heard(), DEADLINE_S)) == b"hello"

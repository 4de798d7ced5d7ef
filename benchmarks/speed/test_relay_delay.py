"""A relay adds the delay that is set, and little more."""

import contextlib
import socket
import statistics
import time

import pytest
from cluster.clusters.test_relay_links import Echo

from labkit.clusters.relays import control


@pytest.mark.parametrize(("delay_ms", "most_ms"), [(0, 60), (60, 220)])
def test_a_round_trip_takes_twice_the_delay(tmp_path, monkeypatch, delay_ms, most_ms):
    (tmp_path / "pg2").mkdir()
    monkeypatch.chdir(tmp_path / "pg2")  # a relay identifies the calling node by its working directory
    with contextlib.ExitStack() as stack:
        servers = {name: Echo() for name in ("pg1", "pg2")}
        for server in servers.values():
            stack.enter_context(server.listener)
        relays = control.start_relays(tmp_path, {name: server.port for name, server in servers.items()})
        stack.callback(relays.agent.kill)
        relays.delay("pg1", delay_ms)
        connection, trips_ms = stack.enter_context(socket.create_connection(relays.peer_address("pg1"), 20)), []
        for _ in range(9):
            began = time.perf_counter()
            connection.sendall(b"?")
            assert connection.recv(1) == b"?"
            trips_ms.append((time.perf_counter() - began) * 1000)
    assert 2 * delay_ms <= statistics.median(trips_ms) < most_ms

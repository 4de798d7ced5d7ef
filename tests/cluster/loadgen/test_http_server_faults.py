"""HTTP servers that close, die, hang or respond in fragments: failures are recorded, and the load continues."""

import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from fixtures.counted_loads import running_load
from fixtures.http_servers import Behaviour, Echo, Scripted, answer
from fixtures.loads import drive, load_on

from labkit.clusters.waiting import wait_until
from labkit.loadgen.generator import records
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.spec import LoadSpec

Start = Callable[[Behaviour], Scripted]


def echoes(server: Scripted, folder: Path, **changes: Any) -> LoadSpec:
    """Build a load of echo requests. The responses are not JSON, so none is checked."""
    return load_on(server.url, Echo(), folder / "run", **({"checked_share": 0} | changes))


def echo(connection: socket.socket, path: bytes) -> None:
    connection.sendall(answer(path))


def test_fragmented_response_is_reassembled(scripted: Start, tmp_path: Path) -> None:
    def slowly(connection: socket.socket, path: bytes) -> None:
        whole = b"HTTP/1.1 103 Early Hints\r\n\r\n" + answer(path)
        for begin in range(0, len(whole), 9):
            connection.sendall(whole[begin : begin + 9])
            time.sleep(0.001)

    result, ops = drive(echoes(scripted(slowly), tmp_path))
    assert not result.sqlstates, result.problems
    assert len(ops) >= 5


def test_connection_closed_between_requests_is_not_an_error(scripted: Start, tmp_path: Path) -> None:
    """The server closes the connection after each response without notice, during the user's think time."""

    def once(connection: socket.socket, path: bytes) -> None:
        echo(connection, path)
        connection.shutdown(socket.SHUT_RDWR)

    server = scripted(once)
    with running_load(echoes(server, tmp_path, users=1, arrivals=ClosedLoop(1, think_s=0.4))) as load:
        load.wait_for(3)
    assert not load.result.sqlstates, load.result.problems
    assert server.accepted >= len(load.ops) >= 3


def test_the_same_get_is_sent_again_if_a_reused_connection_closes(scripted: Start, tmp_path: Path) -> None:
    dropped, served = [], []

    def drop_second(connection: socket.socket, path: bytes) -> None:
        served.append(path)
        echo(connection, path)
        dropped.extend(connection.recv(4096).split()[1:2])
        connection.shutdown(socket.SHUT_RDWR)

    with running_load(echoes(scripted(drop_second), tmp_path, users=1)) as load:
        load.wait_for(5)
    assert not load.result.sqlstates, load.result.problems
    assert dropped[:4] == served[1:5]


def test_connection_closed_during_a_response_is_an_error(scripted: Start, tmp_path: Path) -> None:
    def seventh_fails(connection: socket.socket, path: bytes) -> None:
        if int(path[1:]) % 7 == 3:
            connection.sendall(answer(path)[:-1])
            connection.shutdown(socket.SHUT_RDWR)
        else:
            echo(connection, path)

    result, ops = drive(echoes(scripted(seventh_fails), tmp_path))
    lost = ops[ops["sqlstate"] == records.CONNECTION_LOST]
    assert set(ops["sqlstate"]) == {"", records.CONNECTION_LOST}
    assert len(lost) == pytest.approx(len(ops) / 7, abs=1)
    assert "the middle" in result.problems[records.CONNECTION_LOST]


def test_request_to_a_hung_server_fails_at_the_deadline(scripted: Start, tmp_path: Path) -> None:
    def seventh_hangs(connection: socket.socket, path: bytes) -> None:
        if int(path[1:]) % 7 != 3:
            echo(connection, path)

    with running_load(echoes(scripted(seventh_hangs), tmp_path, timeout_s=0.2)) as load:
        load.wait_for_errors(5, records.DEADLINE_EXCEEDED)
        load.wait_for(10)
    late = load.ops[load.ops["sqlstate"] == records.DEADLINE_EXCEEDED]
    assert 0.2e9 <= late["latency_ns"].min() <= 2e9


def test_users_reconnect_after_the_server_restarts(scripted: Start, tmp_path: Path) -> None:
    server = scripted(echo)
    with running_load(echoes(server, tmp_path, users=20)) as load:
        wait_until(lambda: server.accepted == 20, 30, "all users to connect")  # one that is accepted late would survive
        load.wait_for(20)
        server.stop()
        load.wait_for_errors(20, records.CANNOT_CONNECT)
        server.start()
        wait_until(lambda: server.accepted >= 40, 30, "all users to reconnect")
        load.wait_for(100)
    assert load.result.requests == len(load.ops)
    failed = load.ops[load.ops["outcome"] == "fail"]
    assert set(failed["sqlstate"]) - {records.DEADLINE_EXCEEDED} == {records.CONNECTION_LOST, records.CANNOT_CONNECT}


@pytest.mark.parametrize("extra", [b"more", answer(b"/more")])
def test_extra_bytes_after_a_response_are_a_protocol_error(scripted: Start, tmp_path: Path, extra: bytes) -> None:
    server = scripted(lambda connection, path: connection.sendall(answer(path) + extra))
    result, _ = drive(echoes(server, tmp_path))
    assert set(result.sqlstates) == {records.CONNECTION_LOST}
    assert "not HTTP" in result.problems[records.CONNECTION_LOST]

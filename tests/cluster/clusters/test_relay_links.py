"""Relays between nodes: forwarding, partitions, delays and dropped connections. A partition loses no bytes."""

import contextlib
import errno
import os
import select
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest

from labkit.clusters.relays import connection_owner, control, relay
from labkit.clusters.relays.control import Relays
from labkit.clusters.system import background_agents
from labkit.clusters.system.local_ports import HOST, find_free_ports
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError

SOON_S = 20.0
SILENT_S = 0.2
# Copies standard input to the address, and the responses to standard output.
CALLER = """
import os, select, socket, sys
with socket.create_connection((sys.argv[1], int(sys.argv[2]))) as there:
    while True:
        for each in select.select([0, there], [], [])[0]:
            if each == 0:
                if not (data := os.read(0, 65536)):
                    there.shutdown(socket.SHUT_WR)
                    sys.stdin.close()
                    while data := there.recv(65536):
                        os.write(1, data)
                    sys.exit()
                there.sendall(data)
            else:
                if not (data := there.recv(65536)):
                    sys.exit()
                os.write(1, data)
"""


Call = Callable[[str, tuple[str, int]], "Caller"]


class Echo:
    """An echo server behind a relay. It closes a connection when the client does."""

    def __init__(self) -> None:
        self.listener = socket.create_server((HOST, find_free_ports(1, 0, [])[0]))
        self.port = self.listener.getsockname()[1]
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self._echo, args=[self.listener.accept()[0]], daemon=True).start()

    @staticmethod
    def _echo(connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            while data := connection.recv(65536):
                connection.sendall(data)


class Caller:
    """A client process that runs in a node's folder and is connected to an address."""

    def __init__(self, folder: Path, address: tuple[str, int]) -> None:
        command = [sys.executable, "-S", "-E", "-c", CALLER, address[0], str(address[1])]
        self.process = subprocess.Popen(
            command, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, bufsize=0
        )

    def send(self, text: bytes) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(text)

    def receive(self, patience_s: float = SOON_S) -> bytes | None:
        """Return the next bytes: empty at the end of the connection, None on timeout."""
        assert self.process.stdout is not None
        there = select.select([self.process.stdout], [], [], patience_s)[0]
        return os.read(self.process.stdout.fileno(), 65536) if there else None

    def close(self) -> None:
        self.process.kill()
        self.process.communicate()


@pytest.fixture(scope="module")
def servers() -> Iterator[dict[str, Echo]]:
    made = {name: Echo() for name in ("pg1", "pg2", "pg3", "store", "rest")}
    yield made
    for each in made.values():
        each.listener.close()


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    made = tmp_path_factory.mktemp("servers")
    for name in ("pg1", "pg2", "pg3", "monitor"):
        (made / name).mkdir()
    return made


def places(servers: dict[str, Echo]) -> tuple[dict[str, int], list[int], dict[str, int]]:
    ports = {name: servers[name].port for name in ("pg1", "pg2", "pg3")}
    return ports, [servers["store"].port], {"pg1": servers["rest"].port}


@pytest.fixture(scope="module")
def running(folder: Path, servers: dict[str, Echo]) -> Iterator[Relays]:
    yield control.start_relays(folder, *places(servers))
    background_agents.kill_all_agents(folder)
    assert not [agent for agent in background_agents.find_agents(folder) if agent.running()]


@pytest.fixture
def relays(running: Relays) -> Iterator[Relays]:
    yield running
    running.heal()


@pytest.fixture
def call(folder: Path) -> Iterator[Call]:
    """`call("pg1", address)`: a caller from that node."""
    with contextlib.ExitStack() as stack:

        def made(node: str, address: tuple[str, int]) -> Caller:
            caller = Caller(folder / node, address)
            stack.callback(caller.close)
            return caller

        yield made


def test_relay_forwards_both_ways_and_supports_half_close(relays: Relays) -> None:
    sent = os.urandom(20_000_000)
    with socket.create_connection(relays.peer_address("pg1")) as connection:

        def send() -> None:
            connection.sendall(sent)
            connection.shutdown(socket.SHUT_WR)

        sending = threading.Thread(target=send)
        sending.start()
        received = bytearray()
        while data := connection.recv(1 << 20):
            received += data
        sending.join()
    assert received == sent


def test_running_relays_are_reused_and_their_partitions_healed(
    running: Relays, folder: Path, servers: dict[str, Echo], call: Call
) -> None:
    """A killed labkit leaves its partitions in place, so the cluster would never become healthy."""
    before = running.agent.process()
    running.partition("pg1")
    assert control.start_relays(folder, *places(servers)).agent.process() == before
    caller = call("pg2", running.peer_address("pg1"))
    caller.send(b"hello")
    assert caller.receive() == b"hello"


def test_relay_resets_connections_to_a_server_that_is_down(tmp_path: Path) -> None:
    relays = control.start_relays(tmp_path, {"pg9": find_free_ports(1, 0, [])[0]})
    try:
        with socket.create_connection(relays.peer_address("pg9")) as connection, pytest.raises(ConnectionResetError):
            connection.recv(1)
    finally:
        relays.agent.kill()


def test_partition_blocks_both_directions_and_heals_without_loss(relays: Relays, call: Call) -> None:
    """Other nodes still reach each other and the DCS. Bytes sent during the partition arrive afterwards, in order."""
    to_it = call("pg2", relays.peer_address("pg1"))
    from_it = call("pg1", relays.peer_address("pg2"))
    to_store = call("pg1", relays.dcs_address("pg1"))
    from_store = call("monitor", relays.peer_address("pg1"))
    to_rest = call("pg2", relays.rest_address("pg1"))
    within = call("pg1", relays.peer_address("pg1"))
    elsewhere = call("pg2", relays.peer_address("pg3"))
    cut, intact = [to_it, from_it, to_store, from_store, to_rest], [within, elsewhere]
    for each in (*cut, *intact):
        each.send(b"before")
        assert each.receive() == b"before"
    control.find_relays(relays.folder).partition("pg1")  # as another process would
    cut.append(call("pg3", relays.peer_address("pg1")))  # a new one hangs as well
    intact.append(call("pg3", relays.dcs_address("pg3")))
    for each in (*cut, *intact):
        each.send(b"meanwhile")
    assert [each.receive() for each in intact] == [b"meanwhile"] * len(intact)
    assert [each.receive(SILENT_S / len(cut)) for each in cut] == [None] * len(cut)
    assert all(each.process.poll() is None for each in cut)
    relays.heal()
    assert [each.receive() for each in cut] == [b"meanwhile"] * len(cut)


def test_long_stream_resumes_intact_after_a_partition(relays: Relays, call: Call) -> None:
    caller = call("pg2", relays.peer_address("pg1"))
    sent = os.urandom(30_000_000)
    threading.Thread(target=caller.send, args=[sent], daemon=True).start()
    received = bytearray(caller.receive() or b"")
    relays.partition("pg1")
    while data := caller.receive(SILENT_S):  # drain the bytes that arrived before the partition
        received += data
    assert len(received) < len(sent)
    relays.heal()
    while len(received) < len(sent) and (data := caller.receive()):
        received += data
    assert received == sent


def test_blackhole_causes_a_tcp_timeout_and_loses_no_data_when_disabled() -> None:
    """No segment is acknowledged, so the connection's own timeout expires."""
    with socket.create_server((HOST, 0)) as listener:
        pairs = [(socket.create_connection(listener.getsockname()), listener.accept()[0]) for _ in range(2)]
    (impatient, to_impatient), (patient, to_patient) = pairs
    impatient.setsockopt(socket.IPPROTO_TCP, getattr(socket, "TCP_USER_TIMEOUT", 18), 300)
    if not relay.enable_blackhole(to_impatient):
        pytest.skip("the system lets no filter be attached to a TCP socket here: it takes Linux and CAP_NET_ADMIN")
    assert relay.enable_blackhole(to_patient)
    for each in (impatient, patient):
        each.settimeout(SOON_S)
        each.sendall(b"sent")
    with pytest.raises(TimeoutError) as timed_out:
        impatient.recv(1)
    assert timed_out.value.errno == errno.ETIMEDOUT, "the system's timeout, not Python's"
    relay.disable_blackhole(to_patient)
    to_patient.settimeout(SOON_S)
    assert to_patient.recv(10) == b"sent"
    for each in (impatient, to_impatient, patient, to_patient):
        each.close()


def test_a_slow_link_adds_its_delay_in_each_direction(relays: Relays, call: Call) -> None:
    slow, other = call("pg2", relays.peer_address("pg1")), call("pg2", relays.peer_address("pg3"))

    def round_trip_ms(caller: Caller) -> float:
        began = time.perf_counter()
        caller.send(b"?")
        assert caller.receive() == b"?"
        return (time.perf_counter() - began) * 1000

    for each in (slow, other):
        round_trip_ms(each)  # the program has started
    relays.delay("pg1", 60)
    assert round_trip_ms(slow) >= 120
    relays.delay("pg1", 5000)
    assert round_trip_ms(other) < 10_000
    relays.heal()
    assert round_trip_ms(slow) < 10_000


def test_lossy_link_drops_the_given_share_of_connections(
    relays: Relays, call: Call, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, other = call("pg2", relays.peer_address("pg1")), call("pg2", relays.peer_address("pg3"))
    for each in (old, other):
        each.send(b"before")
        assert each.receive() == b"before"
    relays.drop_connections("pg1", 1.0)
    assert old.receive() == b""
    other.send(b"whole")
    assert other.receive() == b"whole"
    relays.drop_connections("pg1", 0.5)
    monkeypatch.chdir(relays.folder / "pg3")  # this process is a caller from there now
    passed = [echoed(relays.peer_address("pg1")) for _ in range(40)]
    assert 5 <= passed.count(True) <= 35


def echoed(address: tuple[str, int]) -> bool:
    with contextlib.suppress(ConnectionError), socket.create_connection(address, SOON_S) as connection:
        connection.sendall(b"new")
        return connection.recv(3) == b"new"
    return False


def test_invalid_share_delay_or_node_is_rejected(relays: Relays, tmp_path: Path) -> None:
    with pytest.raises(BadInput, match="share: 2 "):
        relays.drop_connections("pg1", 2)
    with pytest.raises(BadInput, match="delay_ms: -1 "):
        relays.delay("pg1", -1)
    with pytest.raises(ClusterError, match="no relay"):
        relays.partition("pg7")
    assert control.find_relays(tmp_path) is None


def test_relay_releases_file_descriptors_of_closed_connections(relays: Relays) -> None:
    process = relays.agent.process()
    assert process is not None
    wait_until(lambda: len(process.net_connections("tcp4")) == 5, SOON_S, "earlier connections to be closed")
    files = process.num_fds()
    for _ in range(50):
        with socket.create_connection(relays.peer_address("pg1")) as connection:
            connection.sendall(b"x")
            assert connection.recv(1) == b"x"
    wait_until(lambda: process.num_fds() <= files, SOON_S, "the relay to close its ends")


def test_relays_use_separate_ports_without_extra_loopback_addresses(
    tmp_path: Path, servers: dict[str, Echo], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(control, "_has_extra_loopback_addresses", lambda: False)
    made = control.start_relays(tmp_path, {"pg1": servers["pg1"].port})
    try:
        host, port = made.peer_address("pg1")
        assert host == HOST
        assert port != servers["pg1"].port
        with socket.create_connection((host, port)) as connection:
            connection.sendall(b"x")
            assert connection.recv(1) == b"x"
    finally:
        made.agent.kill()


def test_psutil_and_proc_find_the_same_connection_owner(folder: Path, servers: dict[str, Echo], call: Call) -> None:
    """Linux reads its connection table; other systems use psutil."""
    address = HOST, servers["pg2"].port
    caller = call("pg3", address)
    caller.send(b"x")
    assert caller.receive() == b"x"
    (found,) = psutil.Process(caller.process.pid).net_connections("tcp4")
    ends = {((found.laddr.ip, found.laddr.port), address)}
    expected = dict.fromkeys(ends, "pg3")
    assert connection_owner._find_via_psutil(folder, ends) == expected
    assert connection_owner._find_via_proc(folder, ends) == expected
    assert {connection_owner.query_sock_diag(*each)[1] for each in ends} == {
        connection_owner._read_inode_from_proc(*each) for each in ends
    }

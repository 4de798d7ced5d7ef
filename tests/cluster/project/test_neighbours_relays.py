"""A neighbour listens on the port of a server that a manager has lost."""

import contextlib
import socket
import subprocess
import sys
from pathlib import Path

from fixtures.os_users import User

from labkit.clusters.relays import control
from labkit.clusters.system.local_ports import HOST, find_free_ports

GREETS = """
import socket, sys
with socket.create_server(("127.0.0.1", int(sys.argv[1]))) as listener:
    print(flush=True)
    while True:
        listener.accept()[0].sendall(b"your password?")
"""


def test_relay_does_not_forward_to_a_listener_of_another_user(neighbour: User, tmp_path: Path) -> None:
    (port,) = find_free_ports(1, 0, [])
    with contextlib.ExitStack() as opened:
        relays = control.start_relays(tmp_path, {"pg1": port})
        opened.callback(relays.agent.kill)
        command = [sys.executable, "-c", GREETS, str(port)]
        mock = opened.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, **neighbour.options()))
        opened.callback(mock.kill)
        assert mock.stdout is not None
        assert mock.stdout.readline()

        def heard(address: tuple[str, int]) -> bytes:
            with contextlib.suppress(ConnectionResetError), socket.create_connection(address, 20) as connection:
                return connection.recv(100)
            return b""

        assert (heard((HOST, port)), heard(relays.peer_address("pg1"))) == (b"your password?", b"")

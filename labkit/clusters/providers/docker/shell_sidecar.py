"""A sidecar container without privileges, whose shell script responds to each line of its input."""

import contextlib
import socket
import struct
import time
from typing import Any

from labkit.clusters.providers.docker.engine import SIDECAR_LABEL, Engine, translate_errors
from labkit.errors import ClusterError

_FRAME_HEADER = struct.Struct("!4xI")  # the engine prefixes each piece of output with its stream and length
_NO_LOG: Any = {"type": "none"}  # the engine would otherwise write every response to disk
_RESPONSE_TIMEOUT_S = 10.0
_RESTART_INTERVAL_S = 5.0


class ShellSidecar:
    """A sidecar that runs `script` in `image`, and removes itself when labkit disconnects or dies."""

    def __init__(self, engine: Engine, image: str, script: str, *, pid_mode: str | None = None) -> None:
        self._engine, self._image, self._script, self._pid_mode = engine, image, script, pid_mode
        self._connection: socket.socket | None = None
        self._cleanup = contextlib.ExitStack()
        self._next_start_s = 0.0

    def request(self, line: str = "", *, terminator: bytes = b"\n") -> bytes:
        """Send a line, and return the output before `terminator`. Start the sidecar if needed. Raises ClusterError."""
        try:
            self._connection = self._connection or self._start_sidecar()
            self._connection.sendall(f"{line}\n".encode())
            return _receive_until(self._connection, terminator)
        except (ClusterError, OSError) as error:
            self.close()
            raise ClusterError(error.reason if isinstance(error, ClusterError) else str(error)) from error

    def close(self) -> None:
        self._connection = None
        with contextlib.suppress(ClusterError), translate_errors():  # the sidecar may be removing itself
            self._cleanup.close()

    def _start_sidecar(self) -> socket.socket:
        if time.monotonic() < self._next_start_s:
            raise ClusterError("the sidecar container is not running")
        self._next_start_s = time.monotonic() + _RESTART_INTERVAL_S
        with translate_errors():
            sidecar = self._engine.client.containers.create(
                self._image,
                ["-c", self._script],
                entrypoint=["sh"],
                # An image that Compose built has its project's label, with which the sidecar would pass for a node.
                labels={SIDECAR_LABEL: "", "com.docker.compose.project": ""},
                stdin_open=True,  # without `detach`, the SDK also sets StdinOnce: input ends when labkit disconnects
                auto_remove=True,
                user="65534",
                working_dir="/",
                cap_drop=["ALL"],
                security_opt=["no-new-privileges"],
                pid_mode=self._pid_mode,
                log_config=_NO_LOG,
                read_only=True,
                network_mode="none",
                network_disabled=True,
                healthcheck={"test": ["NONE"]},
            )
            self._cleanup.callback(sidecar.remove, force=True, v=True)
            stream: Any = sidecar.attach_socket(params={"stdin": 1, "stdout": 1, "stream": 1})
            self._cleanup.callback(stream._response.close)
            sidecar.start()
        connection: socket.socket = getattr(stream, "_sock", stream)  # without TLS, the SDK returns a read-only wrapper
        connection.settimeout(_RESPONSE_TIMEOUT_S)
        return connection


def _receive_until(connection: socket.socket, terminator: bytes) -> bytes:
    output = b""
    while not output.endswith(terminator):
        (length,) = _FRAME_HEADER.unpack(_receive(connection, _FRAME_HEADER.size))
        output += _receive(connection, length)
    return output.removesuffix(terminator)


def _receive(connection: socket.socket, length: int) -> bytes:
    data = b""
    while len(data) < length:
        if not (chunk := connection.recv(length - len(data))):
            raise ConnectionError("the sidecar container has exited")
        data += chunk
    return data

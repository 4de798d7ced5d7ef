"""Readings of the Docker engine's kernel, for an engine that runs in a virtual machine, as Docker Desktop's does.

The Engine API reports neither the load average nor idle time. But /proc/loadavg and /proc/stat are not namespaced, so
any container can read them. A sidecar does so, because a process in a node would be killed or frozen with the node.
"""

from __future__ import annotations

import contextlib
import socket
import struct
import time
from typing import Any

from labkit.clusters.capabilities import CpuTimes, KernelLoad
from labkit.clusters.providers.docker.engine import SIDECAR_LABEL, Engine, translate_errors
from labkit.errors import ClusterError

# Print one line for each line of input. These are all shell builtins, so a reading starts no process.
_SCRIPT = 'while read -r _; do read -r load </proc/loadavg; read -r cpu </proc/stat; echo "$load $cpu"; done'
_FRAME_HEADER = struct.Struct("!4xI")  # the engine prefixes each piece of output with its stream and length
_TICKS_PER_S = 100  # USER_HZ
_RESPONSE_TIMEOUT_S = 10.0
_RESTART_INTERVAL_S = 5.0


class EngineKernel:
    """The KernelReader of an engine. Its sidecar runs `image`, and removes itself when labkit disconnects or dies."""

    def __init__(self, engine: Engine, image: str) -> None:
        self._engine, self._image = engine, image
        self.cores, self.os = engine.read_capacity().cpus, f"Linux {engine.kernel_release}"
        self._connection: socket.socket | None = None
        self._cleanup = contextlib.ExitStack()
        self._next_start_s = 0.0

    def read_load(self) -> KernelLoad:
        """Read /proc/loadavg and /proc/stat, after starting the sidecar if necessary. Raises ClusterError."""
        try:
            self._connection = self._connection or self._start_sidecar()
            load1, load5, load15, tasks, _, _, *ticks = _request_line(self._connection).split()
            return KernelLoad(
                averages=(float(load1), float(load5), float(load15)),
                runnable=max(int(tasks.partition(b"/")[0]) - 1, 0),
                cpu_times=CpuTimes(*(int(count) / _TICKS_PER_S for count in ticks[: len(CpuTimes._fields)])),
            )
        except (ClusterError, OSError, ValueError) as error:
            self.close()
            reason = error.reason if isinstance(error, ClusterError) else error
            raise ClusterError(f"the kernel of Docker's virtual machine cannot be read: {reason}") from error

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
                ["-c", _SCRIPT],
                entrypoint=["sh"],
                # An image that Compose built has its project's label, with which the sidecar would pass for a node.
                labels={SIDECAR_LABEL: "", "com.docker.compose.project": ""},
                stdin_open=True,  # without `detach`, the SDK also sets StdinOnce: input ends when labkit disconnects
                auto_remove=True,
                user="65534",
                working_dir="/",
                cap_drop=["ALL"],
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


def _request_line(connection: socket.socket) -> bytes:
    connection.sendall(b"\n")
    line = b""
    while not line.endswith(b"\n"):
        (length,) = _FRAME_HEADER.unpack(_receive(connection, _FRAME_HEADER.size))
        line += _receive(connection, length)
    return line


def _receive(connection: socket.socket, length: int) -> bytes:
    data = b""
    while len(data) < length:
        if not (chunk := connection.recv(length - len(data))):
            raise ConnectionError("the sidecar container has exited")
        data += chunk
    return data

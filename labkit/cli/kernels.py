"""Kernels for one user: on a TCP port, Jupyter's kernel sends code and output to whoever connects."""

from __future__ import annotations

import os
import sys
import tempfile
from typing import Any

from jupyter_server.services.kernels.kernelmanager import ServerKernelManager

_LONGEST_FOLDER = 60  # the path of a socket has at most 103 bytes on macOS and 107 on Linux


class PrivateKernel(ServerKernelManager):  # type: ignore[misc]
    """A kernel on Unix sockets, in a folder of mode 0700 that is removed with this object, or when Jupyter ends.

    Jupyter's own place for them lies below the home folder, where their paths can be too long.
    """

    def __init__(self, **traits: Any) -> None:
        super().__init__(**traits)
        usual = tempfile.gettempdir()
        place = usual if len(os.fsencode(usual)) <= _LONGEST_FOLDER else "/tmp"
        self._sockets = tempfile.TemporaryDirectory(prefix="labkit-kernel-", dir=place)
        self.transport, self.ip = "ipc", f"{self._sockets.name}/ipc"

    def format_kernel_cmd(self, extra_arguments: list[str] | None = None) -> list[str]:
        """The command of a kernel; one of this Python says in a sentence that a cell was run too early."""
        command: list[str] = super().format_kernel_cmd(extra_arguments)
        if "ipykernel_launcher" not in command:
            return command
        command.append("--HistoryManager.hist_file=:memory:")  # IPython's file of all executed cells is open to others
        return [*command, "--ext", "labkit._internal.tracebacks"] if command[0] == sys.executable else command

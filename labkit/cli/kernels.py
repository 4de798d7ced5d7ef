"""Jupyter kernels on private Unix sockets. On a TCP port, a kernel sends its code and output to anyone who connects."""

import sys
from typing import Any

from jupyter_server.services.kernels.kernelmanager import ServerKernelManager

from labkit.cli.kernel_sockets import create_socket_folder


class PrivateKernel(ServerKernelManager):  # type: ignore[misc]
    """A kernel that listens on Unix sockets in a temporary folder of mode 0700.

    The folder is removed with this object, or when Jupyter ends.
    """

    def __init__(self, **traits: Any) -> None:
        super().__init__(**traits)
        self._sockets = create_socket_folder()
        self.transport, self.ip = "ipc", f"{self._sockets.name}/ipc"

    def format_kernel_cmd(self, extra_arguments: list[str] | None = None) -> list[str]:
        """Return the kernel's command line.

        If the kernel uses this Python interpreter, it also loads labkit's traceback extension. That extension prints a
        short explanation when a cell is run before the cells that it depends on.
        """
        command: list[str] = super().format_kernel_cmd(extra_arguments)
        if "ipykernel_launcher" not in command:
            return command
        command.append("--HistoryManager.hist_file=:memory:")  # other users could read a history file
        return [*command, "--ext", "labkit.kit.notebooks.tracebacks"] if command[0] == sys.executable else command

"""A papermill engine that prints a lab's headings as its progress, and reaches the kernel through Unix sockets."""

import contextlib
import os
import signal
from collections.abc import Iterator
from typing import Any

import click
import zmq
from papermill.clientwrap import PapermillNotebookClient
from papermill.engines import Engine
from traitlets.config import Config

from labkit.cli.kernel_sockets import create_socket_folder
from labkit.labs.hand_in import worksheet
from labkit.labs.hand_in.html_page import parse_markdown

_EMPTY_SECTION = "own-experiments"  # the id of the heading below which students add their cells


class LabEngine(Engine):  # type: ignore[misc]
    @classmethod
    def execute_managed_notebook(cls, nb_man: Any, kernel_name: str, **_: Any) -> Any:
        with choose_transport() as transport:
            return _LabClient(nb_man, kernel_name=kernel_name, config=Config(KernelManager=transport)).execute()


class _LabClient(PapermillNotebookClient):  # type: ignore[misc]
    def __init__(self, nb_man: Any, **options: Any) -> None:
        super().__init__(nb_man, **options)
        self._unprinted_headings: dict[str, str] = {}

    def execute_cell(self, cell: Any, cell_index: int) -> Any:
        self._print_progress(cell)
        with _forward_ctrl_c(self.km.provisioner.pid):
            return super().execute_cell(cell, cell_index)

    def _print_progress(self, cell: Any) -> None:
        """Print the lab's title or a section's heading when its first step runs. A question has no such step."""
        if cell.get("id") == _EMPTY_SECTION:
            self._unprinted_headings.clear()
        elif cell.cell_type == "markdown":
            self._unprinted_headings |= {tag.name: tag.get_text() for tag in parse_markdown(cell.source)(["h1", "h2"])}
        elif not worksheet.read_tags(cell) & {"instructions", "summary"}:
            for level, text in self._unprinted_headings.items():
                click.echo(f"\n{text}" if level == "h1" else f"- {text}", err=True)
            self._unprinted_headings.clear()


@contextlib.contextmanager
def choose_transport() -> Iterator[dict[str, str]]:
    """Yield a kernel manager's settings for Unix sockets in a private folder; none, for TCP, if they do not work."""
    with contextlib.ExitStack() as cleanup:
        try:
            folder = cleanup.enter_context(create_socket_folder())
            with zmq.Context() as context, context.socket(zmq.ROUTER) as probe:
                probe.bind(f"ipc://{folder}/probe")
            settings = {"transport": "ipc", "ip": f"{folder}/ipc"}
        except OSError, zmq.ZMQError:
            settings = {}
        yield settings


@contextlib.contextmanager
def _forward_ctrl_c(kernel_pid: int) -> Iterator[None]:
    """Interrupt the kernel on Ctrl-C, and raise KeyboardInterrupt when the block ends. A second Ctrl-C does not wait.

    papermill would shut the kernel down while its cell is still cleaning up, and the kernel would print a traceback.
    """
    previous = signal.getsignal(signal.SIGINT)

    def forward(*_: object) -> None:
        signal.signal(signal.SIGINT, previous)
        with contextlib.suppress(OSError):  # the kernel has died
            os.killpg(kernel_pid, signal.SIGINT)  # The kernel leads its own session, which Ctrl-C does not reach.

    if previous is signal.SIG_IGN:
        yield
        return
    signal.signal(signal.SIGINT, forward)
    try:
        yield
    finally:
        if signal.signal(signal.SIGINT, previous) is not forward:
            raise KeyboardInterrupt

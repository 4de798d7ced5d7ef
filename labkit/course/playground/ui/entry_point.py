"""`labkit.playground()`, which opens a widget in a notebook, a web page in a script, and nothing in a batch run."""

from collections.abc import Callable, Sequence

from labkit._internal import interrupts, missing_packages, notebook_context
from labkit.course.playground.settings import PlaygroundStartupOptions
from labkit.kit.measuring import running_demos

_BATCH_NOTE = "The playground appears here when this notebook is run by hand. `labkit playground` opens it too."


class Playground:
    """A handle to the playground, returned by `labkit.playground()`."""

    def __init__(self, end: Callable[[str], object] | None = None, note: str = "") -> None:
        self._end, self._note = end, note

    def close(self) -> None:
        """Stop the playground, if it is running, and wait until its servers are deleted. The widget stays visible."""
        if self._end is not None:
            self._end("The playground was stopped.")

    def __repr__(self) -> str:
        return self._note or "Playground()"

    def _repr_markdown_(self) -> str | None:
        return f"*{self._note}*" if self._note else None


class _DisplayedPlayground(Playground):
    def _ipython_display_(self) -> None:
        """Display nothing, because the widget is already in the cell."""


def playground(
    *,
    quests: Sequence[str] | None = None,
    manager: str | None = None,
    port: int | None = None,
    browser: bool = True,
    **switches: str,
) -> Playground:
    """Start a temporary cluster of three PostgreSQL servers to watch and break. It is deleted afterwards.

        labkit.playground()
        labkit.playground(confirm="any", distance="room", quests=["wait", "mend"])

    In a notebook, the playground appears in the cell and the call returns immediately. It stops when the kernel starts
    another playground or a measured run, or exits. In a batch run nothing starts. Elsewhere the call prints the page's
    address (on `port`), opens it unless `browser` is false, and returns a minute after the page is closed or on Ctrl-C.

    `switches` sets the initial value of each switch, and `quests` selects the quests.
    `labkit playground -h` lists both.
    With `manager="patroni"`, Patroni handles failover. Raises BadInput, and outside a notebook also ClusterError.
    """
    options = PlaygroundStartupOptions(switches, quests, manager, port)
    if notebook_context.is_interactive_notebook():
        return _open_in_cell(options)
    if notebook_context.is_unattended_notebook():
        return Playground(note=_BATCH_NOTE)
    missing_packages.refuse_import_on_windows(__name__)
    from labkit.course.playground.ui.web_server import serve_playground

    with interrupts.raise_on_sigterm():
        serve_playground(options, browser=browser, say=lambda line: print(line, flush=True))
    return Playground()


def _open_in_cell(options: PlaygroundStartupOptions) -> Playground:
    missing_packages.refuse_import_on_windows(__name__)
    from labkit.course.playground.ui.widget import NotebookPlayground

    running_demos.stop_all_tasks("Another playground has replaced this one.")
    cell = NotebookPlayground(options)
    running_demos.register_stop_callback(cell.end)
    return _DisplayedPlayground(cell.end)

"""Scrolling to the running step of a lab, because JupyterLab's Run All scrolls to the last cell and stays there.

The kernel announces each cell to lab_scrolling.js, because the page shows neither a cell's tags nor, in the windowing
mode "full", the prompts of off-screen cells. Nothing is sent while a cell runs.
"""

import datetime as dt
import sys
from pathlib import Path
from typing import Literal

from labkit._internal import notebook_context
from labkit._internal.notice_records import NOTICE_MIME

_CellEvent = Literal["start", "step", "finding", "error"]
_MAX_REQUEST_GAP = dt.timedelta(seconds=2)
"""Run All requests its cells within milliseconds of each other. A request after a longer gap is not a part of it."""
_last_requested_at: dt.datetime | None = None


def follow_running_lab() -> None:
    """Keep the running cell in view and end on the finding, if the rest of the notebook is queued behind this cell."""
    global _last_requested_at
    if not notebook_context.is_interactive_notebook():
        return
    shell = sys.modules["IPython"].get_ipython()
    _last_requested_at = shell.kernel.get_parent()["header"].get("date")
    shell.events.register("pre_run_cell", _announce_queued_cell)
    announce_cell("start")


def announce_cell(event: _CellEvent) -> None:
    """Run the script in the current cell, and replace it with an invisible output that a hand-in leaves out."""
    from IPython.display import display

    source = Path(__file__).with_suffix(".js").read_text(encoding="utf-8")
    script = f'(() => {{\n{source}\nannounceCell("{event}");\n}})()'
    output = display({"application/javascript": script, "text/plain": "", NOTICE_MIME: {}}, raw=True, display_id=True)
    # A saved script would run again when the notebook is opened. `clear_output` could also remove an input prompt,
    # which travels on another channel and may arrive first.
    output.update({"text/markdown": "", NOTICE_MIME: {}}, raw=True)


def _announce_queued_cell(_: object) -> None:
    """Announce a cell that was queued with the previous one. This is a callback for IPython's event `pre_run_cell`."""
    global _last_requested_at
    shell = sys.modules["IPython"].get_ipython()
    request = shell.kernel.get_parent()
    previous, _last_requested_at = _last_requested_at, request["header"].get("date")
    if not _are_requested_together(previous, _last_requested_at):
        shell.events.unregister("pre_run_cell", _announce_queued_cell)
    elif notebook_context.is_interactive_notebook():
        announce_cell("finding" if "summary" in request["metadata"].get("tags", ()) else "step")


def _are_requested_together(first: object, second: object) -> bool:
    return isinstance(first, dt.datetime) and isinstance(second, dt.datetime) and second - first < _MAX_REQUEST_GAP

"""Scrolling to a cell that failed, because JupyterLab's Run All scrolls to the last cell and so hides the error."""

from typing import Any

from labkit._internal import notebook_context
from labkit.kit.notebooks.lab_scrolling import announce_cell


def scroll_to_error(result: Any) -> None:
    """Bring the end of a failed cell into view. This is a callback for IPython's event `post_run_cell`."""
    if result and not result.success and notebook_context.is_interactive_notebook():
        announce_cell("error")

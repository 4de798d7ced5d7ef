"""The output of a JupyterLab cell that shows the live chart, and is updated in place."""

import importlib
import os
from collections.abc import Callable
from typing import Any

from labkit._internal.notebook_context import is_interactive_notebook
from labkit._internal.notice_records import NOTICE_MIME
from labkit.kit.measuring.live_chart import ClusterActivity, LiveChart
from labkit.loadgen.generator.live_history import WINDOW_S, LiveHistory


def is_in_jupyter() -> bool:
    """Return whether this process is a notebook kernel started by a Jupyter server, so that a user is watching.

    JPY_SESSION_NAME alone does not show this: papermill and scripts inherit it if a notebook starts them.
    """
    return "JPY_SESSION_NAME" in os.environ and is_interactive_notebook()


class LiveView:
    """Shows the live chart with `display`. `read_activity` is called with the seconds to look back."""

    def __init__(self, display: Callable[..., Any], read_activity: Callable[[float], ClusterActivity | None]) -> None:
        self._display, self._read_activity = display, read_activity
        self._chart = LiveChart()
        self._handle: Any = None
        self._is_closed = False

    def reserve_output(self) -> None:
        """Create the chart's output in the current cell. From another thread, it could appear in a later cell."""
        self._handle = self._display(_HtmlOutput(""), display_id=True)

    def redraw(self, history: LiveHistory) -> None:
        """Replace the chart in the reserved output, unless the view has been closed."""
        if self._is_closed:
            return
        markup = self._chart.render(history, self._read_activity(WINDOW_S))
        if not self._is_closed:  # another thread may have closed it meanwhile
            self._handle.update(_HtmlOutput(markup))

    def close(self) -> None:
        """Remove the live chart for good. After a second Ctrl-C, a load's thread may still call `redraw`."""
        self._is_closed = True
        if self._handle is not None:
            self._handle.update({"text/plain": ""}, raw=True)


class _HtmlOutput:
    def __init__(self, text: str) -> None:
        self._text = text

    def _repr_html_(self) -> str:
        return self._text


class _WidgetDisplayHandle:
    """A display handle that shows HTML in a widget, whose content a notebook saved during the load does not store."""

    def __init__(self, output: _HtmlOutput, *, display_id: bool) -> None:
        from IPython.display import display
        from ipywidgets import HTML

        self._widget = HTML(output._repr_html_())
        data = self._widget._repr_mimebundle_() | {"text/plain": "", NOTICE_MIME: {}}
        self._handle = display(data, raw=True, display_id=display_id)

    def update(self, output: Any, *, raw: bool = False) -> None:
        """Show an `_HtmlOutput` in the widget, or replace the widget with a `raw` MIME bundle."""
        if not raw:
            self._widget.value = output._repr_html_()
            return
        self._handle.update(output, raw=True)
        for widget in (self._widget, self._widget.layout, self._widget.style):
            widget.close()


def create_live_view(read_activity: Callable[[float], ClusterActivity | None]) -> LiveView | None:
    """Return a live view if running in Jupyter, and None otherwise."""
    if not is_in_jupyter():
        return None
    from IPython.display import display

    try:
        importlib.import_module("ipywidgets")  # now, so that the import takes no CPU from the load
    except ImportError:  # a slim installation
        return LiveView(display, read_activity)
    return LiveView(_WidgetDisplayHandle, read_activity)

"""The playground's notebook widget, which relays messages between the browser and the playground's process.

Messages travel through the kernel, so the widget works wherever the notebook does: behind JupyterHub, over SSH or
offline.
"""

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import anywidget
import traitlets
from IPython.display import display

from labkit._internal import files, paths
from labkit.analysis import animation
from labkit.course import outline
from labkit.course.playground.settings import PlaygroundStartupOptions

_RESTART_HINT = "Run this cell again to play on."
_SHUTDOWN_TIMEOUT_S = 30.0
_REPLACE_AFTER_S, _MAX_REPLACEMENTS = 3.0, 5


class PlaygroundWidget(anywidget.AnyWidget):  # type: ignore[misc]
    """The playground's Jupyter widget. Its attributes are synchronized with the browser.

    Attributes:
        lessons: the file names of the lesson notebooks in the current notebook's directory.
        still: the last animation frame as JSON, which is shown after the playground has stopped.
        ended: the reason why the playground stopped; empty while it runs.
    """

    _esm = animation.build_animation_script() + Path(__file__).with_name("cell.js").read_text(encoding="utf-8")
    lessons = traitlets.List(traitlets.Unicode()).tag(sync=True)
    still = traitlets.Unicode("[]").tag(sync=True)
    ended = traitlets.Unicode().tag(sync=True)

    def __repr__(self) -> str:
        """Return the text that a notebook shows when no kernel is running."""
        return "The playground. Run this cell to play."


class NotebookPlayground:
    """Starts the playground's process, and displays its widget in the current cell."""

    def __init__(self, options: PlaygroundStartupOptions) -> None:
        self._lessons = [lesson for lesson in outline.LESSONS if Path(lesson).is_file()]
        self._first_pong_at: dict[str, float] = {}
        self._replacements = 0
        self._widget = self._create_widget()
        self._stop_reason, self._write_lock, self._input_cleanup = "", threading.Lock(), contextlib.ExitStack()
        self._log = tempfile.TemporaryFile()  # noqa: SIM115
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", "labkit.course.playground.ui.widget_backend"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._log,
            env=os.environ | {"LABKIT_DATA": str(paths.data_folder())},
            start_new_session=True,  # Jupyter sends its signals to the kernel's whole process group
        )
        assert self._process.stdin is not None
        self._input = self._process.stdin
        self._input_cleanup.callback(self._input.close)
        self._input_cleanup.enter_context(files.drop_descriptor_on_fork(self._input.fileno()))
        settings = options.to_settings()
        self._send_to_backend(
            {"switches": dict(settings.switches), "quests": settings.quests, "manager": options.manager}
        )
        self._forwarder = threading.Thread(target=self._forward_output, name="labkit-playground", daemon=True)
        self._forwarder.start()
        self._displayed = display(self._widget, display_id=True)
        if self._lessons:
            # Output a hidden link to each lesson's notebook, for JupyterLab to handle. When the user clicks a lesson in
            # the widget, cell.js clicks the matching hidden link, and JupyterLab opens the notebook.
            links = "".join(f'<a class="labkit-lesson" href="{name}" title="{name}"></a>' for name in self._lessons)
            display({"text/html": f"<span hidden>{links}</span>"}, raw=True)

    def _create_widget(self) -> PlaygroundWidget:
        widget = PlaygroundWidget(lessons=self._lessons)
        widget.on_msg(lambda _widget, content, _buffers: self._handle_view_message(content))
        return widget

    def _handle_view_message(self, message: object) -> None:
        """Handle a message from the widget's browser side: answer a ping, and forward anything else to the backend.

        If a busy browser takes over 2 s to load a widget, anywidget drops all later messages to that widget. The
        browser then keeps pinging, because it never receives a pong. When that happens, replace the widget with a new
        one.
        """
        if not isinstance(message, dict) or message.get("kind") != "ping":
            self._send_to_backend(message)
            return
        first = self._first_pong_at.setdefault(str(message.get("view")), time.monotonic())
        if time.monotonic() - first < _REPLACE_AFTER_S or self._replacements >= _MAX_REPLACEMENTS:
            self._widget.send({"kind": "pong"})
            return
        self._replacements += 1
        old, self._widget = self._widget, self._create_widget()
        self._widget.still, self._widget.ended = old.still, old.ended
        # Clear the output first, or JupyterLab would keep the old view.
        self._displayed.update({"text/plain": ""}, raw=True)
        self._displayed.update(self._widget)

    def end(self, reason: str) -> None:
        """Stop the playground and wait until its servers are deleted. The last frame stays visible."""
        self._stop_reason = self._stop_reason or reason
        self._close_input()
        self._forwarder.join(_SHUTDOWN_TIMEOUT_S)

    def _send_to_backend(self, message: object) -> None:
        with self._write_lock, contextlib.suppress(BrokenPipeError):
            if isinstance(message, dict) and not self._input.closed:
                self._input.write(f"{json.dumps(message)}\n".encode())
                self._input.flush()

    def _close_input(self) -> None:
        with self._write_lock, contextlib.suppress(BrokenPipeError):
            self._input_cleanup.close()

    def _forward_output(self) -> None:
        """Forward the process's messages to the widget until the process exits, and report a crash."""
        assert self._process.stdout is not None
        with self._log, self._process.stdout as lines:
            for line in lines:
                if not line.endswith(b"\n"):  # the process was killed in the middle of a line
                    break
                message = json.loads(line)
                if message["kind"] == "ended":
                    self._show_stop_reason(message["words"], message["still"])
                else:
                    self._widget.send(message)
            self._process.wait()
            self._close_input()
            if not self._widget.ended:
                self._log.seek(0)
                last_line = self._log.read().decode(errors="replace").strip().rpartition("\n")[2]
                reason = f"The playground has failed: {last_line or 'its process was killed'}."
                self._show_stop_reason(reason, self._widget.still)

    def _show_stop_reason(self, reason: str, still: str) -> None:
        self._widget.still = still
        self._widget.ended = f"{self._stop_reason or reason.rstrip('.') + '.'} {_RESTART_HINT}"

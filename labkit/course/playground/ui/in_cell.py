"""A playground in a notebook's cell: a widget that passes messages between its views and the playground's process.

They travel through the kernel, so it works wherever the notebook does: behind a hub, over SSH, without a network.
"""

from __future__ import annotations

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

from labkit._internal import forks, paths
from labkit.analysis import animation
from labkit.course import outline
from labkit.course.playground.ui.plan import PlaygroundPlan

_AGAIN = "Run this cell again to play on."
_ENDS_S = 30.0
_UNHEARD_S, _MOST_REPLACEMENTS = 3.0, 5


class PlaygroundWidget(anywidget.AnyWidget):  # type: ignore[misc]
    """`ended` says why it is over, and `still` is its last frame. `lessons` are those beside the notebook."""

    _esm = animation.script() + Path(__file__).with_name("cell.js").read_text(encoding="utf-8")
    lessons = traitlets.List(traitlets.Unicode()).tag(sync=True)
    still = traitlets.Unicode("[]").tag(sync=True)
    ended = traitlets.Unicode().tag(sync=True)

    def __repr__(self) -> str:
        """What a notebook without a kernel shows."""
        return "The playground. Run this cell to play."


class CellPlayground:
    """Starts the playground's process, and displays its widget in the current cell."""

    def __init__(self, plan: PlaygroundPlan) -> None:
        self._lessons = [lesson for lesson in outline.LESSONS if Path(lesson).is_file()]
        self._answered_at: dict[str, float] = {}
        self._replacements = 0
        self._widget = self._new_widget()
        self._why, self._writing, self._held = "", threading.Lock(), contextlib.ExitStack()
        self._log = tempfile.TemporaryFile()  # noqa: SIM115
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", "labkit.course.playground.ui.for_cell"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._log,
            env=os.environ | {"LABKIT_DATA": str(paths.data())},
            start_new_session=True,  # Jupyter interrupts and kills a kernel with its whole group
        )
        assert self._process.stdin is not None
        self._input = self._process.stdin
        self._held.callback(self._input.close)
        self._held.enter_context(forks.not_inherited(self._input.fileno()))
        settings = plan.settings()
        self._write({"switches": dict(settings.switches), "quests": settings.quests, "manager": plan.manager})
        self._passing = threading.Thread(target=self._pass_on, name="labkit-playground", daemon=True)
        self._passing.start()
        self._displayed = display(self._widget, display_id=True)
        if self._lessons:
            # These links show nothing: cell.js has JupyterLab follow one of them for a quest's link.
            twins = "".join(f'<a class="labkit-lesson" href="{each}" title="{each}"></a>' for each in self._lessons)
            display({"text/html": f"<span hidden>{twins}</span>"}, raw=True)

    def _new_widget(self) -> PlaygroundWidget:
        widget = PlaygroundWidget(lessons=self._lessons)
        widget.on_msg(lambda _widget, content, _buffers: self._receive(content))
        return widget

    def _receive(self, message: object) -> None:
        """Pass a view's message on to the process, or answer its ping.

        If a busy browser takes over 2 s to load a widget, anywidget drops all messages to that widget for good. Its
        view then keeps pinging although it was answered, and a new widget takes its place.
        """
        if not isinstance(message, dict) or message.get("kind") != "ping":
            self._write(message)
            return
        first = self._answered_at.setdefault(str(message.get("view")), time.monotonic())
        if time.monotonic() - first < _UNHEARD_S or self._replacements >= _MOST_REPLACEMENTS:
            self._widget.send({"kind": "pong"})
            return
        self._replacements += 1
        old, self._widget = self._widget, self._new_widget()
        self._widget.still, self._widget.ended = old.still, old.ended
        self._displayed.update({"text/plain": ""}, raw=True)  # or JupyterLab would keep the old view
        self._displayed.update(self._widget)

    def end(self, why: str) -> None:
        """Returns when the servers are gone. The last picture stays."""
        self._why = self._why or why
        self._hang_up()
        self._passing.join(_ENDS_S)

    def _write(self, message: object) -> None:
        with self._writing, contextlib.suppress(BrokenPipeError):
            if isinstance(message, dict) and not self._input.closed:
                self._input.write(f"{json.dumps(message)}\n".encode())
                self._input.flush()

    def _hang_up(self) -> None:
        with self._writing, contextlib.suppress(BrokenPipeError):
            self._held.close()

    def _pass_on(self) -> None:
        assert self._process.stdout is not None
        with self._log, self._process.stdout as lines:
            for line in lines:
                if not line.endswith(b"\n"):  # it was killed in the middle of one
                    break
                message = json.loads(line)
                if message["kind"] == "ended":
                    self._show_end(message["words"], message["still"])
                else:
                    self._widget.send(message)
            self._process.wait()
            self._hang_up()
            if not self._widget.ended:
                self._log.seek(0)
                last = self._log.read().decode(errors="replace").strip().rpartition("\n")[2]
                self._show_end(f"The playground has failed: {last or 'its process was killed'}.", self._widget.still)

    def _show_end(self, words: str, still: str) -> None:
        self._widget.still = still
        self._widget.ended = f"{self._why or words.rstrip('.') + '.'} {_AGAIN}"

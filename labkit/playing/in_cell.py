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
from pathlib import Path

import anywidget
import traitlets

from labkit import forks, paths, picture
from labkit.experiments import course
from labkit.playing.plan import PlaygroundPlan

_AGAIN = "Run this cell again to play on."
_ENDS_S = 30.0


class PlaygroundWidget(anywidget.AnyWidget):  # type: ignore[misc]
    """`ended` says why it is over, and `still` is its last frame. `lessons` are those beside the notebook."""

    _esm = picture.script() + Path(__file__).with_name("cell.js").read_text(encoding="utf-8")
    lessons = traitlets.List(traitlets.Unicode()).tag(sync=True)
    still = traitlets.Unicode("[]").tag(sync=True)
    ended = traitlets.Unicode().tag(sync=True)

    def __init__(self, plan: PlaygroundPlan) -> None:
        super().__init__(lessons=[lesson for lesson in course.LESSONS if Path(lesson).is_file()])
        self._why, self._writing, self._held = "", threading.Lock(), contextlib.ExitStack()
        self._log = tempfile.TemporaryFile()  # noqa: SIM115
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", "labkit.playing.for_cell"],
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
        self.on_msg(lambda _widget, content, _buffers: self._write(content))
        self._passing = threading.Thread(target=self._pass_on, name="labkit-playground", daemon=True)
        self._passing.start()

    def __repr__(self) -> str:
        """What a notebook without a kernel shows."""
        return "The playground. Run this cell to play."

    def links(self) -> str:
        """HTML that shows nothing: cell.js has JupyterLab follow one of these for a quest's link."""
        twins = "".join(f'<a class="labkit-lesson" href="{each}" title="{each}"></a>' for each in self.lessons)
        return f"<span hidden>{twins}</span>"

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
                    self.send(message)
            self._process.wait()
            self._hang_up()
            if not self.ended:
                self._log.seek(0)
                last = self._log.read().decode(errors="replace").strip().rpartition("\n")[2]
                self._show_end(f"The playground has failed: {last or 'its process was killed'}.", self.still)

    def _show_end(self, words: str, still: str) -> None:
        self.still = still
        self.ended = f"{self._why or words.rstrip('.') + '.'} {_AGAIN}"

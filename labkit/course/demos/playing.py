"""A scene in a thread of its own, so that a notebook stays usable. One plays at a time, and none for long."""

from __future__ import annotations

import atexit
import functools
import importlib
import queue
import threading
import time
from typing import Protocol

from labkit._internal import interrupts, quiet
from labkit.course.demos.scene import Button, Scene, Sight
from labkit.errors import LabkitError

IDLE_S = 120.0
"""A scene ends when no button was pressed for so long."""
LONGEST_S = 900.0
_EVERY_S = 0.5
_ENDING_S = 30.0


class Audience(Protocol):
    """Who is shown a scene. All of these are called from the scene's thread."""

    def waits(self, doing: str) -> None: ...

    def sees(self, sight: Sight, refusal: str) -> None: ...

    def ended(self, why: str) -> None: ...


class Playing:
    """Plays from now on. Whatever else this process plays is ended first, and a run that begins ends this."""

    def __init__(self, scene: Scene, audience: Audience, idle_s: float = IDLE_S) -> None:
        self._scene, self._audience, self._idle_s = scene, audience, idle_s
        self._pressed: queue.Queue[str | None] = queue.Queue()
        self._why = ""
        _see_to_the_end()
        quiet.make("Stopped, because something else was started.")
        quiet.ends(self._end)
        self._thread = threading.Thread(target=self._play, name="labkit-scene")
        self._thread.start()

    def press(self, words: str) -> None:
        """Have this button's work done, if it is still on offer by then."""
        self._pressed.put(words)

    def stop(self, why: str = "Stopped.") -> None:
        """Have it end; returns at once."""
        self._why = self._why or why
        self._pressed.put(None)

    def wait(self) -> None:
        """Until it has ended and its servers are gone."""
        self._thread.join(_ENDING_S)

    def _end(self, why: str) -> None:
        self.stop(why)
        self.wait()

    def _play(self) -> None:
        said = "It ended with an error."
        try:
            self._audience.waits(self._scene.starting)
            with self._scene.running():
                self._follow()
                self._audience.waits("deleting the servers")
            said = f"{self._why} The servers are deleted."
        except (LabkitError, OSError) as error:
            said = f"It ended: {error}"
        finally:
            self._audience.ended(said)

    def _follow(self) -> None:
        began = pressed = time.monotonic()
        refusal = ""
        while not self._why:
            sight = self._scene.look()
            self._audience.sees(sight, refusal)
            try:
                words = self._pressed.get(timeout=_EVERY_S)
            except queue.Empty:
                words = None
            if button := next((button for button in sight.verbs if button.words == words), None):
                refusal, pressed = self._do(button), time.monotonic()
            if time.monotonic() - pressed > self._idle_s:
                self.stop(f"Stopped, because no button was pressed for {self._idle_s:g} s.")
            if time.monotonic() - began > LONGEST_S:
                self.stop(f"Stopped after {LONGEST_S / 60:g} minutes.")

    def _do(self, button: Button) -> str:
        """Why it was refused; empty if it was done."""
        self._audience.waits(button.doing)
        try:
            button.does()
        except LabkitError as error:
            return str(error)
        return ""


@functools.cache
def _see_to_the_end() -> None:
    # When Python exits it waits for load generators and threads, before it calls the functions of atexit. Those that
    # are registered here are called in reverse order, so this one must come after the generators' own.
    importlib.import_module("concurrent.futures.process")
    getattr(threading, "_register_atexit", atexit.register)(quiet.make, "Stopped, because Python ends.")
    interrupts.before_the_end(quiet.make)

"""The base class of all demos, and the thread that runs one. Neither needs a widget, so tests can use them."""

import queue
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import ClassVar, Protocol

from labkit._internal import exit_hooks, interrupts
from labkit._internal.notebook_context import is_interactive_notebook
from labkit.analysis.html_charts import Chart
from labkit.errors import LabkitError
from labkit.kit.measuring import running_demos

IDLE_TIMEOUT_S = 120.0
"""A demo stops when no button has been pressed for this long."""
MAX_DURATION_S = 900.0
_REFRESH_INTERVAL_S = 0.5
_SHUTDOWN_TIMEOUT_S = 30.0


@dataclass(frozen=True)
class DemoButton:
    """A demo button. The demo shows `busy_text` as its status while `action` runs."""

    label: str
    action: Callable[[], object]
    busy_text: str = ""


@dataclass(frozen=True)
class DemoView:
    """The content of a demo's widget at one moment. `buttons` lists only the buttons that can be pressed now."""

    status: str
    hint: str = ""
    chart: Chart | None = None
    buttons: Sequence[DemoButton] = ()


class Demo(ABC):
    """A demo on temporary servers. In a notebook it is displayed as a widget, whose Start button runs it."""

    title: ClassVar[str]
    introduction: ClassVar[str]
    startup_status: ClassVar[str] = "creating three servers (5 s)"
    editable_text: str | None = None
    """Text that the student can edit, such as a query. None if the demo has no text box."""

    @abstractmethod
    def run_servers_and_load(self) -> AbstractContextManager[None]:
        """Return a context manager that starts fresh servers and their load, and removes both on exit."""

    @abstractmethod
    def current_view(self) -> DemoView:
        """Return the demo's status, chart and buttons.

        Called twice a second while the demo runs, but never during a button's action.
        """

    def __repr__(self) -> str:
        return f"{self.title}: open this lesson in JupyterLab (`labkit lab`) to try it on live servers."

    def _ipython_display_(self) -> None:
        from IPython.display import display

        if is_interactive_notebook():
            from labkit.course.demos.widget import DemoWidget

            display(DemoWidget(self).widget)
        else:
            display({"text/plain": repr(self)}, raw=True)


class DemoListener(Protocol):
    """The receiver of a running demo's updates. All methods are called from the demo's thread."""

    def on_busy(self, busy_text: str) -> None: ...

    def on_view(self, view: DemoView, error_message: str) -> None: ...

    def on_stopped(self, reason: str) -> None: ...


class DemoRunner:
    """Runs a demo in a background thread, so that the notebook stays usable, until it is stopped or times out.

    Creating a runner stops any other demo or playground in this process. Starting an experiment stops this demo, so
    that the demo's load does not affect the measurement.
    """

    def __init__(self, demo: Demo, listener: DemoListener, idle_s: float = IDLE_TIMEOUT_S) -> None:
        self._demo, self._listener, self._idle_s = demo, listener, idle_s
        self._pressed: queue.Queue[str | None] = queue.Queue()
        self._stop_reason = ""
        running_demos.stop_all_tasks("Stopped, because another demo was started.")
        running_demos.register_stop_callback(self._stop_and_wait)
        self._thread = threading.Thread(target=self._run_demo, name="labkit-scene")
        exit_hooks.register(self._stop_at_exit)
        interrupts.register_cleanup(self._stop_and_wait)
        self._thread.start()

    def queue_button_press(self, label: str) -> None:
        """Queue a button press. The press is ignored if the button has disappeared by the time it is handled."""
        self._pressed.put(label)

    def stop(self, reason: str = "Stopped.") -> None:
        """Request the demo to stop, without waiting."""
        self._stop_reason = self._stop_reason or reason
        self._pressed.put(None)

    def wait(self) -> None:
        """Wait until the demo has stopped and its servers are deleted."""
        self._thread.join(_SHUTDOWN_TIMEOUT_S)
        if not self._thread.is_alive():
            self._unregister_hooks()  # again, because the demo's thread cannot remove the SIGTERM handler

    def _stop_and_wait(self, reason: str) -> None:
        self.stop(reason)
        self.wait()

    def _stop_at_exit(self) -> None:
        self._stop_and_wait("Stopped, because Python is exiting.")

    def _unregister_hooks(self) -> None:
        exit_hooks.unregister(self._stop_at_exit)
        interrupts.unregister_cleanup(self._stop_and_wait)

    def _run_demo(self) -> None:
        message = "The demo ended with an error."
        try:
            self._listener.on_busy(self._demo.startup_status)
            with self._demo.run_servers_and_load():
                self._refresh_until_stopped()
                self._listener.on_busy("deleting the servers")
            message = f"{self._stop_reason} The servers are deleted."
        except (LabkitError, OSError) as error:
            message = f"The demo failed: {error}"
        finally:
            self._unregister_hooks()
            self._listener.on_stopped(message)

    def _refresh_until_stopped(self) -> None:
        started_at = last_press_at = time.monotonic()
        error_message = ""
        while not self._stop_reason:
            view = self._demo.current_view()
            self._listener.on_view(view, error_message)
            try:
                label = self._pressed.get(timeout=_REFRESH_INTERVAL_S)
            except queue.Empty:
                label = None
            if button := next((button for button in view.buttons if button.label == label), None):
                error_message, last_press_at = self._run_action(button), time.monotonic()
            if time.monotonic() - last_press_at > self._idle_s:
                self.stop(f"Stopped, because no button was pressed for {self._idle_s:g} s.")
            if time.monotonic() - started_at > MAX_DURATION_S:
                self.stop(f"Stopped after {MAX_DURATION_S / 60:g} minutes.")

    def _run_action(self, button: DemoButton) -> str:
        """Run a button's action. Return the error message, or an empty string on success."""
        self._listener.on_busy(button.busy_text)
        try:
            button.action()
        except LabkitError as error:
            return str(error)
        return ""

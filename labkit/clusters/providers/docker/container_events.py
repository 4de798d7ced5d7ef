"""A watcher of Docker's events for some containers.

Inspecting a container afterwards is not enough, because a restart resets its exit code and `OOMKilled`. Nor is the
engine's history: it has only 256 events, and each health check adds three.
"""

import contextlib
import threading
import time
from collections.abc import Mapping
from typing import Any, NamedTuple

from labkit._internal.optional_readings import OptionalReading
from labkit.clusters.providers.docker.container import ContainerControl
from labkit.clusters.providers.docker.engine import translate_errors
from labkit.errors import LabkitError

_ACTIONS = ["die", "oom", "kill", "start"]


class ContainerEvent(NamedTuple):
    """One event. `at_ns` is the monotonic time of its arrival, so the engine's clock does not matter."""

    name: str
    action: str
    at_ns: int
    exit_code: int | None


class ContainerEventWatcher:
    """A thread that collects events until `stop`. `failure` says why it could not collect all of them."""

    def __init__(self, controls: Mapping[str, ContainerControl]) -> None:
        self._controls, self._events = controls, list[ContainerEvent]()
        self._stream: Any = None
        self._is_stopped = False
        self.failure = ""
        threading.Thread(target=self._collect_events, name="labkit-container-events", daemon=True).start()

    def stop(self) -> list[ContainerEvent]:
        """Close the stream, and return the events in order."""
        self._is_stopped = True
        if self._stream is not None:
            # The SDK raises AttributeError if the engine has already ended the stream.
            with OptionalReading(), contextlib.suppress(AttributeError), translate_errors():
                self._stream.close()
        return list(self._events)

    def _collect_events(self) -> None:
        with OptionalReading() as reading:
            try:
                self._read_stream()
            except Exception:
                if not self._is_stopped:  # Closing the stream interrupts its reader with various errors.
                    raise
        self.failure = reading.failure

    def _read_stream(self) -> None:
        names, client = dict[str, str](), None
        for name, control in self._controls.items():
            with contextlib.suppress(LabkitError):  # the container has been removed
                container = control.container()
                names[str(container.name)], client = name, container.client  # A recreated container keeps its name.
        if client is None:
            return
        with translate_errors():
            filters: dict[str, Any] = {"type": "container", "event": _ACTIONS, "container": list(names)}
            self._stream = client.api.events(filters=filters, decode=True)
            if self._is_stopped:
                self.stop()
            for event in self._stream:
                attributes = event.get("Actor", {}).get("Attributes") or {}
                if known := names.get(attributes.get("name", "")):  # Docker's filter also matches prefixes.
                    code = int(attributes["exitCode"]) if "exitCode" in attributes else None
                    self._events.append(ContainerEvent(known, event.get("Action", ""), time.monotonic_ns(), code))

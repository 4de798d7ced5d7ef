"""Callbacks that stop a running load, or end a with-block that was left open, when Python exits.

`atexit` is too late for this: Python first waits for its threads and process pools, and a load never ends on its own.
Only the private `threading._register_atexit` runs earlier. That function cannot unregister a callback, and would keep a
stopped load in memory, so the callbacks are stored here.
"""

import atexit
import contextlib
import importlib
import os
import threading
from collections.abc import Callable

_callbacks: list[Callable[[], object]] = []
if hasattr(os, "register_at_fork"):  # Windows does not fork
    os.register_at_fork(after_in_child=_callbacks.clear)  # A child does not own its parent's loads.


def register(callback: Callable[[], object]) -> None:
    """Call `callback` at exit, before Python waits for threads and pools. The newest callback runs first."""
    # threading's hooks run last in, first out, and a pool's module adds its hook on import. So import the standard
    # pools first, and add our hook on every call, in case the program has since imported another kind of executor.
    importlib.import_module("concurrent.futures.process")
    importlib.import_module("concurrent.futures.thread")
    getattr(threading, "_register_atexit", atexit.register)(run_callbacks)
    _callbacks.append(callback)


def unregister(callback: Callable[[], object]) -> None:
    """Remove a callback, if it is registered."""
    with contextlib.suppress(ValueError):
        _callbacks.remove(callback)


def run_callbacks() -> None:
    """Call and remove every callback, the newest first."""
    with contextlib.ExitStack() as stack:  # runs every callback, even if one raises
        while _callbacks:
            stack.callback(_callbacks.pop(0))

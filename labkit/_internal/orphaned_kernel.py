"""Sends SIGTERM to a Jupyter kernel whose parent has ended, so that the kernel cleans up before it exits.

`timeout papermill …` signals only papermill, because a kernel runs in a session of its own. ipykernel's parent poller
then calls `os._exit`, which skips every cleanup. It offers no hook, so this replaces that module's reference to `os`.
"""

import os
import signal
import sys
import threading
import time
from typing import Any, NoReturn

_CLEANUP_DEADLINE_S = 60.0


class _OsWithCleanExit:
    """The module `os`, except that `_exit` first lets the main thread handle SIGTERM."""

    def __getattr__(self, name: str) -> Any:
        return getattr(os, name)

    def _exit(self, status: int) -> NoReturn:
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)
        time.sleep(_CLEANUP_DEADLINE_S)  # The signal ends the process as soon as the cleanup has finished.
        os._exit(status)


def signal_if_orphaned(*, is_enabled: bool) -> None:
    """Turn the signal on or off. This does nothing outside a kernel, and on Windows, which has no such signal."""
    if (poller := sys.modules.get("ipykernel.parentpoller")) and hasattr(signal, "pthread_kill"):
        vars(poller)["os"] = _OsWithCleanExit() if is_enabled else os

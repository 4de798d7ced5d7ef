"""Execution of other programs: with a fixed locale and time zone, or without the user's terminal."""

import contextlib
import os
import signal
import subprocess
import threading
from pathlib import Path
from typing import Any

from labkit._internal import interrupts

FIXED_LOCALE = {"LC_ALL": "C", "TZ": "UTC"}


def build_english_locale_env() -> dict[str, str]:
    """Return this process's environment, changed so that programs print English and use UTC."""
    return {**os.environ, **FIXED_LOCALE}


def run_and_capture(*command: str | Path, deadline_s: float = 30.0) -> subprocess.CompletedProcess[str]:
    """Run a program as the current user and capture its output. Raises OSError, or SubprocessError if it fails."""
    return subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        env=build_english_locale_env(),
        capture_output=True,
        text=True,
        timeout=deadline_s,
        check=True,
    )


def run_without_terminal(
    args: Any, deadline_s: float | None = None, **options: Any
) -> subprocess.CompletedProcess[str]:
    """Run a program in a new session, where libpq, ssh and sudo cannot open /dev/tty to ask for a password.

    `options` go to Popen. An interrupt or a timeout also ends the program's children. Raises OSError, TimeoutExpired.
    """
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "errors": "replace", **options}
    with contextlib.ExitStack() as cleanup, contextlib.ExitStack() as on_failure:
        if threading.current_thread() is threading.main_thread():  # SIGTERM cannot interrupt any other thread
            cleanup.enter_context(interrupts.raise_on_sigterm())
        with interrupts.defer_interrupts():
            process = subprocess.Popen(
                args, stdin=subprocess.DEVNULL, start_new_session=True, encoding="utf-8", **options
            )
            cleanup.enter_context(process)
            on_failure.callback(_end_process_group, process)
        output, messages = process.communicate(timeout=deadline_s)
        on_failure.pop_all()
    return subprocess.CompletedProcess(args, process.returncode, output, messages)


def _end_process_group(process: subprocess.Popen[str]) -> None:
    """End a program and its children. Send SIGINT first, so that psql and pg_dump cancel their query on the server."""
    try:
        with contextlib.suppress(ProcessLookupError, PermissionError, subprocess.TimeoutExpired):
            os.killpg(process.pid, signal.SIGINT)
            process.wait(2.0)
    finally:
        with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS refuses a group of zombies
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

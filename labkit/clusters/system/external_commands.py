"""Execution of programs whose output labkit parses, with a fixed locale and time zone."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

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

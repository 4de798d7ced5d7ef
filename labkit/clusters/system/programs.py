"""Programs whose output labkit reads say the same everywhere, whatever language and time zone their user has."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

FIXED = {"LC_ALL": "C", "TZ": "UTC"}


def environment() -> dict[str, str]:
    """This process's environment, set so that a program writes English and gives times in UTC."""
    return {**os.environ, **FIXED}


def ask(*command: str | Path, deadline_s: float = 30.0) -> subprocess.CompletedProcess[str]:
    """Run a program as the lab's own user, for what it says. Raises OSError, SubprocessError; also if it fails."""
    return subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=deadline_s, check=True)

"""Helpers that run the CLI, either in this process (which saves the startup time) or as a subprocess."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from click.testing import CliRunner, Result

from labkit.cli import main

LABKIT = str(Path(sys.executable).parent / "labkit")
CHECKS = int(os.environ.get("LABKIT_CHECKS", "1"))
"""How often each exercise solution is checked: with `LABKIT_CHECKS=35 pytest -k exercises` no verdict may change."""


def invoke(*words: str) -> Result:
    return CliRunner().invoke(main, words, catch_exceptions=False)


def on_own(*words: str) -> Result:
    """Run a command on the cluster named `own`."""
    return invoke(*words, "--name", "own")


def judged(exercise: str, *words: str) -> list[bool]:
    """Return whether each criterion of `labkit check` passes, and assert that repeated checks agree."""
    every = [_judged(exercise, *words) for _ in range(CHECKS)]
    assert all(found == every[0] for found in every), every
    return every[0]


def _judged(exercise: str, *words: str) -> list[bool]:
    done = invoke("check", exercise, *words, "--json")
    found: dict[str, Any] = json.loads(done.output)
    right = [point["right"] for point in found["points"]]
    assert (done.exit_code, found["solved"]) == ((0, True) if all(right) else (1, False))
    assert all((point["hint"] is None) == point["right"] for point in found["points"])
    return right


def shell(*words: str, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run the installed command in a subprocess."""
    return subprocess.run(
        [LABKIT, *words], capture_output=True, text=True, timeout=120, check=False, env=os.environ | environment
    )

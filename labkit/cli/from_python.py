"""Commands for a program or a notebook, where labkit has no function that does the same."""

from __future__ import annotations

import shlex
import subprocess
import sys

from labkit.errors import LabkitError


def command(line: str) -> None:
    """Run one of labkit's commands, with all its checks and its output: `labkit.command("rejoin pg1 --name lab")`.

    Raises LabkitError, with the command's exit code, unless that is 0.
    """
    # A process of its own, as commands handle signals and load notebooks. Not `subprocess.run`, which after Ctrl-C
    # would kill it while it clears up.
    program = [sys.executable, "-P", "-c", "from labkit.cli import main; main(prog_name='labkit')"]
    with subprocess.Popen([*program, *shlex.split(line)]) as process:
        code = process.wait()
    if code:
        error = LabkitError(f"`labkit {line}` ended with exit code {code}")
        error.exit_code = code
        raise error

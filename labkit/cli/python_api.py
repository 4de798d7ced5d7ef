"""`labkit.command()`: run a CLI command from a program or notebook, for tasks that have no Python function."""

import shlex
import subprocess
import sys

from labkit.errors import LabkitError


def command(line: str) -> None:
    """Run one of labkit's commands, with all its checks and its output: `labkit.command("rejoin pg1 --name lab")`.

    Raises LabkitError with the command's exit code if that is not 0.
    """
    # Use a subprocess, because commands install signal handlers and load notebooks. Avoid `subprocess.run`: after
    # Ctrl-C it would kill the command during its cleanup.
    program = [sys.executable, "-P", "-c", "from labkit.cli import main; main(prog_name='labkit')"]
    with subprocess.Popen([*program, *shlex.split(line)]) as process:
        code = process.wait()
    if code:
        error = LabkitError(f"`labkit {line}` ended with exit code {code}")
        error.exit_code = code
        raise error

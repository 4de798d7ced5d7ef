"""A user's shell commands that break and mend servers of their own.

Their text and their output may hold secrets. Both go to standard error, masked; no run, page or error has either.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import IO

from labkit._internal.masking import masked
from labkit._internal.progress import aside, notice
from labkit._internal.remedies import advice
from labkit.clusters.node import Node
from labkit.errors import ClusterError

_SHELL = "/bin/sh"
_ENDING_S = 2.0
_TAIL_BYTES, _TAIL_LINES = 65_536, 10


def about(prefix: str, node: Node | None) -> dict[str, str]:
    """A node as variables of a command's environment; empty ones for none."""
    values = (node.name, node.host, str(node.port)) if node else ("", "", "")
    return dict(zip((prefix, f"{prefix}_HOST", f"{prefix}_PORT"), values, strict=True))


@dataclass(frozen=True)
class OwnCommand:
    """`name` is the parameter that gave it."""

    name: str
    text: str = field(repr=False)
    deadline_s: float

    def problems(self) -> list[str]:
        """Why the shell could not run it. Nothing is run for that."""
        if "\0" in self.text:
            return [f"{self.name}: it has a NUL character"]
        read = subprocess.run(
            [_SHELL, "-n", "-c", self.text], stdin=subprocess.DEVNULL, capture_output=True, check=False
        )
        return [f"{self.name}: {_SHELL} finds a syntax error in it; check its quotes"] * bool(read.returncode)

    def show(self) -> None:
        aside(f"{self.name}: {masked(self.text)}")

    def run(self, variables: Mapping[str, str], *, finish: bool = False) -> None:
        """Raises ClusterError if it fails or takes too long. With `finish` it takes Ctrl-C twice to end it.

        What it leaves running in the background stays, as a server that it has started must.
        """
        # No pipe: such a server would keep it open. A session of its own: the terminal's Ctrl-C is for labkit.
        with tempfile.TemporaryFile() as output:
            process = subprocess.Popen(
                [_SHELL, "-c", self.text],
                env={**os.environ, **variables},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
            try:
                self._wait(process, output)
            except KeyboardInterrupt:
                if finish:
                    notice(f"waiting for {self.name} to end; another Ctrl-C ends it")
                    self._wait(process, output)
                raise
            finally:
                if finish and process.poll() is None:
                    notice(f"{self.name} is cut short: check your servers")
                _end(process)

    def _wait(self, process: subprocess.Popen[bytes], output: IO[bytes]) -> None:
        try:
            if not (status := process.wait(self.deadline_s)):
                return
            what = f"ended with exit status {status}" if status > 0 else f"was ended by signal {-status}"
            helps = "correct it, or append `|| true` if it is meant to fail, as ssh is when its host dies"
        except subprocess.TimeoutExpired:
            what = f"did not end within {self.deadline_s:g} s, and was killed"
            helps = "raise command_s, or have the command end by itself"
        size = os.fstat(output.fileno()).st_size
        tail = os.pread(output.fileno(), _TAIL_BYTES, max(0, size - _TAIL_BYTES)).decode(errors="replace")
        # A line whose beginning is cut off may have lost the word by which a secret is recognized.
        for line in tail.splitlines()[size > _TAIL_BYTES :][-_TAIL_LINES:]:
            aside(f"{self.name} said: {masked(line)[:500]}")
        raise ClusterError(f"{self.name} {what}", remedy=advice(helps))


def _end(process: subprocess.Popen[bytes]) -> None:
    """End a command that is still under way, with all that it has started."""
    if process.poll() is not None:
        return
    for number in (signal.SIGTERM, signal.SIGKILL):
        with contextlib.suppress(ProcessLookupError, PermissionError):  # the latter: only what sudo runs is left
            os.killpg(process.pid, number)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(_ENDING_S)

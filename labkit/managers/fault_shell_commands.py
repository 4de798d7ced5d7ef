"""User-supplied shell commands that inject and repair faults on attached servers.

The commands and their output may contain secrets. Both are printed to standard error with secrets masked, and neither
appears in a stored run, a report or an error.
"""

import contextlib
import os
import signal
import subprocess
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import IO

from labkit._internal import interrupts
from labkit._internal.notices import print_notice, print_to_stderr
from labkit._internal.remedies import make_text_remedy
from labkit._internal.secret_masking import mask_secrets
from labkit.clusters.node import Node
from labkit.errors import ClusterError

_SHELL = "/bin/sh"
_TERMINATE_TIMEOUT_S = 2.0
_TAIL_BYTES, _TAIL_LINES = 65_536, 10


def build_node_environment(prefix: str, node: Node | None) -> dict[str, str]:
    """Return environment variables with a node's name, host and port. Their values are empty if `node` is None."""
    values = (node.name, node.host, str(node.port)) if node else ("", "", "")
    return dict(zip((prefix, f"{prefix}_HOST", f"{prefix}_PORT"), values, strict=True))


@dataclass(frozen=True)
class UserShellCommand:
    """A user's shell command. `name` is the parameter that supplied it."""

    name: str
    text: str = field(repr=False)
    deadline_s: float

    def find_syntax_problems(self) -> list[str]:
        """Check the command's syntax with `sh -n`, which does not run it, and return the problems."""
        if "\0" in self.text:
            return [f"{self.name}: the command has a NUL character"]
        syntax_check = subprocess.run(
            [_SHELL, "-n", "-c", self.text], stdin=subprocess.DEVNULL, capture_output=True, check=False
        )
        return [f"{self.name}: {_SHELL} finds a syntax error; check its quotes"] if syntax_check.returncode else []

    def print_with_secrets_masked(self) -> None:
        print_to_stderr(f"{self.name}: {mask_secrets(self.text)}")

    def run(self, variables: Mapping[str, str], *, finish: bool = False) -> None:
        """Run the command. Raises ClusterError if it fails or times out.

        With `finish`, the command keeps running after the first Ctrl-C, and stops only at the second.

        Background processes that the command leaves behind, such as a server that it started, keep running.
        """
        # Capture the output in a file, because a background process would keep a pipe open. Start a new session, so
        # that only labkit receives the terminal's Ctrl-C.
        with tempfile.TemporaryFile() as output:
            process = None
            try:
                with interrupts.defer_interrupts():
                    process = subprocess.Popen(
                        [_SHELL, "-c", self.text],
                        env={**os.environ, **variables},
                        stdin=subprocess.DEVNULL,
                        stdout=output,
                        stderr=output,
                        start_new_session=True,
                    )
                self._wait_for_exit(process, output)
            except KeyboardInterrupt:
                if finish and process is not None:
                    print_notice(f"waiting for {self.name} to finish; press Ctrl-C again to kill it")
                    self._wait_for_exit(process, output)
                raise
            finally:
                if process is not None and process.poll() is None:
                    if finish:
                        print_notice(f"{self.name} was killed before it finished: check your servers")
                    _terminate_process_group(process)

    def _wait_for_exit(self, process: subprocess.Popen[bytes], output: IO[bytes]) -> None:
        try:
            if not (status := process.wait(self.deadline_s)):
                return
            outcome = f"ended with exit status {status}" if status > 0 else f"was ended by signal {-status}"
            hint = "fix the command, or append `|| true` if it is expected to fail, as ssh does when its host dies"
        except subprocess.TimeoutExpired:
            outcome = f"did not end within {self.deadline_s:g} s, and was killed"
            hint = "raise command_s, or make the command exit by itself"
        size = os.fstat(output.fileno()).st_size
        tail = os.pread(output.fileno(), _TAIL_BYTES, max(0, size - _TAIL_BYTES)).decode(errors="replace")
        # If only the end of the output was read, skip the partial first line. It could begin just after `password=`,
        # and `mask_secrets` would then not recognize the password.
        for line in tail.splitlines()[size > _TAIL_BYTES :][-_TAIL_LINES:]:
            print_to_stderr(f"{self.name} said: {mask_secrets(line)[:500]}", in_hand_in=True)
        raise ClusterError(f"{self.name} {outcome}", remedy=make_text_remedy(hint))


def _terminate_process_group(process: subprocess.Popen[bytes]) -> None:
    """Terminate a command that is still running, together with its process group."""
    for signum in (signal.SIGTERM, signal.SIGKILL):
        # PermissionError means that only processes started through sudo remain in the group.
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signum)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(_TERMINATE_TIMEOUT_S)

"""Starting and stopping the service as a child process."""

import contextlib
import json
import multiprocessing.connection
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any

from labkit._internal import files
from labkit.errors import ClusterError, LabkitError
from labkit.loadgen.service.spec import ServiceSpec

_START_TIMEOUT_S = 60.0
_STOP_TIMEOUT_S = 15.0


@dataclass(frozen=True)
class RunningService:
    """A running service process that listens at `url`."""

    url: str
    process: subprocess.Popen[bytes] = field(repr=False)

    @property
    def pid(self) -> int:
        return self.process.pid


@contextlib.contextmanager
def run_service(spec: ServiceSpec, log: Path | None = None) -> Iterator[RunningService]:
    """Start the service and yield it once it is ready. It stops after the with-block, or when this process dies.

    Its output goes to `log`, or to standard error if that is None. Raises BadInput if the port cannot be used. Raises
    ClusterError if no node responds, if a node rejects the service, or if the service crashed during the with-block.
    """
    with contextlib.ExitStack() as stack:
        output = stack.enter_context(log.open("ab")) if log else None
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", "labkit.loadgen.service"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=output,
            start_new_session=True,  # Keep Ctrl-C away from the service, which labkit stops itself.
        )
        stack.callback(_stop_service_process, process)
        assert process.stdin is not None
        assert process.stdout is not None
        # Send passwords over stdin, because every user can read a command line.
        process.stdin.write(f"{spec.as_json()}\n".encode())
        process.stdin.flush()
        status = _read_status(process.stdout, log)
        if "error" in status:
            raise LabkitError.from_dict(status["error"])
        yield RunningService(str(status["url"]), process)
        if process.poll():
            raise ClusterError(f"the service crashed with exit code {process.returncode}", log_tail=_read_log_tail(log))


def _read_status(stdout: IO[bytes], log: Path | None) -> dict[str, Any]:
    """Read the JSON line in which the service reports its URL or its startup error. Raises ClusterError."""
    if not multiprocessing.connection.wait([stdout.fileno()], _START_TIMEOUT_S):
        raise ClusterError(
            f"timed out after {_START_TIMEOUT_S:g} s waiting for the service to start", log_tail=_read_log_tail(log)
        )
    line = stdout.readline()
    if not line:
        raise ClusterError("the service exited during startup", log_tail=_read_log_tail(log))
    status: dict[str, Any] = json.loads(line)
    return status


def _stop_service_process(process: subprocess.Popen[bytes]) -> None:
    """Send SIGTERM, then SIGKILL if the process does not exit in time."""
    process.terminate()
    try:
        process.wait(_STOP_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
    for pipe in (process.stdin, process.stdout):
        if pipe is not None:
            with contextlib.suppress(BrokenPipeError):
                pipe.close()


def _read_log_tail(log: Path | None) -> str:
    return files.read_tail(log, 20) if log else ""

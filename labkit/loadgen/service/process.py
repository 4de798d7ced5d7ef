"""The service in a process of its own, from the side of whoever starts it."""

from __future__ import annotations

import contextlib
import json
import select
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any

from labkit.errors import ClusterError, LabkitError
from labkit.loadgen.service.spec import ServiceSpec

_STARTED_S = 60.0
_STOPPED_S = 15.0


@dataclass(frozen=True)
class Service:
    """A service that answers at `url`."""

    url: str
    process: subprocess.Popen[bytes] = field(repr=False)

    @property
    def pid(self) -> int:
        return self.process.pid


@contextlib.contextmanager
def running(spec: ServiceSpec, log: Path | None = None) -> Iterator[Service]:
    """A service that is ready to serve; it ends with the with-block, and with this process however that ends.

    `log` takes what it has to say; None: standard error. Raises BadInput if its port cannot be used, ClusterError if
    no node answers, if one refuses it, or if the service has broken off meanwhile.
    """
    with contextlib.ExitStack() as stack:
        output = stack.enter_context(log.open("ab")) if log else None
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", "labkit.loadgen.service"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=output,
            start_new_session=True,  # Ctrl-C is for this process, which then ends the other
        )
        stack.callback(_stop, process)
        assert process.stdin is not None
        assert process.stdout is not None
        # Passwords go this way: every user can read a command line.
        process.stdin.write(f"{spec.as_json()}\n".encode())
        process.stdin.flush()
        answer = _first_line(process.stdout, log)
        if "error" in answer:
            raise LabkitError.from_dict(answer["error"])
        yield Service(str(answer["url"]), process)
        if process.poll():
            raise ClusterError(f"the service broke off with exit code {process.returncode}", log_tail=_tail(log))


def _first_line(answer: IO[bytes], log: Path | None) -> dict[str, Any]:
    """What the service says when it has started, or why it has not. Raises ClusterError."""
    if not select.select([answer], [], [], _STARTED_S)[0]:
        raise ClusterError(f"timed out after {_STARTED_S:g} s waiting for the service to start", log_tail=_tail(log))
    line = answer.readline()
    if not line:
        raise ClusterError("the service ended while it was starting", log_tail=_tail(log))
    said: dict[str, Any] = json.loads(line)
    return said


def _stop(process: subprocess.Popen[bytes]) -> None:
    """End it in good order, and by force if that takes too long."""
    process.terminate()
    try:
        process.wait(_STOPPED_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
    for pipe in (process.stdin, process.stdout):
        if pipe is not None:
            with contextlib.suppress(BrokenPipeError):
                pipe.close()


def _tail(log: Path | None, lines: int = 20) -> str:
    if log is None:
        return ""
    return "\n".join(log.read_text(encoding="utf-8", errors="replace").splitlines()[-lines:])

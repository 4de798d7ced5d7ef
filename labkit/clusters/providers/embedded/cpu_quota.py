"""CPU quotas of embedded servers. Each is enforced by a `cpu_throttle` process, which ends when this process does."""

import contextlib
import os
import subprocess
import sys
import tempfile
import weakref
from pathlib import Path

from labkit._internal.remedies import make_text_remedy
from labkit.clusters.system import procfs
from labkit.errors import ClusterError

_THROTTLE_SCRIPT = Path(procfs.__file__).with_name("cpu_throttle.py")


class CpuQuota:
    """The CPU quota of the server in one data directory. It remains set when the server restarts."""

    def __init__(self, cpus: float) -> None:
        self.cpus = cpus
        self._throttle: subprocess.Popen[bytes] | None = None
        self._throttled_time_fd, path = tempfile.mkstemp(prefix="labkit-throttled-")
        Path(path).unlink()
        weakref.finalize(self, os.close, self._throttled_time_fd)

    @property
    def is_enforced(self) -> bool:
        return self._throttle is not None and self._throttle.poll() is None

    @property
    def throttled_s(self) -> float:
        """The seconds for which the server has been suspended to enforce its CPU quota."""
        return float(os.pread(self._throttled_time_fd, 64, 0) or 0)

    def enforce(self, postmaster: int) -> None:
        """Start the process that throttles the server's CPU use, and wait until it is ready. Raises ClusterError."""
        self.release()
        arguments = [str(postmaster), repr(float(self.cpus)), str(self._throttled_time_fd)]
        self._throttle = throttle = subprocess.Popen(
            [sys.executable, "-I", "-S", str(_THROTTLE_SCRIPT), *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            pass_fds=[self._throttled_time_fd],
            start_new_session=True,  # otherwise Ctrl-Z could suspend cpu_throttle, and leave the backends stopped
        )
        assert throttle.stdout is not None
        try:
            if (first_line := throttle.stdout.readline()) != b"ready\n":
                output = (first_line + throttle.stdout.read()).decode(errors="replace")
                raise ClusterError("the CPU quota could not be set", log_tail=output)
        except BaseException:  # clean up on Ctrl-C too, or the throttle process would be left running
            self.release()
            raise

    def release(self) -> None:
        """Stop the throttle process, and return once the server is no longer throttled."""
        if (throttle := self._throttle) is not None:
            self._throttle = None
            # Any input makes the process exit. Closing the pipe is not enough: a fork of labkit may hold it open.
            with contextlib.suppress(BrokenPipeError):  # the process has already exited along with its server
                throttle.communicate(b"\n")


_QUOTAS: dict[Path, CpuQuota] = {}
"""Maps each data directory to its quota. It is global: several EmbeddedServer objects can control one server."""


def find_quota(data: Path) -> CpuQuota | None:
    return _QUOTAS.get(data)


def apply_quota(data: Path, postmaster: int | None, cpus: float) -> None:
    """Replace a server's quota. If the server is down, the quota takes effect when it starts. Raises ClusterError."""
    if not procfs.can_list_children():
        raise ClusterError(
            "embedded servers can be throttled only on Linux", remedy=make_text_remedy("use the provider docker")
        )
    remove_quota(data)
    quota = CpuQuota(cpus)
    if postmaster is not None:
        quota.enforce(postmaster)
    _QUOTAS[data] = quota


def remove_quota(data: Path) -> None:
    if (quota := _QUOTAS.pop(data, None)) is not None:
        quota.release()

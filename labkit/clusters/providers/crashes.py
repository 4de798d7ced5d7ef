"""Detection of servers that have crashed, as opposed to those that were shut down, or that labkit has killed."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Protocol, runtime_checkable

from labkit._internal import files
from labkit.clusters.capabilities import NodeControl
from labkit.errors import ClusterError

if TYPE_CHECKING:
    from labkit.clusters.node import Node

# ControlFileData.state in pg_control. A clean shutdown writes another value, so these remain only after a crash.
_STATE_OFFSET, _STATE_BYTES = 16, 4
_ROLE_BY_STATE = {5: "replica", 6: "primary"}  # DB_IN_ARCHIVE_RECOVERY and DB_IN_PRODUCTION


@dataclass(frozen=True)
class StopMarker:
    """A file which shows every process that labkit has ended a server. It is valid until the server's next start.

    `start` identifies the server's last start, so the file also expires if another program restarts the server.
    """

    file: Path
    start: str

    def write(self) -> None:
        with contextlib.suppress(OSError):  # A full disk must not fail a kill, which may be a failover's fencing.
            files.write_atomically(self.file, self.start, durable=False)

    def is_written(self) -> bool:
        return self.file.exists() and self.file.read_bytes() == self.start.encode()


@runtime_checkable
class SupportsCrashDetection(NodeControl, Protocol):
    """A node whose pg_control can be read while it is down, and which records labkit's stops and kills."""

    def read_file(self, name: str, offset: int, length: int) -> bytes: ...

    def locate_stop_marker(self) -> StopMarker:
        """Return the marker for the server's last start. Raises ClusterError."""
        ...


def find_crashed_nodes(unresponsive: Iterable[Node], *, includes_primary: bool) -> list[Node]:
    """Return the replicas that have exited without a clean shutdown, and not through labkit.

    Set `includes_primary` only if no primary responds: otherwise, a crashed primary has been replaced by a failover.
    A node whose files cannot be read, such as an attached server, is never returned.
    """
    roles = ("replica", "primary") if includes_primary else ("replica",)
    return [node for node in unresponsive if not node.is_standalone and _read_role_at_crash(node.control) in roles]


def _read_role_at_crash(control: NodeControl) -> str | None:
    with contextlib.suppress(ClusterError, OSError):  # for example, the container has been removed
        if not isinstance(control, SupportsCrashDetection) or control.running():
            return None
        if not control.locate_stop_marker().is_written():
            state = control.read_file("global/pg_control", _STATE_OFFSET, _STATE_BYTES)
            return _ROLE_BY_STATE.get(int.from_bytes(state, sys.byteorder))
    return None

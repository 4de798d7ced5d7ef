"""What labkit remembers about a stack between processes: its members, and how to undo its last failover.

The files are named after the cluster's system identifier, so a project with new data does not inherit them.
"""

import contextlib
import datetime as dt
import json
import re
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from labkit._internal import files
from labkit.clusters.providers.compose import servers
from labkit.clusters.providers.compose.data_directory import AUTO_CONF, ServerControlWithFiles
from labkit.clusters.providers.compose.project import find_path_on_host
from labkit.clusters.providers.docker import engine
from labkit.clusters.providers.provider_metadata import COMPOSE
from labkit.clusters.system import private_folders
from labkit.errors import ClusterError, Declined

UNFINISHED_UNDO = "an undo of the failover is unfinished; `undo_failover(discard_writes=True)` completes it"
_CONNINFO_SETTING = re.compile(r"(?m)^\s*primary_conninfo\s*=?\s*'((?:[^']|'')*)'")


@dataclass
class SavedNode:
    """A node before the failover. `auto_conf` is its postgresql.auto.conf, decoded as Latin-1 to keep every byte."""

    data_directory: str
    port: int
    addresses: list[str]
    auto_conf: str = field(repr=False)

    @property
    def primary_conninfo(self) -> str | None:
        """The value in `auto_conf`; None if that file does not set it."""
        values = _CONNINFO_SETTING.findall(self.auto_conf.encode("latin-1").decode(errors="replace"))
        return re.sub(r"['\\](.)", r"\1", values[-1]) if values else None


@dataclass
class FailoverRecord:
    """The state before a promotion, and the progress of its undo. The field names are the keys of the file.

    Attributes:
        old: the primary to go back to.
        timeline: the timeline of `old`.
        connection: the user, password, database and server version while an undo is unfinished, and otherwise empty.
            `labkit.compose` needs them then, because no server may respond.
        is_replacing: whether an undo has begun to replace data, after which it cannot be rolled back.
        restored: the replicas that stream from `old` again.
        promoted_at: the Unix time of the promotion. If the file lacks this key, the time at which it was written.
        added_hba_lines: the lines that the failover has appended to a node's pg_hba.conf, beginning with a comment.
    """

    old: str
    timeline: int
    nodes: dict[str, SavedNode]
    connection: dict[str, str] = field(default_factory=dict, repr=False)
    is_replacing: bool = False
    restored: list[str] = field(default_factory=list)
    promoted_at: float = field(default_factory=time.time)
    added_hba_lines: dict[str, list[str]] = field(default_factory=dict, repr=False)


@dataclass(frozen=True)
class StackRecords:
    """The files of one cluster. Only their owner can read them, because they hold passwords."""

    project: str
    system_identifier: int

    @classmethod
    def of(cls, control: ServerControlWithFiles) -> StackRecords:
        return cls(control.cluster, control.server.system_identifier)

    def read_failover(self) -> FailoverRecord | None:
        if not (fields := self._read("failover")):
            return None
        if "promoted_at" not in fields:
            fields["promoted_at"] = self._get_path("failover").stat().st_mtime
        return FailoverRecord(**fields | {"nodes": {name: SavedNode(**node) for name, node in fields["nodes"].items()}})

    def write_failover(self, record: FailoverRecord) -> None:
        self._write("failover", asdict(record))

    def remove_failover(self) -> None:
        self._get_path("failover").unlink(missing_ok=True)

    def check_no_undo_is_unfinished(self) -> None:
        """Raise Declined if an undo is running or was killed."""
        if (record := self.read_failover()) and record.connection:
            raise Declined(UNFINISHED_UNDO)

    def read_undo_time(self) -> float:
        """Return the Unix time at which the last undo began to replace data; 0 if there was none."""
        return float(self._read("undo") or 0)

    def write_undo_time(self) -> None:
        self._write("undo", time.time())

    def read_settings(self) -> tuple[float, dict[str, dict[str, str | None]]]:
        """Return when the settings that await their restoration were saved, and their values by node."""
        saved_at, nodes = self._read("settings") or (0, {})
        return saved_at, nodes

    def write_settings(self, saved_at: float, nodes: dict[str, dict[str, str | None]]) -> None:
        self._write_or_remove("settings", [saved_at, nodes] if nodes else None)

    def read_cpu_limits(self) -> dict[str, float | None]:
        """Return the argument of `limit_cpu` that restores each node which a lab has limited."""
        return dict(self._read("cpus") or {})

    def write_cpu_limits(self, limits: dict[str, float | None]) -> None:
        self._write_or_remove("cpus", limits)

    def read_log_statement(self) -> dict[str, str | None]:
        """Return the log_statement of postgresql.auto.conf on each node whose statements labkit is logging."""
        return dict(self._read("log_statement") or {})

    def write_log_statement(self, values: dict[str, str | None]) -> None:
        self._write_or_remove("log_statement", values)

    def read_members(self) -> list[str]:
        return list(self._read("members") or ())

    def write_members(self, names: Sequence[str]) -> None:
        with contextlib.suppress(OSError):  # finding a cluster needs no writable folder
            self._write("members", names)

    def _get_path(self, kind: str) -> Path:
        return COMPOSE.root() / self.project / f"{self.system_identifier}.{kind}.json"

    def _read(self, kind: str) -> Any:
        with contextlib.suppress(OSError, ValueError):
            return json.loads(self._get_path(kind).read_text(encoding="utf-8"))
        return None

    def _write_or_remove(self, kind: str, content: object) -> None:
        if content:
            self._write(kind, content)
        else:
            self._get_path(kind).unlink(missing_ok=True)

    def _write(self, kind: str, content: object) -> None:
        private_folders.create_private_folder(self._get_path(kind).parent)
        files.write_atomically(self._get_path(kind), json.dumps(content), mode=0o600)


def read_promotion_time(control: ServerControlWithFiles, timeline: int) -> float:
    """Return the Unix time at which a node wrote or received the history file of a timeline; 0 if it has none."""
    container, path = control.container(), f"{control.data_directory_path}/pg_wal/{timeline:08X}.history"
    stat = engine.read_stat(container, path)
    offset_s = 0 if find_path_on_host(container, path) else control.read_clock_offset_s()  # the host dates its files
    return dt.datetime.fromisoformat(stat["mtime"]).timestamp() - offset_s if stat else 0


def record_promotion(
    controls: Sequence[ServerControlWithFiles], old: str, timeline: int, *, is_resumed: bool = False
) -> None:
    """Save what an undo needs, before a replica of `old` is promoted. This replaces an earlier failover's record."""
    records = StackRecords.of(controls[0])
    if is_resumed and (earlier := records.read_failover()) and (earlier.old, earlier.timeline) == (old, timeline):
        return
    nodes = {}
    for control in controls:
        with contextlib.suppress(ClusterError):  # its container may have been removed
            server = control.server
            auto_conf = servers.read_file(control.container(), f"{server.data_directory}/{AUTO_CONF}").decode("latin-1")
            nodes[control.name] = SavedNode(server.data_directory, server.port, control.last_addresses, auto_conf)
    records.write_failover(FailoverRecord(old, timeline, nodes))

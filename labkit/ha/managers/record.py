"""What a managed cluster remembers beside its servers: manager.json in the cluster's own folder.

The folder is deleted by `down --purge`, and the record with it.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from labkit._internal import files, names, paths
from labkit.clusters.providers.embedded import state
from labkit.ha.managers.declared import DECLARED, DEFAULT

SCHEMA_VERSION = 1


@dataclass(frozen=True)
class ManagerRecord:
    """What a manager needs to find its cluster again, and to bring it up as it was.

    It is written before the first agent starts, so that whoever comes after a lab that was killed knows whose it is.

    Attributes:
        preset: one of the manager's in declared.py.
        timings: what differs from the preset, by the manager's own names.
        stores: members of the manager's store.
        links: whether relays stand in front of peers and store.
        ports: purpose -> port on this machine: `pg1.rest`, `etcd1.client`, `monitor`; the manager names them.
        ready: the manager has said once that the cluster is whole. Until then `up` may begin again.
    """

    manager: names.Manager
    preset: str = DEFAULT
    timings: Mapping[str, int] = field(default_factory=dict)
    stores: int = 1
    links: bool = False
    ports: Mapping[str, int] = field(default_factory=dict)
    ready: bool = False

    def now(self, **changes: Any) -> ManagerRecord:
        """A copy with other fields: `record.now(ready=True)`."""
        return replace(self, **changes)

    @property
    def all_timings(self) -> dict[str, int]:
        """Those of the preset, and what differs from it."""
        return DECLARED[self.manager].timings(self.preset, self.timings)


def read(name: str) -> ManagerRecord | None:
    """The record of a cluster; None if no manager has it, or there is no such cluster. Raises ClusterError if the file
    is damaged."""
    file = _file(name)
    return state.read_record(file, SCHEMA_VERSION, _parsed) if file.parent.is_dir() else None


def _parsed(content: dict[str, Any]) -> ManagerRecord:
    found = ManagerRecord(**content)
    if found.manager not in DECLARED:
        raise ValueError(f"it names a manager that labkit does not know: {found.manager!r}")
    if not all(type(number) is int for number in [*found.timings.values(), *found.ports.values(), found.stores]):
        raise ValueError("a timing, a port or the number of stores is not a whole number")
    return found


def write(name: str, record: ManagerRecord) -> None:
    """Write the record; a crash leaves either the old or the new one."""
    file = _file(name)
    file.parent.mkdir(parents=True, exist_ok=True)
    files.replace(file, json.dumps({"schema": SCHEMA_VERSION, **asdict(record)}, indent=1) + "\n")


def forget(name: str) -> None:
    """The cluster has no manager any more. No error if it had none."""
    _file(name).unlink(missing_ok=True)


def servers(name: str) -> state.ClusterState:
    """What the embedded provider has recorded of a cluster that is there. Raises ClusterError if that is damaged."""
    recorded = state.read(paths.clusters(), name)
    assert recorded is not None
    return recorded


def _file(name: str) -> Path:
    return state.folder(paths.clusters(), name) / "manager.json"

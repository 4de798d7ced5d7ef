"""The manager record: manager.json in a cluster's folder, which names the cluster's HA manager and its configuration.

`down --purge` deletes the record together with the folder.
"""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from labkit._internal import files, names, paths
from labkit.clusters.providers.embedded import state
from labkit.managers.manager_metadata import DEFAULT_PRESET, MANAGER_DECLARATIONS

SCHEMA_VERSION = 1


@dataclass(frozen=True)
class ManagerRecord:
    """The data that a manager needs to find its cluster again and restart it with the same configuration.

    The record is written before the first agent starts, so that the cluster's manager is known even if labkit is
    killed.

    Attributes:
        preset: one of the manager's presets in manager_metadata.py.
        timings: overrides of the preset, by the manager's own setting names.
        stores: the number of DCS members.
        links: whether the nodes and the DCS connect through labkit's TCP relays.
        ports: purpose -> local port. The manager chooses the keys, such as `pg1.rest`, `etcd1.client`, `monitor`.
        ready: whether the manager has ever reported the cluster healthy. Until then, `up` may set up the manager again
            from the start.
    """

    manager: names.Manager
    preset: str = DEFAULT_PRESET
    timings: Mapping[str, int] = field(default_factory=dict)
    stores: int = 1
    links: bool = False
    ports: Mapping[str, int] = field(default_factory=dict)
    ready: bool = False

    def with_changes(self, **changes: Any) -> ManagerRecord:
        """Return a copy with some fields replaced: `record.with_changes(ready=True)`."""
        return replace(self, **changes)

    @property
    def all_timings(self) -> dict[str, int]:
        """The preset's timings, with the overrides applied."""
        return MANAGER_DECLARATIONS[self.manager].resolve_timings(self.preset, self.timings)


def read(name: str) -> ManagerRecord | None:
    """Read a cluster's manager.json; None if there is no such file. Raises ClusterError if the file is corrupt."""
    file = _get_record_path(name)
    return state.read_versioned_json(file, SCHEMA_VERSION, _parse_record) if file.parent.is_dir() else None


def _parse_record(content: dict[str, Any]) -> ManagerRecord:
    record = ManagerRecord(**content)
    if record.manager not in MANAGER_DECLARATIONS:
        raise ValueError(f"the record names an unknown manager: {record.manager!r}")
    if not all(type(number) is int for number in [*record.timings.values(), *record.ports.values(), record.stores]):
        raise ValueError("a timing, a port or the number of DCS members is not a whole number")
    return record


def write(name: str, record: ManagerRecord) -> None:
    """Write a cluster's manager.json atomically."""
    file = _get_record_path(name)
    file.parent.mkdir(parents=True, exist_ok=True)
    files.write_atomically(file, json.dumps({"schema": SCHEMA_VERSION, **asdict(record)}, indent=1) + "\n")


def delete(name: str) -> None:
    _get_record_path(name).unlink(missing_ok=True)


def read_embedded_provider_state(name: str) -> state.ClusterState:
    """Return the embedded provider's state of an existing cluster. Raises ClusterError if the state file is corrupt."""
    cluster_state = state.read_cluster_state(paths.clusters_folder(), name)
    assert cluster_state is not None
    return cluster_state


def _get_record_path(name: str) -> Path:
    return state.get_cluster_folder(paths.clusters_folder(), name) / "manager.json"

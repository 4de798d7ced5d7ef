"""The state of an embedded cluster on disk: cluster.json and passwords.json."""

import json
import os
import secrets
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from labkit._internal import files
from labkit._internal.remedies import Remedy
from labkit.clusters.system import fallback_folders
from labkit.errors import ClusterError

SCHEMA_VERSION = 1
SHARED_DIRECTORIES = "_directories"
"""The parent of the folders from `Cluster.directory`, beside the node folders. No node's name begins like this."""
_SERVERS = "servers"
CREATING_FOLDER_FILE = "created_in"
"""A file with the path of the cluster's folder at its creation. It exists if the servers' files are below /var/tmp."""


@dataclass
class NodeState:
    """One node's entry in cluster.json. `ready` is false until the new node has served its first query.

    `added` marks a node from `Cluster.add_node`. It is ready at once, even without data.
    """

    name: str
    port: int
    folder: Path
    ready: bool = False
    added: bool = False

    @property
    def standalone_file(self) -> Path:
        """A file that exists until an added node streams from the cluster. Every process sees the change at once."""
        return self.folder / "standalone"

    @property
    def is_standalone(self) -> bool:
        return self.added and self.standalone_file.exists()

    @property
    def removals_file(self) -> Path:
        """A file that grows by one byte whenever a node of this name is removed."""
        return self.folder.with_name(f"{self.name}.removals")

    def count_removals(self) -> int:
        try:
            return self.removals_file.stat().st_size
        except OSError:
            return 0

    @property
    def data_directory(self) -> Path:
        return self.folder / "data"

    @property
    def has_data(self) -> bool:
        return (self.data_directory / "PG_VERSION").is_file()

    @property
    def passfile(self) -> Path:
        """A file with the replication user's password, which only the server can read."""
        return self.folder / "pgpass"

    @property
    def log_file(self) -> Path:
        return self.folder / "postgresql.log"


@dataclass
class ClusterState:
    """The content of cluster.json for one embedded cluster.

    Attributes:
        phase: "creating" while the cluster is being created or purged, and "created" otherwise.
        servers: the parent of all node folders, in a location that the servers' account can access.
        extension: an extension that the cluster's PostgreSQL must have, if any.
        previous_servers: if the cluster's folder was moved or copied, the `servers` that cluster.json still names.
            The other paths then point into the present folder; relocation.py updates the servers' own files.
    """

    name: str
    phase: str
    servers: Path
    binaries: Path
    version: str
    base_port: int = 0
    settings: dict[str, str] = field(default_factory=dict)
    nodes: list[NodeState] = field(default_factory=list)
    extension: str = ""
    previous_servers: Path | None = None

    @property
    def ready_member_names(self) -> list[str]:
        """The names of the members, except those whose addition or removal was interrupted."""
        return [node.name for node in self.members if node.ready]

    @property
    def members(self) -> list[NodeState]:
        """The nodes that take part in physical replication: all but the standalone ones."""
        return [node for node in self.nodes if not node.is_standalone]

    @property
    def uses_fsync(self) -> bool:
        """Whether the servers run with fsync on. If not, labkit also skips fsync when it creates their files."""
        return self.settings.get("fsync") != "off"


def get_cluster_folder(clusters: Path, name: str) -> Path:
    return clusters / name


def read_cluster_state(clusters: Path, name: str) -> ClusterState | None:
    """Read a cluster's state; None if the cluster does not exist. Raises ClusterError if the record is unreadable."""

    def parse_cluster_state(content: dict[str, Any]) -> ClusterState:
        nodes = [NodeState(**(node | {"folder": Path(node["folder"])})) for node in content.pop("nodes")]
        servers, binaries = Path(content.pop("servers")), Path(content.pop("binaries"))
        return _derive_paths(ClusterState(**content, servers=servers, binaries=binaries, nodes=nodes), folder)

    folder = get_cluster_folder(clusters, name)
    return read_versioned_json(folder / "cluster.json", SCHEMA_VERSION, parse_cluster_state)


def _derive_paths(stored: ClusterState, folder: Path) -> ClusterState:
    """Return the state of the cluster in `folder`, with no path into the cluster that it was moved or copied from."""
    if not _belongs_to_another_folder(stored.servers, folder):
        return stored
    servers = folder / _SERVERS
    nodes = [replace(node, folder=servers / node.name) for node in stored.nodes]
    return replace(stored, name=folder.name, servers=servers, nodes=nodes, previous_servers=stored.servers)


def _belongs_to_another_folder(servers: Path, folder: Path) -> bool:
    """Return whether labkit chose `servers` for a cluster in another folder than `folder`."""
    if fallback_folders.is_fallback_folder(servers):
        spellings = folder, folder.resolve(), read_creating_folder(folder)
        return not any(
            path and _is_same_folder(path, folder) and servers.name == fallback_folders.name_fallback(path / _SERVERS)
            for path in spellings
        )
    return servers.name == _SERVERS and not _is_same_folder(servers.parent, folder)


def _is_same_folder(first: Path, second: Path) -> bool:
    """Compare two paths, of which one may lead through a symbolic link or a bind mount, or may not exist."""
    return first == second or (os.path.exists(first) and first.samefile(second))  # noqa: PTH110  never raises


def read_creating_folder(folder: Path) -> Path | None:
    """Return where a cluster's folder was when it put the servers' files below /var/tmp; None if that is unknown."""
    file = folder / CREATING_FOLDER_FILE
    return Path(file.read_text(encoding="utf-8")) if file.exists() else None


def read_versioned_json[T](file: Path, schema: int, parse: Callable[[dict[str, Any]], T]) -> T | None:
    """Read and parse a cluster's versioned JSON file; None if it is missing. Raises ClusterError if damaged."""
    try:
        content = json.loads(file.read_text(encoding="utf-8"))
        if content.pop("schema") != schema:
            raise ValueError("the file was written by another version of labkit")
        return parse(content)
    except FileNotFoundError:
        return None
    except (OSError, KeyError, TypeError, ValueError, AttributeError) as error:
        raise _make_unreadable_error(file, error) from error


def write_cluster_state(clusters: Path, state: ClusterState) -> None:
    """Write a cluster's state atomically: a crash leaves either the old or the new record."""
    folder = get_cluster_folder(clusters, state.name)
    folder.mkdir(parents=True, exist_ok=True)
    content: dict[str, Any] = {"schema": SCHEMA_VERSION, **asdict(state)}
    assert content["previous_servers"] is None, "a moved cluster must be relocated first"
    del content["previous_servers"]
    if fallback_folders.is_fallback_folder(state.servers) and not read_creating_folder(folder):
        files.write_atomically(folder / CREATING_FOLDER_FILE, str(folder))
    files.write_atomically(folder / "cluster.json", json.dumps(content, indent=1, default=str) + "\n")


def read_passwords(clusters: Path, name: str) -> dict[str, str]:
    """Return a cluster's passwords by role name. Raises ClusterError if the file is missing or damaged."""
    file = get_cluster_folder(clusters, name) / "passwords.json"
    try:
        return {str(role): str(password) for role, password in json.loads(file.read_text(encoding="utf-8")).items()}
    except (OSError, ValueError, AttributeError) as error:
        raise _make_unreadable_error(file, error) from error


def generate_and_save_passwords(
    clusters: Path, name: str, roles: list[str], known: Mapping[str, str] = {}
) -> dict[str, str]:
    """Generate a password for each of `roles` that has none in `known`. Return the known and the new passwords.

    They are stored in passwords.json, which only the current user can read.
    """
    passwords = {**known, **{role: secrets.token_urlsafe(24) for role in roles if role not in known}}
    if passwords != known:
        files.write_atomically(
            get_cluster_folder(clusters, name) / "passwords.json", json.dumps(passwords, indent=1) + "\n", mode=0o600
        )
    return passwords


def add_passwords(clusters: Path, name: str, roles: list[str]) -> dict[str, str]:
    """Generate the missing passwords of `roles`; return all passwords. Raises ClusterError if their file is damaged."""
    return generate_and_save_passwords(clusters, name, roles, read_passwords(clusters, name))


def _make_unreadable_error(file: Path, error: Exception) -> ClusterError:
    return ClusterError(
        f"{file} cannot be read ({type(error).__name__}: {error})",
        remedy=Remedy("down", "removes what is left of this cluster", name=file.parent.name, purge=True),
    )

"""The marker files that record who is responsible for a cluster. The package's docstring lists them."""

from pathlib import Path
from typing import Literal

from labkit._internal import files
from labkit.clusters import providers
from labkit.clusters.providers import provider_metadata
from labkit.clusters.providers.interface import ClusterWasMoved
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS, ProviderName
from labkit.clusters.system import private_folders
from labkit.errors import BadInput

HELD_BY_LAB: set[Path] = set()
"""The lock files that a lab in this process holds."""


def is_held_by_lab(provider: ProviderName, cluster: str, lock: str) -> bool:
    return lock_or_marker_path(provider, cluster, lock) in HELD_BY_LAB


def find_killed_run_of_cluster(provider: ProviderName, cluster: str) -> str:
    """Return the ID of the run that was killed before it could take the cluster down; empty if there is none."""
    run = read_run_id_marker(provider, cluster, "run")
    return "" if run and files.is_locked(lock_or_marker_path(provider, cluster, "experiment.lock")) else run


def mark_as_user_owned(provider: ProviderName, cluster: str) -> None:
    """Mark a cluster as belonging to the user, so that labkit never recreates it."""
    remove_markers(provider, cluster, "own", "unfinished", "lab")


def was_started_by_user(name: str, provider: ProviderName) -> bool:
    """Return whether the cluster is running and was not started for an experiment. The caller must hold its lock."""
    is_of_run = read_run_id_marker(provider, name, "run") and not is_held_by_lab(provider, name, "experiment.lock")
    try:
        existing = None if is_of_run else providers.get_provider(provider).find(name)
    except ClusterWasMoved:  # nobody has started it in this folder
        return False
    return existing is not None and any(node.control.running() for node in existing.nodes)


MarkerKind = Literal["run", "unfinished", "own", "lab", "kept", "claimed", "containers"]


def write_run_id_marker(provider: ProviderName, cluster: str, marker: MarkerKind, run: str) -> None:
    if PROVIDER_DECLARATIONS[provider].owns_servers:
        private_folders.create_private_folder(PROVIDER_DECLARATIONS[provider].root())
        files.write_atomically(lock_or_marker_path(provider, cluster, marker), run, durable=False)


def read_run_id_marker(provider: ProviderName, cluster: str, marker: MarkerKind) -> str:
    """Return the run ID stored in one of a cluster's marker files; empty if that file does not exist."""
    try:
        return lock_or_marker_path(provider, cluster, marker).read_text(encoding="utf-8")
    except FileNotFoundError, NotADirectoryError:
        return ""


def remove_markers(provider: ProviderName, cluster: str, *markers: MarkerKind, even_if_held: bool = False) -> None:
    """Remove marker files. Those of a lab in this process stay, because its own cells call `up` and `down`."""
    locks = {} if even_if_held else {"run": "experiment.lock", "lab": "lab.lock", "kept": "lab.lock"}
    for marker in markers:
        if marker not in locks or not is_held_by_lab(provider, cluster, locks[marker]):
            lock_or_marker_path(provider, cluster, marker).unlink(missing_ok=True)


def remove_locks_and_markers(provider: ProviderName, cluster: str) -> None:
    """Remove the lock and marker files of a temporary cluster that has been deleted."""
    for file in PROVIDER_DECLARATIONS[provider].root().glob(f".{cluster}.*"):
        file.unlink(missing_ok=True)


def lock_or_marker_path(provider: ProviderName, cluster: str, suffix: str) -> Path:
    # Validate the name, because one such as "a/../../b" would lead outside the provider's folder.
    if problems := provider_metadata.find_cluster_name_problems(cluster):
        raise BadInput(problems, subject="cluster name")
    return PROVIDER_DECLARATIONS[provider].root() / f".{cluster}.{suffix}"

"""The servers' files below /var/tmp, which stay behind when their cluster's folder is moved or copied.

Their folder is named after a hash of the path at which the cluster was created. They belong to the cluster that this
path leads to. Any other cluster only reads them, because it cannot know whether it was renamed or is one of two copies.
"""

import contextlib
import os
import stat
import sys
from collections.abc import Iterator
from pathlib import Path

from labkit._internal import files, interrupts, paths
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.providers import startup_checks
from labkit.clusters.providers.embedded import creation, state
from labkit.clusters.system import fallback_folders, processes, server_account, server_account_files
from labkit.errors import ClusterError

_UNFINISHED_FILE = ".unfinished_copy"
"""Marks a copy that may be deleted. The file is removed before any cluster.json names the copy."""
_PATH_VARIABLES = ("LABKIT_DATA", paths.CLUSTERS_VARIABLE, "PWD", "XDG_DATA_HOME", "HOME")


def is_named_after(servers: Path, folder: Path) -> bool:
    """Return whether `servers` was created for a cluster whose folder had exactly the path `folder`."""
    return servers.name == fallback_folders.name_fallback(folder / "servers")


def find_linked_creating_folder(servers: Path, folder: Path) -> Path | None:
    """Return the path that `servers` is named after, if it leads to `folder` through a symbolic link.

    Releases before 0.9.0 did not record that path, so this compares the hashes of the candidates.
    """
    for link in _list_candidate_links(folder):
        if folder.is_relative_to(target := os.path.realpath(link)):
            path = Path(os.path.realpath(link.parent), link.name, folder.relative_to(target))
            if is_named_after(servers, path):
                return path
    return None


def _list_candidate_links(folder: Path) -> list[Path]:
    """Return the symbolic links in the paths that labkit was started with, and those beside `folder`'s parents."""
    candidates: list[Path] = []
    for value in (sys.prefix, *(os.environ.get(name, "") for name in _PATH_VARIABLES)):
        with contextlib.suppress(OSError, RuntimeError):  # the current folder or the home folder does not exist
            path = Path(value).expanduser().absolute()
            candidates += [path, *path.parents]
    for parent in folder.parents:
        with contextlib.suppress(OSError):
            candidates += parent.iterdir()
    return list(filter(os.path.islink, candidates))


def record_creating_folder(path: Path) -> None:
    """Store in a cluster's folder the spelling of its path that the servers' folder is named after. Raises OSError."""
    files.write_atomically(path / state.CREATING_FOLDER_FILE, str(path))


def holds_data(servers: Path) -> bool:
    """Return whether a servers' folder has files, other than those of an unfinished copy."""
    return any(servers.glob("*")) and not (servers / _UNFINISHED_FILE).exists()


def choose_unused_folder(folder: Path) -> tuple[Path, Path]:
    """Return a servers' folder without data for the cluster in `folder`, and the path that it is named after.

    The usual name may hold the data of a cluster that had this path earlier. Another spelling of the same path, such
    as `clusters/lab/../lab`, has another hash, and still identifies the owner.
    """
    servers = server_account.choose_server_folder(folder / "servers", server_account.choose_server_account())
    while fallback_folders.is_fallback_folder(servers) and holds_data(servers):
        folder = folder / os.pardir / folder.name
        servers = servers.with_name(fallback_folders.name_fallback(folder / "servers"))
    return servers, folder


def delete_unfinished_copy(servers: Path) -> None:
    """Delete `servers` if it is an unfinished copy, and end the `cp` that a killed labkit may have left there."""
    if not holds_data(servers):
        with interrupts.defer_interrupts():  # the marker may be deleted before the other files
            server_account_files.kill_processes_and_delete_folder(servers)


@contextlib.contextmanager
def copy_stopped_servers(name: str, source: Path, target: Path, *, sync: bool) -> Iterator[None]:
    """Copy the files of cluster `name`, and keep the copy only if the with-block succeeds.

    With `sync`, flush the copy to disk. Raises ClusterError, OSError.
    """
    delete_unfinished_copy(target)
    before = _stat_files(source)
    startup_checks.check_disk_space(target, sum(size for size, _ in before.values()), f"a copy of {source}")
    try:
        target.mkdir(mode=0o711)
        (target / _UNFINISHED_FILE).touch()
        command = [*processes.COPY_COMMAND, f"{source}/.", str(target)]
        creation.run_programs([(f"cluster {name}", command, target)], server_account.get_current_account())
        # The lock of the cluster that owns `source` is in an unknown folder, so its servers can start at any time.
        if processes.find_processes_in_folder(source) or _stat_files(source) != before:
            raise ClusterError(
                f"the data of cluster {name} in {source} changed while labkit copied it",
                remedy=make_text_remedy("stop the cluster in the folder that uses this data, and try again"),
            )
        if sync:
            creation.fsync_paths([*_stat_files(target), target.parent])
        yield
        (target / _UNFINISHED_FILE).unlink()
        creation.fsync_paths([target])
    finally:
        delete_unfinished_copy(target)


def _stat_files(folder: Path) -> dict[Path, tuple[int, int]]:
    """Return the size and modification time of `folder`, and of every folder and regular file in it."""
    found = {}
    for parent, _, names in os.walk(folder):
        for path in (Path(parent, name) for name in (*names, os.curdir)):
            status = path.lstat()
            if stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode):
                found[path] = status.st_size, status.st_mtime_ns
    return found

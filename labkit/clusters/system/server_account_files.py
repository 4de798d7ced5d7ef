"""Folders and files that belong to the account that servers run as."""

import errno
import os
import shutil
import tempfile
from pathlib import Path
from typing import Any

from labkit.clusters.system import background_agents, processes
from labkit.clusters.system.server_account import ServerAccount
from labkit.errors import ClusterError


def create_private_node_folder(folder: Path, account: ServerAccount) -> None:
    """Create a node's folder, owned by `account` and private to it."""
    # Mode 0711 lets the servers' account pass through the parent folder, while only the owner can list it.
    if not folder.parent.exists():
        folder.parent.mkdir(parents=True)
        folder.parent.chmod(0o711)
    folder.mkdir(exist_ok=True)
    folder.chmod(0o700)
    account.chown(folder)


def write_secret(file: Path, text: str, account: ServerAccount) -> None:
    """Write `text` and a newline to a file that only `account` can read."""
    replace_file(file, text + "\n", account)


def _resolve_symlinks(file: Path, account: ServerAccount | None) -> Path:
    """Return the real path. Raise PermissionError if a link of the servers' account leads to another's file."""
    real = Path(os.path.realpath(file))
    if account and account.switch and (real if real.exists() else real.parent).stat().st_uid != account.uid:
        for path in (file, *file.parents):
            if path.is_symlink() and path.lstat().st_uid == account.uid:
                raise PermissionError(errno.EACCES, f"{path} is a link to a file of another user", str(file))
    return real


def replace_file(file: Path, content: str | bytes, account: ServerAccount | None, mode: int = 0o600) -> None:
    """Set a file's content, owner and mode in one step, so that a kill leaves the old file or the new one.

    A symlink stays, and its target is replaced. A file that cannot be replaced, such as a bind mount, is overwritten
    without being emptied first. Without `account`, the owner is labkit's own user. Raises OSError.
    """
    file, data = _resolve_symlinks(file, account), content.encode() if isinstance(content, str) else content
    previous = file.read_bytes() if file.exists() else None

    def write_and_close(descriptor: int) -> None:
        with os.fdopen(descriptor, "wb") as opened:
            os.fchmod(descriptor, mode)
            if account and account.switch:
                os.fchown(descriptor, account.uid, account.gid)
            if data != previous:
                opened.write(data)
                opened.truncate()
                if previous:
                    os.fsync(descriptor)

    if data != previous:
        try:
            # Base backups skip this prefix. NAME.tmp would collide with the temporary file of ALTER SYSTEM.
            descriptor, temporary = tempfile.mkstemp(prefix="pgsql_tmp.", dir=file.parent)
            try:
                write_and_close(descriptor)
                Path(temporary).replace(file)
                return
            finally:
                Path(temporary).unlink(missing_ok=True)
        except OSError as error:
            if previous is None or error.errno not in (errno.EBUSY, errno.EACCES, errno.EPERM, errno.EROFS):
                raise
    write_and_close(os.open(file, os.O_WRONLY))


def kill_processes_and_delete_folder(folder: Path) -> None:
    """Kill all agents and PostgreSQL processes in `folder`, which may hold several servers, and then delete it.

    Mount points are emptied, and stay.
    """
    if not folder.exists():
        return
    background_agents.kill_all_agents(folder)
    processes.kill_processes_in_folder(folder)
    _delete_except_mount_points(folder)


def delete_data_directory(folder: Path, account: ServerAccount) -> None:
    """Delete a data directory. Mount points and a symlinked data directory are only emptied. Raises ClusterError."""
    if not folder.exists():
        return
    if folder.is_symlink():  # `account` may have made the link, so follow it only with that account's rights
        _run_as(account, folder.parent, "find", f"{folder}/", "-mindepth", "1", "-delete")
        return
    try:
        _delete_except_mount_points(folder)
    except OSError as error:
        raise ClusterError(f"{folder} cannot be deleted: {error}", node=folder.parent.name) from error


def move_data_directory(source: Path, target: Path, account: ServerAccount) -> None:
    """Move a data directory to `target`, or into what `delete_data_directory` left of it. Raises ClusterError."""
    if not target.exists():
        source.rename(target)
        return
    try:
        # Copy PG_VERSION last: without it, an interrupted copy does not count as a data directory.
        entries = sorted(source.iterdir(), key=lambda entry: entry.name == "PG_VERSION")
        _run_as(account, source.parent, "cp", "-Rp", *map(str, entries[:-1]), str(target))
        _run_as(account, source.parent, "cp", "-p", str(entries[-1]), str(target))
    finally:
        shutil.rmtree(source, ignore_errors=True)


def _run_as(account: ServerAccount, node_folder: Path, *command: str) -> None:
    result = processes.run_as_server_account(command, account, node_folder)
    if result.returncode:
        reason = f"{command[0]} failed in the data directory"
        raise ClusterError(reason, node=node_folder.name, log_tail=result.stderr)


def _delete_except_mount_points(folder: Path) -> None:
    mount_points: list[Path] = []

    def handle_error(function: Any, name: str, details: Any) -> None:
        path, error = Path(name), details[1]
        if function is os.rmdir and error.errno == errno.EBUSY:  # unlike Path.is_mount(), this finds bind mounts too
            mount_points.append(path)
        elif path.name == "lost+found" and isinstance(error, PermissionError):
            path.rmdir()  # only root may list this folder
        elif not any(path in mount_point.parents for mount_point in mount_points):
            raise error

    shutil.rmtree(folder, onerror=handle_error)

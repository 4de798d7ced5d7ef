"""Snapshots of data directories. A restore copies only the files that changed, and deletes in the background."""

import contextlib
import itertools
import os
import shutil
import stat
import threading
import uuid
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from labkit.clusters.system.server_account import ServerAccount

_OLD_TIMESTAMPS = (1, 1)
"""The atime and mtime given to each file that matches its snapshot.

They lie far in the past, so that any later write changes the mtime, even with a coarse clock.
"""


class BackgroundDeletionFolder:
    """A trash folder: files are moved into it, and then deleted by a background thread.

    On some disks, deleting a thousand files takes seconds, while moving them within the file system takes almost no
    time. So the folder must be on the same file system as the files.
    """

    def __init__(self, folder: Path) -> None:
        self._folder, self._numbers = folder, itertools.count()
        self._deleters: list[threading.Thread] = []

    @contextlib.contextmanager
    def create_trash_subfolder(self) -> Iterator[Path]:
        """Yield a new folder to move files into. It is deleted in the background after the with-block."""
        folder = self._folder / str(next(self._numbers))
        folder.mkdir(mode=0o700, parents=True)
        try:
            yield folder
        finally:
            deleter = threading.Thread(target=shutil.rmtree, args=(folder, True), daemon=True)
            deleter.start()
            self._deleters = [*filter(threading.Thread.is_alive, self._deleters), deleter]

    def close(self) -> None:
        """Wait until all deletions have finished, so that the parent folder can be removed."""
        for deleter in self._deleters:
            deleter.join()


class FolderSnapshot:
    """A copy of `folders`, stored in the new folder `location`. Raises OSError.

    No process may use the folders while they are copied or restored.
    """

    def __init__(self, folders: Sequence[Path], location: Path, owner: ServerAccount) -> None:
        self.location, self._owner = location, owner
        self._copies = {folder: location / folder.name for folder in folders}
        self._unchanged: dict[str, tuple[int, ...]] = {}
        """File path -> the file's inode, size, times and mode when it last matched its saved copy."""
        location.mkdir(mode=0o700)
        for folder, copy in self._copies.items():
            shutil.copytree(folder, copy, symlinks=True, copy_function=self._copy_file)

    def restore(self, discarded: Path) -> None:
        """Restore the folders, moving new and changed files into `discarded`. Raises OSError."""
        for folder, copy in self._copies.items():
            self._restore_folder(str(copy), str(folder), discarded)

    def _copy_file(self, file: str, copy: str) -> None:
        shutil.copy(file, copy)
        self._record_file_fingerprint(file)

    def _record_file_fingerprint(self, file: str) -> None:
        os.utime(file, _OLD_TIMESTAMPS)
        self._unchanged[file] = _make_stat_fingerprint(os.lstat(file))

    # Paths are strings here: Path objects would double the time for the 4,000 files of three servers.
    def _restore_folder(self, copy: str, folder: str, discarded: Path) -> None:
        Path(folder).mkdir(exist_ok=True)
        shutil.copymode(copy, folder)
        self._owner.chown(Path(folder))
        with os.scandir(copy) as copies, os.scandir(folder) as entries:
            saved, current = {entry.name: entry for entry in copies}, list(entries)
        for entry in current:
            status, saved_entry = entry.stat(follow_symlinks=False), saved.get(entry.name)
            if self._unchanged.get(entry.path) == _make_stat_fingerprint(status):
                del saved[entry.name]
            elif not (stat.S_ISDIR(status.st_mode) and saved_entry and saved_entry.is_dir(follow_symlinks=False)):
                shutil.move(entry.path, discarded / uuid.uuid4().hex)  # a rename, unless `folder` is a mount point
        for name, saved_entry in saved.items():
            path = f"{folder}/{name}"
            if saved_entry.is_dir(follow_symlinks=False):
                self._restore_folder(saved_entry.path, path, discarded)
                continue
            shutil.copy(saved_entry, path, follow_symlinks=False)
            if not saved_entry.is_symlink():
                self._owner.chown(Path(path))
                self._record_file_fingerprint(path)


class SnapshotStore:
    """The snapshots of a cluster, stored in `folder`. Keeps the latest one per pytest scope, such as a module."""

    def __init__(self, folder: Path, trash: BackgroundDeletionFolder) -> None:
        self.scope: object = None
        """The scope of the next snapshot. The pytest plugin sets it to the session, module, class or test."""
        self._folder, self._trash = folder, trash
        self._by_scope: dict[object, FolderSnapshot] = {}

    @property
    def last(self) -> FolderSnapshot | None:
        return next(reversed(self._by_scope.values()), None)

    def take(self, folders: Sequence[Path], owner: ServerAccount) -> FolderSnapshot:
        """Take a snapshot of `folders`, which replaces the previous snapshot of the current pytest scope.

        Raises OSError, in which case all earlier snapshots are kept.
        """
        self._folder.mkdir(mode=0o700, exist_ok=True)
        location = self._folder / uuid.uuid4().hex
        try:
            snapshot = FolderSnapshot(folders, location, owner)
        except OSError:
            shutil.rmtree(location, ignore_errors=True)
            raise
        self.delete_except_scopes(self._by_scope.keys() - {self.scope})
        self._by_scope[self.scope] = snapshot
        return snapshot

    def delete_except_scopes(self, scopes: Collection[object]) -> bool:
        """Delete the snapshots of all pytest scopes except `scopes`, and return whether any was deleted."""
        others = [scope for scope in self._by_scope if scope not in scopes]
        for scope in others:
            with self._trash.create_trash_subfolder() as discarded:
                self._by_scope.pop(scope).location.rename(discarded / "snapshot")
        return bool(others)


def _make_stat_fingerprint(status: os.stat_result) -> tuple[int, ...]:
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_mode

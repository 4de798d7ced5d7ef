"""A copy of folders, and the way back to it: only what has changed since is copied again."""

from __future__ import annotations

import os
import shutil
import stat
import uuid
from collections.abc import Collection, Sequence
from pathlib import Path

from labkit.clusters.system.account import Account
from labkit.ha.temporary.trash import Trash

_LONG_AGO = (1, 1)
"""The time that files are given. With it a write shows, however coarse the clock of the file system is."""


class KeptFolders:
    """The `folders` as they are now, kept in the new folder `place`. Nothing may work in them while they are copied
    or restored. Raises OSError."""

    def __init__(self, folders: Sequence[Path], place: Path, owner: Account) -> None:
        self.place, self._owner = place, owner
        self._copies = {folder: place / folder.name for folder in folders}
        self._unchanged: dict[str, tuple[int, ...]] = {}
        """File -> its marks when it was last equal to its copy."""
        place.mkdir(mode=0o700)
        for folder, copy in self._copies.items():
            shutil.copytree(folder, copy, symlinks=True, copy_function=self._keep)

    def restore(self, bag: Path) -> None:
        """Make the folders what they were; what does not belong there is moved into `bag`. Raises OSError."""
        for folder, copy in self._copies.items():
            self._restore(str(copy), str(folder), bag)

    def _keep(self, file: str, copy: str) -> None:
        shutil.copy(file, copy)
        self._note(file)

    def _note(self, file: str) -> None:
        os.utime(file, _LONG_AGO)
        self._unchanged[file] = _marks(os.lstat(file))

    # Text in the place of Path, which would double the time for the 4,000 files of three servers.
    def _restore(self, copy: str, folder: str, bag: Path) -> None:
        Path(folder).mkdir(exist_ok=True)
        shutil.copymode(copy, folder)
        self._owner.give(Path(folder))
        with os.scandir(copy) as copies, os.scandir(folder) as entries:
            kept, there = {each.name: each for each in copies}, list(entries)
        for entry in there:
            found, wanted = entry.stat(follow_symlinks=False), kept.get(entry.name)
            if self._unchanged.get(entry.path) == _marks(found):
                del kept[entry.name]
            elif not (stat.S_ISDIR(found.st_mode) and wanted and wanted.is_dir(follow_symlinks=False)):
                Path(entry).rename(bag / uuid.uuid4().hex)
        for name, wanted in kept.items():
            path = f"{folder}/{name}"
            if wanted.is_dir(follow_symlinks=False):
                self._restore(wanted.path, path, bag)
                continue
            shutil.copy(wanted, path, follow_symlinks=False)
            if not wanted.is_symlink():
                self._owner.give(Path(path))
                self._note(path)


class Snapshots:
    """The snapshots of a cluster, kept in `folder`: the last that each taker has taken."""

    def __init__(self, folder: Path, trash: Trash) -> None:
        self.taker: object = None
        """Whose the next snapshot is. The pytest plugin names the session, module, class or test."""
        self._folder, self._trash = folder, trash
        self._kept: dict[object, KeptFolders] = {}

    @property
    def last(self) -> KeptFolders | None:
        return next(reversed(self._kept.values()), None)

    def take(self, folders: Sequence[Path], owner: Account) -> None:
        """Take a snapshot for the current `taker`. Raises OSError; the earlier ones then stay."""
        self._folder.mkdir(mode=0o700, exist_ok=True)
        place = self._folder / uuid.uuid4().hex
        try:
            taken = KeptFolders(folders, place, owner)
        except OSError:
            shutil.rmtree(place, ignore_errors=True)
            raise
        self.keep_only(self._kept.keys() - {self.taker})
        self._kept[self.taker] = taken

    def keep_only(self, takers: Collection[object]) -> bool:
        """Delete those of all other takers; whether there were any."""
        others = [taker for taker in self._kept if taker not in takers]
        for taker in others:
            with self._trash.bag() as bag:
                self._kept.pop(taker).place.rename(bag / "snapshot")
        return bool(others)


def _marks(found: os.stat_result) -> tuple[int, ...]:
    return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns, found.st_mode

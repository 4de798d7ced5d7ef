"""The folders that labkit writes to are for their user alone: who can open a lock can hold it."""

from __future__ import annotations

import contextlib
import os
import stat
import sys
from pathlib import Path

from labkit._internal import paths
from labkit._internal.progress import notice

_WRITTEN = ("runs", "clusters", "docker", "attach", "balancers", "cache", "site", "checks.jsonl")


def private(folder: Path) -> None:
    """Make a folder of the data folder if it is missing, and close to other users all that labkit has written there.

    The data folder itself is closed unless it holds other things too, as a checkout's or a home folder does. What
    cannot be made is reported by whoever writes there next.
    """
    data = paths.data()
    with contextlib.suppress(OSError):
        is_new = not data.exists()
        folder.mkdir(parents=True, exist_ok=True)
        if is_new and data == paths.users_data():
            with contextlib.redirect_stdout(sys.stderr):
                notice(f"labkit keeps your runs and clusters in {data}; LABKIT_DATA names another folder")
        if not hasattr(os, "geteuid"):  # Windows, where labkit only reads runs, has no such modes
            return
        there = list(data.iterdir())
        written = [path for path in there if path.name in _WRITTEN]
        for path in [*written, data] if written == there else written:
            # Root's servers run as another user, who must get through to them, and can list nothing on the way.
            _narrow(path, 0o711 if os.geteuid() == 0 and path in (data, paths.clusters()) else 0o700)
        for lock in paths.clusters().glob(".*.lock"):
            _narrow(lock, 0o600)


def _narrow(path: Path, most: int) -> None:
    with contextlib.suppress(OSError):
        found = path.lstat()
        if stat.S_ISLNK(found.st_mode):  # the owner chose where it leads, and who may read there
            return
        if found.st_uid == os.geteuid() and found.st_mode & 0o777 & ~most:
            path.chmod(stat.S_IMODE(found.st_mode) & most)

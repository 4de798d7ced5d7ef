"""Permissions that keep other users out of labkit's data folders.

Any user who can open one of labkit's lock files could hold the lock, and so block labkit.
"""

import contextlib
import os
import stat
import tempfile
from pathlib import Path

from labkit._internal import paths
from labkit._internal.notices import print_notice
from labkit._internal.remedies import make_env_variable_remedy
from labkit.errors import ProviderUnavailable

_LABKIT_ENTRIES = ("runs", "clusters", "docker", "attach", "compose", "balancers", "cache", "site", "checks.jsonl")


def create_private_folder(folder: Path) -> None:
    """Create `folder` inside labkit's data folder ($LABKIT_DATA), and make all of labkit's files there private.

    The data folder itself may be a checkout or a home folder, so it is made private only if it holds nothing but
    labkit's files. Errors are ignored: the next write to the folder reports them.
    """
    data = paths.data_folder()
    with contextlib.suppress(OSError):
        is_new = not data.exists()
        folder.mkdir(parents=True, exist_ok=True)
        if is_new and data == paths.user_data_folder():
            print_notice(
                f"labkit keeps your runs and clusters in {data}; set LABKIT_DATA to use another folder", stderr=True
            )
        _hide_from_git(data)
        if not hasattr(os, "geteuid"):  # Windows has no POSIX permissions; labkit only reads runs there
            return
        entries = [path for path in data.iterdir() if path.name != ".gitignore"]
        own_entries = [path for path in entries if path.name in _LABKIT_ENTRIES]
        for path in [*own_entries, data] if own_entries == entries else own_entries:
            # If labkit runs as root, the servers' user must be able to traverse these folders, but not to list them.
            _restrict_mode(path, 0o711 if os.geteuid() == 0 and path in (data, paths.clusters_folder()) else 0o700)
        for lock in paths.clusters_folder().glob(".*.lock"):
            _restrict_mode(lock, 0o600)


def _hide_from_git(data: Path) -> None:
    """Make Git ignore labkit's entries, which can hold passwords. A .gitignore of the user's stays unchanged."""
    rules = "".join(f"/{name}\n" for name in (*_LABKIT_ENTRIES, "reports")).encode()
    with contextlib.suppress(OSError), (data / ".gitignore").open("xb") as file:
        file.write(rules)
    with contextlib.suppress(OSError):
        for name in _LABKIT_ENTRIES if rules not in (data / ".gitignore").read_bytes() else ():
            with contextlib.suppress(OSError), (data / name / ".gitignore").open("xb") as file:
                file.write(b"*\n")


def check_permissions_can_be_set(folder: Path) -> None:
    """Raise ProviderUnavailable if chmod cannot give a new folder in `folder` the mode 0700, which PostgreSQL requires.

    `folder` need not exist yet. If it is not writable, nothing is raised: the next write to it reports that.
    """
    existing = next(path for path in (folder, *folder.absolute().parents) if os.path.isdir(path))  # noqa: PTH112
    with contextlib.suppress(OSError), tempfile.TemporaryDirectory(prefix=".labkit-", dir=existing) as probe:
        try:
            Path(probe).chmod(0o700)
        except OSError as error:
            result = f"fails: {error.strerror}"
        else:
            if (mode := Path(probe).stat().st_mode & 0o777) == 0o700:
                return
            result = f"leaves the mode at {mode:o}"
        raise ProviderUnavailable(
            f"permissions cannot be set in {existing} (chmod 700 {result}), and PostgreSQL needs a private data "
            "directory. Windows drives in WSL2, such as /mnt/c, have this limit, as do FAT disks and some shares",
            remedy=make_env_variable_remedy("LABKIT_DATA", "a folder on a Linux file system, such as ~/labkit-data"),
        )


def _restrict_mode(path: Path, max_mode: int) -> None:
    with contextlib.suppress(OSError):
        status = path.lstat()
        if stat.S_ISLNK(status.st_mode):  # do not chmod through a symlink: the user manages its target
            return
        if status.st_uid == os.geteuid() and status.st_mode & 0o777 & ~max_mode:
            path.chmod(stat.S_IMODE(status.st_mode) & max_mode)

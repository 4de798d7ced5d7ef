"""Atomic writes and lock files, used for everything that labkit stores on disk."""

import contextlib
import errno
import hashlib
import os
import shutil
import time
from collections.abc import Callable, Iterator
from importlib.util import find_spec
from pathlib import Path

from labkit._internal import paths
from labkit._internal.missing_packages import NEEDS_POSIX
from labkit._internal.remedies import make_env_variable_remedy
from labkit.errors import BadInput, LabkitError

MIRRORED_LOCKS = ".locks"  # a subfolder of the clusters' folder
_RETRY_INTERVAL_S = 0.05
HAS_LOCKS = find_spec("fcntl") is not None  # Windows lacks fcntl; labkit only reads runs there.
_NOT_INHERITED: set[int] = set()
"""The file descriptors, of locks and pipes, that a forked child must not keep open.

Otherwise the child would hold the lock or pipe after this process has ended.
"""


def is_disk_full(error: OSError) -> bool:
    """Return whether the file system, or the user's quota, has run out of blocks or inodes."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


@contextlib.contextmanager
def suppress_disk_full() -> Iterator[None]:
    """Leave the with-block without an error if a write finds the disk full."""
    try:
        yield
    except OSError as error:
        if not is_disk_full(error):
            raise


def write_atomically(file: Path, content: str | bytes, *, mode: int = 0o666, durable: bool = True) -> None:
    """Replace a file's content atomically: a reader sees the old or the new content, never a partial write.

    Text is written as UTF-8. The file is created with the permissions `mode`, less the umask. With `durable`, the data
    is fsynced before the rename, so that the write is atomic even if the machine crashes. If OSError is raised, the
    file is unchanged.
    """
    temporary = file.with_name(f"{file.name}.tmp")
    temporary.unlink(missing_ok=True)  # A killed process may have left this file, with another mode.
    try:
        with os.fdopen(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as opened:
            opened.write(content.encode() if isinstance(content, str) else content)
            if durable:
                opened.flush()
                os.fsync(opened.fileno())
        temporary.replace(file)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise


@contextlib.contextmanager
def create_folder_atomically(folder: Path, description: str) -> Iterator[Path]:
    """Yield a temporary folder to fill, and rename it to `folder` on success, so that no partial folder appears.

    `description` names the content in error messages. Raises BadInput if `folder` exists or cannot be created.
    """
    temporary = folder.with_name(f"{folder.name}.tmp")
    try:
        if folder.exists():
            raise FileExistsError(errno.EEXIST, "it exists")
        folder.parent.mkdir(parents=True, exist_ok=True)
        shutil.rmtree(temporary, ignore_errors=True)  # A killed process may have left this folder behind.
        temporary.mkdir(mode=0o700)
    except OSError as error:
        raise BadInput(f"{folder} cannot become {description}: {error.strerror}") from error
    try:
        yield temporary
        temporary.rename(folder)
    except BaseException:
        shutil.rmtree(temporary, ignore_errors=True)
        raise


def read_tail(file: Path, lines: int) -> str:
    """Return the last lines of a log, or "" if the file is missing. At most 400 bytes per requested line are read."""
    try:
        with file.open("rb") as opened:
            opened.seek(0, 2)
            opened.seek(max(0, opened.tell() - 400 * lines))
            return "\n".join(opened.read().decode("utf-8", "replace").splitlines()[-lines:])
    except FileNotFoundError:
        return ""


@contextlib.contextmanager
def hold_lock(
    file: Path,
    refusal: Callable[[str], LabkitError],
    deadline_s: float = 0.0,
    holder: str = "",
    *,
    even_if_disk_full: bool = False,
    shared: bool = False,
) -> Iterator[None]:
    """Hold an exclusive flock on `file`, creating its folder if needed. The lock is released even if the process dies.

    If another process still holds the lock after `deadline_s` seconds, raises the error that `refusal(pid)` returns.
    The pid is `unknown` if the holder has not written it yet. If that process gave a description of itself as `holder`,
    `refusal` gets the description instead. Raises LabkitError if the folder is not writable.

    `even_if_disk_full` is for stopping and deleting, which must need no free space. On a full disk, the lock is then
    held without its holder's name. A lock file that cannot even be created has no holder, and is skipped.

    A `shared` lock excludes only exclusive ones, and `is_locked` does not report it.

    Never delete the lock file: one process could lock the deleted file while another locks a new file of that name.
    """
    if not HAS_LOCKS:
        raise LabkitError(NEEDS_POSIX)
    deadline = time.monotonic() + deadline_s
    with contextlib.ExitStack() as opened:
        descriptors = []
        for path in _list_lock_files(file):
            if (descriptor := _open_lock_file(path, even_if_disk_full)) is None:
                continue
            descriptors.append(descriptor)
            opened.callback(os.close, descriptor)
            opened.enter_context(drop_descriptor_on_fork(descriptor))
            while not _try_flock(descriptor, shared=shared):
                if time.monotonic() >= deadline:
                    raise refusal(os.pread(descriptors[0], 1000, 0).decode(errors="replace").strip() or "unknown")
                time.sleep(_RETRY_INTERVAL_S)
        if descriptors:
            with suppress_disk_full() if even_if_disk_full else contextlib.nullcontext():
                os.ftruncate(descriptors[0], 0)
                os.pwrite(descriptors[0], f"{holder or os.getpid()}\n".encode(errors="replace"), 0)
        yield


def _open_lock_file(file: Path, even_if_disk_full: bool) -> int | None:
    """Open or create a lock file. With `even_if_disk_full`, return None if there is no room for a new one."""
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        return os.open(file, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    except OSError as error:
        if even_if_disk_full and is_disk_full(error) and not file.exists():
            return None
        remedy = make_env_variable_remedy("LABKIT_DATA", "a writable folder")
        raise LabkitError(f"the folder {file.parent} cannot be used ({error.strerror})", remedy=remedy) from error


def _list_lock_files(file: Path) -> list[Path]:
    """Return `file`, and its mirror in the clusters' folder if that was moved, as it is in the lab's container.

    On a folder that Docker Desktop shares from macOS, two processes can both get an exclusive flock. A volume is safe.
    `file` itself is still locked, to exclude the processes that do not know the mirror.
    """
    if not os.environ.get(paths.CLUSTERS_VARIABLE):
        return [file]
    clusters, resolved = paths.clusters_folder(), file.parent.resolve() / file.name
    mirrors = clusters / MIRRORED_LOCKS
    is_writable = os.access(mirrors if os.path.lexists(mirrors) else clusters, os.W_OK)
    if not is_writable or resolved.is_relative_to(clusters):
        return [file]
    return [file, mirrors / hashlib.sha256(bytes(resolved)).hexdigest()]


def is_locked(file: Path) -> bool:
    """Return whether a process holds the lock; False if the file is missing or is a symlink."""
    return HAS_LOCKS and not file.is_symlink() and any(map(_has_exclusive_flock, _list_lock_files(file)))


def _has_exclusive_flock(file: Path) -> bool:
    try:
        descriptor = os.open(file, os.O_RDONLY | os.O_NONBLOCK)
    except FileNotFoundError:
        return False
    try:
        return not _try_flock(descriptor, shared=True)
    finally:
        os.close(descriptor)


def _try_flock(descriptor: int, *, shared: bool = False) -> bool:
    import fcntl

    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


@contextlib.contextmanager
def drop_descriptor_on_fork(descriptor: int) -> Iterator[None]:
    """Keep a child that is forked inside the with-block from holding `descriptor` open: it gets /dev/null instead."""
    _NOT_INHERITED.add(descriptor)
    try:
        yield
    finally:
        _NOT_INHERITED.discard(descriptor)


def _drop_descriptors_after_fork() -> None:
    # Redirect each descriptor to /dev/null instead of closing it. A closed descriptor's number could be reused for
    # another file, which the code that owned the descriptor would later close by mistake.
    while _NOT_INHERITED:
        null = os.open(os.devnull, os.O_RDWR)
        os.dup2(null, _NOT_INHERITED.pop(), inheritable=False)
        os.close(null)


if hasattr(os, "register_at_fork"):  # Windows does not fork
    os.register_at_fork(after_in_child=_drop_descriptors_after_fork)

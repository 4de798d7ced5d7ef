"""Files that are replaced whole, and files that are locks, for everything that labkit keeps on disk."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import time
from collections.abc import Callable, Iterator
from importlib.util import find_spec
from pathlib import Path

from labkit._internal import forks
from labkit._internal.remedies import setting
from labkit.errors import BadInput, LabkitError

_BETWEEN_TRIES_S = 0.05
HAS_LOCKS = find_spec("fcntl") is not None  # Windows has none: it reads runs, and drives none


def replace(file: Path, content: str | bytes, *, mode: int = 0o666, durable: bool = True) -> None:
    """Put `content` (text as UTF-8) in the place of what `file` holds; a reader finds the old or the new, never a part.

    `mode` holds from the first moment, less the process's umask. `durable`: on disk before the name points to it, so
    that a crash of the machine leaves one of the two as well. Raises OSError; the file is then what it was.
    """
    fresh = file.with_name(f"{file.name}.tmp")
    fresh.unlink(missing_ok=True)  # of a process that was killed here; its mode may be another
    try:
        with os.fdopen(os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as opened:
            opened.write(content.encode() if isinstance(content, str) else content)
            if durable:
                opened.flush()
                os.fsync(opened.fileno())
        fresh.replace(file)
    except BaseException:
        fresh.unlink(missing_ok=True)
        raise


@contextlib.contextmanager
def new_folder(folder: Path, what: str) -> Iterator[Path]:
    """A folder to fill, which gets its name at the end: there is all of it, or nothing. Raises BadInput if it exists
    or cannot be made."""
    fresh = folder.with_name(f"{folder.name}.tmp")
    try:
        if folder.exists():
            raise FileExistsError(errno.EEXIST, "it exists")
        folder.parent.mkdir(parents=True, exist_ok=True)
        shutil.rmtree(fresh, ignore_errors=True)  # of a process that was killed here
        fresh.mkdir(mode=0o700)
    except OSError as error:
        raise BadInput(f"{folder} cannot become {what}: {error.strerror}") from error
    try:
        yield fresh
        fresh.rename(folder)
    except BaseException:
        shutil.rmtree(fresh, ignore_errors=True)
        raise


def tail(file: Path, lines: int) -> str:
    """The last lines of a log, read from its last `400 * lines` bytes; empty if there is no such file."""
    try:
        with file.open("rb") as opened:
            opened.seek(0, 2)
            opened.seek(max(0, opened.tell() - 400 * lines))
            return "\n".join(opened.read().decode("utf-8", "replace").splitlines()[-lines:])
    except FileNotFoundError:
        return ""


@contextlib.contextmanager
def locked(file: Path, refusal: Callable[[str], LabkitError], deadline_s: float = 0.0) -> Iterator[None]:
    """Hold the lock `file` for this process, however that ends; its folder is made if it is missing.

    Raises what `refusal` makes of the holder's process id (`unknown` if it has not written it yet) when another one
    still holds it at the deadline, and LabkitError if the folder cannot be written to. The file stays: deleting it
    could let two processes hold two files of one name.
    """
    if not HAS_LOCKS:
        raise LabkitError("this needs Linux or macOS; on this system labkit reads and analyses runs")
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(file, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    except OSError as error:
        helps = setting("LABKIT_DATA", "a folder that can be written to")
        raise LabkitError(f"the folder {file.parent} cannot be used ({error.strerror})", remedy=helps) from error
    try:
        give_up = time.monotonic() + deadline_s
        while not _taken(descriptor):
            if time.monotonic() >= give_up:
                raise refusal(os.pread(descriptor, 32, 0).decode().strip() or "unknown")
            time.sleep(_BETWEEN_TRIES_S)
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)
        with forks.not_inherited(descriptor):
            yield
    finally:
        os.close(descriptor)


def is_locked(file: Path) -> bool:
    """Whether a process holds the lock; false if there is no such file, or a link in its place."""
    if not HAS_LOCKS or file.is_symlink():
        return False
    try:
        descriptor = os.open(file, os.O_RDONLY | os.O_NONBLOCK)
    except FileNotFoundError:
        return False
    try:
        return not _taken(descriptor, shared=True)
    finally:
        os.close(descriptor)


def _taken(descriptor: int, *, shared: bool = False) -> bool:
    import fcntl

    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True

"""What a killed server leaves of shared memory, a System V segment and files in /dev/shm, and how it is given back.

A server that starts again in the same data directory takes it over. Without one nobody does, and the kernel has room
for so many segments only (`kernel.shmmni`, 4,096): then no server starts any more. The same holds of the semaphore that
each pg_autoctl has for its log (lock_utils.c).
"""

from __future__ import annotations

import contextlib
import ctypes
import struct
from collections.abc import Collection
from pathlib import Path

_LINE = 6  # of postmaster.pid, from 0: key and id of the segment (LOCK_FILE_LINE_SHMEM_KEY, miscadmin.h)
_IPC_RMID, _IPC_PRIVATE = 0, 0
_SHM_RDONLY = 0o10000
_SEGMENTS = Path("/proc/sysvipc/shm")
_HEADER = struct.Struct("@iiNNI")  # PGShmemHeader (pg_shmem.h), as far as the handle of the control segment
_CONTROL = struct.Struct("@III0N")  # dsm_control_header (dsm.c): magic, items in use, items in all
_ITEM = struct.Struct("@IINNP?0N")  # dsm_control_item: handle, references, …
_HEADER_MAGIC, _CONTROL_MAGIC = 679834894, 0x9A503D32


def release(data: Path) -> None:
    """Remove the memory of the killed server of a data directory, if it is still there and nobody uses it.

    It is taken for that server's only if key, id and the process that made it are those of postmaster.pid. Does
    nothing where the kernel does not list its segments, as on macOS.
    """
    key, number, pid = _recorded(data)
    for its_key, its_number, creator, attached in _segments() or []:
        if creator == pid and not attached and (its_key, its_number) == (key, number):
            for file in _files(number):
                file.unlink(missing_ok=True)
            ctypes.CDLL(None).shmctl(number, _IPC_RMID, None)


def _files(number: int) -> list[Path]:
    """A dead server's files in /dev/shm, found as its next start would: its segment names one, which lists the others.

    None where these are not laid out as in PostgreSQL 14 to 19.
    """
    system = ctypes.CDLL(None)
    system.shmat.restype = ctypes.c_ssize_t
    if (address := system.shmat(number, None, _SHM_RDONLY)) == -1:
        return []
    magic, *_, handle = _HEADER.unpack(ctypes.string_at(address, _HEADER.size))
    system.shmdt(ctypes.c_void_p(address))
    with contextlib.suppress(OSError, struct.error):
        control = Path(f"/dev/shm/PostgreSQL.{handle}")
        content = control.read_bytes()
        its_magic, used, room = _CONTROL.unpack_from(content)
        items = list(_ITEM.iter_unpack(content[_CONTROL.size :]))
        if (magic, its_magic, room) == (_HEADER_MAGIC, _CONTROL_MAGIC, len(items)):
            return [*(control.with_suffix(f".{each}") for each, references, *_ in items[:used] if references), control]
    return []


def in_use(data: Path) -> bool:
    """Whether a process may still work in a data directory, as PostgreSQL finds out before it starts there: it has the
    memory of the server that postmaster.pid names. True where the kernel does not list its segments."""
    key, number, _ = _recorded(data)
    there = _segments()
    return there is None or any(each[:2] == (key, number) and each[3] for each in there)


def release_private(pids: Collection[int]) -> None:
    """Remove the segments that killed processes had made for themselves and their children: 130 MB of Pgpool-II."""
    for key, number, creator, attached in _segments() or []:
        if key == _IPC_PRIVATE and creator in pids and not attached:
            ctypes.CDLL(None).shmctl(number, _IPC_RMID, None)


def _recorded(data: Path) -> tuple[int, int, int]:
    """Key and id of the segment, and the pid, of postmaster.pid; zeros without a whole one: the server was stopped in
    good order, or cut off before it had a segment."""
    try:
        lines = (data / "postmaster.pid").read_text(encoding="utf-8").splitlines()
        key, number = map(int, lines[_LINE].split())
        # The kernel prints the same 32 bits of the key with another sign. The server of initdb negates its pid.
        return key % 2**32, number, abs(int(lines[0]))
    except (OSError, ValueError, IndexError):
        return 0, 0, 0


def _segments() -> list[tuple[int, int, int, int]] | None:
    """Of each: its key, its id, the process that made it, how many use it; None where the kernel does not list them."""
    try:
        listed = _SEGMENTS.read_text(encoding="utf-8").splitlines()[1:]
    except OSError:  # not Linux
        return None
    rows = ([int(field) for field in line.split()[:7]] for line in listed)
    return [(key % 2**32, number, creator, attached) for key, number, _, _, creator, _, attached in rows]


def release_semaphore(folder: Path, pid: int) -> None:
    """Remove the semaphore of a pg_autoctl that was killed in `folder`, and its pid file, which would keep another from
    starting once the number is some other process's. Does nothing for any other program."""
    for pid_file in folder.glob("run/pg_autoctl/**/pg_autoctl.pid"):
        with contextlib.suppress(OSError, ValueError, IndexError):
            lines = pid_file.read_text(encoding="utf-8").splitlines()
            if int(lines[0]) == pid:
                ctypes.CDLL(None).semctl(int(lines[4]), 0, _IPC_RMID)
                pid_file.unlink()

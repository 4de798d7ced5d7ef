"""Free the shared memory of a killed server: its System V segment and its dynamic shared memory (POSIX objects).

PostgreSQL frees them only at a shutdown, or at the next start in the same data directory (sysv_shmem.c). The kernel
allows 4,096 segments on Linux and 32 on macOS, for the whole machine. Once they are used up, no server can start.
"""

import _posixshmem  # shm_open(3) as in multiprocessing.shared_memory, but without its resource tracker process
import contextlib
import ctypes
import mmap
import os
import re
import struct
import subprocess
import sys
from collections.abc import Callable, Collection, Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

from labkit.clusters.system import external_commands, owner_access, procfs

_PROC_SEGMENTS = Path("/proc/sysvipc/shm")
_SHMEM_KEY_LINE = 6  # zero-based line of postmaster.pid with the key and id (LOCK_FILE_LINE_SHMEM_KEY)
_IPC_RMID, _IPC_STAT, _IPC_PRIVATE = 0, 2, 0
_SHM_RDONLY = 0o10000
_SHMID_DS = {"linux": "=I76xI4xQ", "darwin": "=20xI12xIH"}
"""The offsets of the key, shm_cpid and shm_nattch in struct shmid_ds (sys/shm.h), on 64-bit systems."""
_HEADER = struct.Struct("@iiNNI")  # struct PGShmemHeader (pg_shmem.h), up to its field dsm_control
_CONTROL = struct.Struct("@III0N")  # dsm_control_header (dsm.c): magic, items in use, capacity
_ITEM = struct.Struct("@IINNP?0N")  # dsm_control_item (dsm.c): a segment's handle, its reference count, …
_HEADER_MAGIC, _CONTROL_MAGIC = 679834894, 0x9A503D32
_LIBC = ctypes.CDLL(None)
_LIBC.shmat.restype = ctypes.c_ssize_t


class _SysVSegment(NamedTuple):
    id: int
    key: int
    creator: int
    attached: int


def release_server_segments(data: Path) -> None:
    """Free the shared memory that a dead server left behind. `data` is its data directory.

    The kernel reuses segment ids and pids. A segment is therefore removed only if its key, its id and its creator's pid
    all match postmaster.pid, and no process is attached to it.
    """
    if (segment := _find_recorded_segment(data)) and not segment.attached:
        _remove_segment(segment.id)


def count_attached_processes(data: Path) -> int:
    """Return how many processes are attached to the segment that postmaster.pid names; 0 if that is unknown."""
    segment = _find_recorded_segment(data)
    return segment.attached if segment else 0


def is_segment_in_use(data: Path) -> bool:
    """Return whether any process is still attached to the shared memory segment that postmaster.pid names.

    PostgreSQL makes the same check before it starts. Return True on a system whose segments cannot be inspected.
    """
    return count_attached_processes(data) > 0 or sys.platform not in _SHMID_DS


@contextlib.contextmanager
def release_after_kill(pids: Collection[int]) -> Iterator[None]:
    """Free the shared memory segments that the processes `pids` created, after the with-block has killed them.

    This needs no postmaster.pid, which is missing if the data directory was deleted under a running server.
    """
    in_use = [segment for segment in _list_segments() if segment.creator in pids and segment.attached]
    yield
    for segment in in_use:
        if _stat_segment(segment.id) == segment._replace(attached=0):
            _remove_segment(segment.id)


def remove_ipc_private_segments(pids: Collection[int]) -> None:
    """Remove the IPC_PRIVATE shared memory that the killed processes `pids` created. Pgpool-II leaves 130 MB of it."""
    for segment in _list_segments():
        if segment.key == _IPC_PRIVATE and segment.creator in pids and not segment.attached:
            _call_as_segment_owner(segment.id, partial(_LIBC.shmctl, segment.id, _IPC_RMID, None))


def _find_recorded_segment(data: Path) -> _SysVSegment | None:
    """Return the segment that postmaster.pid records, if it still exists and was created by that postmaster."""
    try:
        lines = (data / "postmaster.pid").read_text(encoding="utf-8").splitlines()
        key, segment_id = map(int, lines[_SHMEM_KEY_LINE].split())
        pid = abs(int(lines[0]))  # a single-user server, such as initdb's, negates its pid
    except OSError, ValueError, IndexError:  # the server shut down cleanly, or died before it had a segment
        return None
    segment = _stat_segment(segment_id)
    # Compare only the low 32 bits of the key: postmaster.pid has it sign-extended to 64 bits.
    return segment if segment and (segment.key, segment.creator) == (key % 2**32, pid) else None


def _stat_segment(segment_id: int) -> _SysVSegment | None:
    """Return the result of shmctl(IPC_STAT); None if the segment does not exist or may not be read."""
    layout, result = _SHMID_DS.get(sys.platform), ctypes.create_string_buffer(256)
    stat = partial(_LIBC.shmctl, segment_id, _IPC_STAT, result)
    if layout is None or not 0 <= segment_id < 2**31 or (stat() and _call_as_segment_owner(segment_id, stat)):
        return None
    return _SysVSegment(segment_id, *struct.unpack_from(layout, result))


def _call_as_segment_owner(segment_id: int, function: Callable[[], int]) -> int:
    """Call `function` as the segment's owner if labkit is root, which may lack CAP_IPC_OWNER and CAP_SYS_ADMIN."""
    rows: list[list[str]] = []
    if owner_access.can_change_user():
        with contextlib.suppress(OSError):
            rows = [line.split() for line in _PROC_SEGMENTS.read_text("utf-8").splitlines()[1:]]
    # The columns are: key, shmid, perms, size, cpid, lpid, nattch, uid, gid, and more.
    owner = next((row[7:9] for row in rows if int(row[1]) == segment_id), None)
    return owner_access.call_as_user(int(owner[0]), int(owner[1]), function) if owner else function()


def _list_segments() -> list[_SysVSegment]:
    """List the segments that this user may read. Without /proc, ipcs(1) provides their ids."""
    try:
        listing = (
            _PROC_SEGMENTS.read_text("utf-8")
            if procfs.HAS_PROCFS
            else external_commands.run_and_capture("ipcs", "-m").stdout
        )
    except OSError, subprocess.SubprocessError:
        return []
    # The id is the second column. The first is the key on Linux, and the letter m on macOS.
    ids = re.findall(r"(?m)^ *(?:m|-?\d\w*) +(\d+) ", listing)
    return [segment for segment_id in ids if (segment := _stat_segment(int(segment_id)))]


def _remove_segment(segment_id: int) -> None:
    def remove() -> int:
        for handle in _list_dynamic_segment_handles(segment_id):
            with contextlib.suppress(OSError):
                _posixshmem.shm_unlink(f"/PostgreSQL.{handle}")
        return int(_LIBC.shmctl(segment_id, _IPC_RMID, None))

    _call_as_segment_owner(segment_id, remove)


def _list_dynamic_segment_handles(segment_id: int) -> list[int]:
    """List the handles of a dead server's dynamic shared memory (DSM), starting from its System V segment.

    The System V segment's header points to the DSM control segment, which lists all other DSM segments. Return an empty
    list if either has a different layout than in PostgreSQL 14 to 19.
    """
    if (address := _LIBC.shmat(segment_id, None, _SHM_RDONLY)) == -1:
        return []
    magic, *_, control = _HEADER.unpack(ctypes.string_at(address, _HEADER.size))
    _LIBC.shmdt(ctypes.c_void_p(address))
    with contextlib.suppress(OSError, ValueError, struct.error):
        content = _read_posix_object(f"/PostgreSQL.{control}")
        control_magic, used, capacity = _CONTROL.unpack_from(content)
        padding = len(content) - _CONTROL.size - capacity * _ITEM.size  # macOS rounds the size up to whole pages
        if (magic, control_magic) == (_HEADER_MAGIC, _CONTROL_MAGIC) and 0 <= padding < mmap.PAGESIZE:
            items = _ITEM.iter_unpack(content[_CONTROL.size :][: used * _ITEM.size])
            return [*(handle for handle, references, *_ in items if references), control]
    return []


def _read_posix_object(name: str) -> bytes:
    """Read a POSIX shared memory object through mmap: macOS has no /dev/shm, and refuses read(2) on such an object."""
    descriptor = _posixshmem.shm_open(name, os.O_RDONLY)
    try:
        with mmap.mmap(descriptor, os.fstat(descriptor).st_size, access=mmap.ACCESS_READ) as mapped:
            return mapped[:]
    finally:
        os.close(descriptor)


def release_pg_autoctl_semaphore(folder: Path, pid: int) -> None:
    """Remove the semaphore and pid file of a pg_autoctl that was killed in `folder`; ignore any other program.

    A stale pid file would keep the next pg_autoctl from starting once its pid is reused.
    """
    for pid_file in folder.glob("run/pg_autoctl/**/pg_autoctl.pid"):
        with contextlib.suppress(OSError, ValueError, IndexError):
            lines = pid_file.read_text(encoding="utf-8").splitlines()
            if int(lines[0]) == pid:
                owner = pid_file.stat()
                owner_access.call_as_user(
                    owner.st_uid, owner.st_gid, partial(_LIBC.semctl, int(lines[4]), 0, _IPC_RMID)
                )
                pid_file.unlink()

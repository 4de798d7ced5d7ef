"""Access to the servers' processes and shared memory for a root user that lacks the capabilities for it.

In an ordinary container, root has neither CAP_SYS_PTRACE nor CAP_IPC_OWNER. It then cannot read `cwd`, `environ`, `fd`,
`io` or `maps` in /proc for another user's process, nor inspect that user's System V shared memory. The owner needs no
capability for any of this, and root may change to the owner's account, as it does to start a server.
"""

import ctypes
import os
import sys
import threading
from collections.abc import Callable

import psutil

from labkit._internal.missing_packages import refuse_import_on_windows

refuse_import_on_windows(__name__)


_IS_64_BIT_LINUX = sys.platform == "linux" and sys.maxsize > 2**32
_SETRESUID = {"x86_64": 117, "aarch64": 147}.get(os.uname().machine) if _IS_64_BIT_LINUX else None
"""The number of the system call. The C library's wrapper would change the user of every thread (nptl(7))."""
_GET_DUMPABLE, _SET_DUMPABLE = 3, 4  # prctl(2)
_UNCHANGED = -1
_LIBC = ctypes.PyDLL(None)  # keeps the GIL, which takes longer to get back than these calls last
_LOCK = threading.Lock()
_DUMPABLE_BY_THREAD: dict[int, int] = {}
"""For each thread that runs as another user, the process's dumpable flag from before any thread changed its user.

Changing the user clears that flag, which would hide this process's own files in /proc from other labkit processes.
"""


def can_change_user() -> bool:
    """Return whether `call_as_user` would try to change the user."""
    return _SETRESUID is not None and os.geteuid() == 0


def call_as_user[T](uid: int, gid: int, function: Callable[[], T]) -> T:
    """Call `function` with this thread's effective user set to `uid`; if that is not possible, as the current user."""
    if not can_change_user():
        return function()
    thread, own_gid = threading.get_ident(), os.getegid()
    with _LOCK:
        dumpable = _DUMPABLE_BY_THREAD[thread] = max([_LIBC.prctl(_GET_DUMPABLE), *_DUMPABLE_BY_THREAD.values()])
    try:
        _LIBC.setfsgid(gid)
        _LIBC.syscall(_SETRESUID, _UNCHANGED, uid, _UNCHANGED)
        return function()
    finally:
        try:  # Ctrl-C may be raised after any call
            _LIBC.syscall(_SETRESUID, _UNCHANGED, 0, _UNCHANGED)
        finally:
            _LIBC.setfsgid(own_gid)
            with _LOCK:
                _LIBC.prctl(_SET_DUMPABLE, ctypes.c_ulong(dumpable))
                _DUMPABLE_BY_THREAD.pop(thread, None)


def retry_as_owner[T](pid: int, read: Callable[[], T]) -> T:
    """Call `read`, which inspects the process `pid`. If access is denied, call it again as the process's owner.

    Raises the errors of `read`, and OSError if the process has exited.
    """
    try:
        return read()
    except PermissionError, psutil.AccessDenied:
        if not can_change_user() or (owner := os.stat(f"/proc/{pid}")).st_uid == 0:  # noqa: PTH116  (a Path is slower)
            raise
    return call_as_user(owner.st_uid, owner.st_gid, read)

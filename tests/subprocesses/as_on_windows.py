"""`python as_on_windows.py SCRIPT`: run SCRIPT without the modules and functions that Python lacks on Windows.

This is only an imitation: paths and third-party packages behave as on this system.
"""

import ctypes
import functools
import importlib
import os
import runpy
import signal
import sys
import time
import warnings
from collections.abc import Callable
from importlib.machinery import BuiltinImporter, PathFinder
from typing import Any

MODULES = {"_posixshmem", "fcntl", "grp", "pwd", "resource", "termios", "uvloop"}
NAMES = {
    os: "O_ASYNC O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK O_PATH chown fchmod fchown fork getegid geteuid getgid"
    " getloadavg getpgid getuid killpg pread pwrite sched_getaffinity setsid statvfs sysconf uname",
    signal: "SIGALRM SIGCHLD SIGCONT SIGHUP SIGKILL SIGPIPE SIGQUIT SIGSTOP SIGUSR1 SIGUSR2 pthread_sigmask",
    time: "CLOCK_MONOTONIC clock_gettime clock_gettime_ns tzset",
}
# Import these before hiding anything: they detect the real platform, and would use other APIs on Windows.
FIRST = ("asyncio", "psutil", "subprocess", "pandas", "matplotlib.font_manager")


def _hiding(find: Callable[..., Any]) -> Callable[..., Any]:
    return lambda name, *where: None if name in MODULES else find(name, *where)


def _without_dir_fd(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def called(*arguments: Any, **named: Any) -> Any:
        if any("dir_fd" in name for name in named) and sys._getframe(1).f_globals["__name__"].startswith("labkit"):
            raise NotImplementedError("dir_fd unavailable on this platform")
        return function(*arguments, **named)

    return called


def _without_own_process(load: Callable[..., None]) -> Callable[..., None]:
    def called(library: ctypes.CDLL, name: str | None, *arguments: Any, **named: Any) -> None:
        if name is None and sys._getframe(1).f_globals["__name__"].startswith("labkit"):
            raise TypeError("argument of type 'NoneType' is not iterable")
        load(library, name, *arguments, **named)

    return called


def imitate() -> None:
    for name in FIRST:
        importlib.import_module(name)
    for name in MODULES:
        sys.modules.pop(name, None)
    for finder in (BuiltinImporter, PathFinder):
        finder.find_spec = _hiding(finder.find_spec)
    for function in os.supports_dir_fd:
        setattr(os, function.__name__, _without_dir_fd(function))
    for module, names in NAMES.items():
        for name in names.split():
            vars(module).pop(name, None)
    del os.stat_result.st_blocks
    ctypes.CDLL.__init__ = _without_own_process(ctypes.CDLL.__init__)
    # On Windows, files and pipes do not default to UTF-8. Python warns with -X warn_default_encoding.
    warnings.filterwarnings("ignore", category=EncodingWarning)
    warnings.filterwarnings("error", category=EncodingWarning, module="labkit")
    sys.stdout.reconfigure(encoding="cp1252")


if __name__ == "__main__":
    imitate()
    sys.argv = sys.argv[1:]
    runpy.run_path(sys.argv[0], run_name="__main__")

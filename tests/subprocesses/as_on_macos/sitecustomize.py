"""With this folder on PYTHONPATH, labkit, its tests and notebook cells see macOS instead of Linux: see .ci/as-on-macos.

They find `sys.platform == "darwin"`, no /proc or /sys, no Linux-only functions, and only those parts of psutil that an
unprivileged user has on macOS. The kernel, PostgreSQL, third-party packages and `python -I` still behave as on Linux.
"""

import errno
import os
import select
import socket
import sys
from collections.abc import Callable
from types import ModuleType, SimpleNamespace
from typing import Any

_PROJECT = __file__.rsplit("/", 4)[0]
_OWN_FOLDERS = tuple(f"{_PROJECT}/{folder}/" for folder in ("labkit", "pytest_labkit", "tests"))
# These files parse a structure of the real kernel. test_shared_memory.py simulates the structure of macOS itself.
_EXEMPT_FILES = ("shared_memory.py", "sitecustomize.py")
_LINUX_ONLY = {
    os: "O_PATH pidfd_open pipe2 posix_fadvise sched_getaffinity sched_getparam sched_getscheduler sched_setaffinity",
    select: "epoll",
    socket: "AF_NETLINK SO_PEERCRED TCP_KEEPIDLE TCP_USER_TIMEOUT",
}


def _is_called_by_project() -> bool:
    """Return whether the calling function was called by labkit, a test or a cell, directly or through pathlib."""
    frame = sys._getframe(1).f_back
    while frame and "/pathlib" in frame.f_code.co_filename:
        frame = frame.f_back
    file = frame.f_code.co_filename if frame else ""
    return (file.startswith(_OWN_FOLDERS) or "/ipykernel_" in file) and not file.endswith(_EXEMPT_FILES)


class _SimulatedAttribute:
    """A module attribute that has another value for the project, or is missing if that value is None."""

    def __init__(self, name: str, value: str | None) -> None:
        self.name, self.value = name, value

    def __get__(self, module: ModuleType, owner: type) -> Any:
        value = self.value if _is_called_by_project() else vars(module).get(self.name)
        if value is None:
            raise AttributeError(self.name)
        return value

    def __set__(self, module: ModuleType, value: Any) -> None:
        vars(module)[self.name] = value

    def __delete__(self, module: ModuleType) -> None:
        del vars(module)[self.name]


class _SimulatedModule(ModuleType):
    """Defines `__getattr__`, without which Python 3.15 optimizes a repeated lookup to bypass `_SimulatedAttribute`."""

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")


def _simulate_attributes(module: ModuleType, values: dict[str, str | None]) -> None:
    attributes = {name: _SimulatedAttribute(name, value) for name, value in values.items()}
    module.__class__ = type("module", (_SimulatedModule,), attributes)


def _hide_kernel_files(event: str, arguments: tuple[Any, ...]) -> None:
    if event not in {"open", "os.listdir", "os.scandir"}:
        return
    if f"{arguments[0]!s}/".startswith(("/proc/", "/sys/")) and _is_called_by_project():
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])


def _restrict_psutil() -> None:
    """Remove what psutil/_psosx.py lacks, and deny what needs root on macOS."""
    try:
        import psutil
    except ImportError:  # another Python than labkit's
        return

    def filter_result(owner: object, name: str, convert: Callable[[Any], Any]) -> None:
        original = getattr(owner, name)

        def call(*arguments: Any, **options: Any) -> Any:
            result = original(*arguments, **options)
            return convert(result) if _is_called_by_project() else result

        vars(call).update(vars(original))  # Process.oneshot() uses the function's attributes
        setattr(owner, name, call)

    def keep_fields(names: str) -> Callable[[Any], Any]:
        return lambda result: SimpleNamespace(**{name: getattr(result, name) for name in names.split()})

    def deny(_: object) -> None:
        raise psutil.AccessDenied

    for name in ("io_counters", "memory_maps"):
        delattr(psutil.Process, name)
    filter_result(psutil.Process, "memory_info", keep_fields("rss vms"))
    filter_result(psutil.Process, "memory_full_info", deny)
    filter_result(psutil.Process, "cpu_times", lambda times: times._replace(children_user=0.0, children_system=0.0))
    filter_result(psutil, "virtual_memory", keep_fields("total available percent used free active inactive"))
    filter_result(psutil, "net_connections", deny)


if __name__ == "sitecustomize":
    _restrict_psutil()
    _simulate_attributes(sys, {"platform": "darwin"})
    for _module, _names in _LINUX_ONLY.items():
        _simulate_attributes(_module, dict.fromkeys(_names.split()))
    sys.addaudithook(_hide_kernel_files)

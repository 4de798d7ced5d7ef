"""Whether this process is a Jupyter kernel, and whether a person, a job or a report is running its cells."""

import contextlib
import sys
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

_IN_REPORT = ContextVar("in_report", default=False)


def is_interactive_notebook() -> bool:
    """Return whether a person is using this notebook. papermill and nbconvert run their kernels without stdin."""
    return kernel_accepts_input() and not is_executing_report()


def is_unattended_notebook() -> bool:
    """Return whether this is a notebook cell that runs unattended. It is False in a script."""
    return is_executing_report() or (get_ipython_kernel() is not None and not kernel_accepts_input())


def is_executing_report() -> bool:
    """Return whether labkit itself is executing the current cell, as it does for a report."""
    return _IN_REPORT.get()


@contextlib.contextmanager
def mark_report_executing() -> Iterator[None]:
    """Make `is_executing_report()` true inside the with-block."""
    token = _IN_REPORT.set(True)
    try:
        yield
    finally:
        _IN_REPORT.reset(token)


def get_kernel_shell() -> Any:
    """Return IPython's shell if this process is a Jupyter kernel; otherwise None."""
    return None if get_ipython_kernel() is None else sys.modules["IPython"].get_ipython()


def get_ipython_kernel() -> Any:
    return getattr(sys.modules["IPython"].get_ipython(), "kernel", None) if "IPython" in sys.modules else None


def kernel_accepts_input() -> bool:
    """Return whether this kernel is handling an interactive request: one that allows stdin, or a widget message."""
    request = kernel.get_parent() if (kernel := get_ipython_kernel()) else {}
    return bool(request.get("content", {}).get("allow_stdin")) or request.get("msg_type") == "comm_msg"

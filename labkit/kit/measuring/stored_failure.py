"""The reason that a failed run stores. The exception may come from the caller's with-block, and hold users' data."""

from labkit._internal import error_text, interrupts
from labkit._internal.log_values import omit_values_from_reason
from labkit.errors import BadInput, LabkitError


def describe_failure(error: BaseException) -> str:
    """Return an exception's type, and its message if labkit knows which parts of it can be users' data.

    BadInput quotes its input, or a backend's response. The traceback shows every message in full.
    """
    name = type(error).__name__
    if isinstance(error, KeyboardInterrupt):
        return interrupts.describe_interrupt(error)
    if isinstance(error, LabkitError) and not isinstance(error, BadInput):
        text = error_text.format_error(error, with_log=not error.node)  # A node's log may hold any load's secrets.
        return f"{name}: {omit_values_from_reason(text, error)}"
    if isinstance(error, OSError) and error.errno:  # The errors of HTTP clients have none.
        return f"{name}: {error}"
    return f"{name} (its message may hold users' data, so only the traceback has it)"

"""The limit on open files. Its usual soft value, 1,024 on Linux and 256 on macOS, is too low for a load test."""

import contextlib
from importlib.util import find_spec


def raise_open_file_limit() -> None:
    """Raise the soft RLIMIT_NOFILE of this process and its future children as far as the system allows."""
    if find_spec("resource"):  # Windows lacks it
        import resource

        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        for wanted in (2**20, 65_536, 24_576, 10_240):  # macOS reports a hard limit that it does not grant
            with contextlib.suppress(ValueError, OSError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(wanted, hard)), hard))
                return

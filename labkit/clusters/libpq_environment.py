"""Isolation of labkit's own connections from the PG* environment variables.

libpq takes every keyword that a connection string omits from these variables, which are meant for the user's own
programs.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

from psycopg import pq

SERVICE_VARIABLE = "PGSERVICE"
_UNREPORTED_DEFAULTS = {"sslcertmode": "allow", "min_protocol_version": "3.0", "max_protocol_version": "3.0"}
"""Defaults of the keywords for which libpq reports no default and rejects an empty value."""


def builtin_defaults() -> dict[str, str]:
    """Return libpq's built-in default for each keyword that is set by a PG* variable or by the PGSERVICE entry."""
    if not any(name.startswith("PG") for name in list(os.environ)):
        return {}
    changed = {
        option.keyword.decode(): (option.compiled or b"").decode()
        for option in pq.Conninfo.get_defaults()
        if option.val != option.compiled and option.keyword != b"service"
    }
    return {name: value or _UNREPORTED_DEFAULTS.get(name, "") for name, value in changed.items()}


@contextlib.contextmanager
def hide_pgservice() -> Iterator[None]:
    """Hide PGSERVICE from libpq: no keyword overrides it, and an undefined service makes every connection fail.

    The variable is hidden from other threads too, so use this only around a call that does not block.
    """
    os.unsetenv(SERVICE_VARIABLE)
    try:
        yield
    finally:
        if (service := os.environ.get(SERVICE_VARIABLE)) is not None:
            os.putenv(SERVICE_VARIABLE, service)

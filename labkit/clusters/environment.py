"""libpq takes what a connection string leaves open from PG* variables. Those are meant for the user's own programs."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

from psycopg import pq

SERVICE = "PGSERVICE"
_NEVER_EMPTY = {"sslcertmode": "allow", "min_protocol_version": "3.0", "max_protocol_version": "3.0"}
"""libpq reports no default for these, and refuses an empty value."""


def overruled() -> dict[str, str]:
    """libpq's own default for each keyword that a variable sets, or the service that one names."""
    if not any(name.startswith("PG") for name in list(os.environ)):
        return {}
    changed = {
        option.keyword.decode(): (option.compiled or b"").decode()
        for option in pq.Conninfo.get_defaults()
        if option.val != option.compiled and option.keyword != b"service"
    }
    return {name: value or _NEVER_EMPTY.get(name, "") for name, value in changed.items()}


@contextlib.contextmanager
def without_service() -> Iterator[None]:
    """Hide PGSERVICE from libpq: no keyword overrules it, and one that is not defined fails every connection.

    Other threads miss it too, so this is only for a call that does not wait.
    """
    os.unsetenv(SERVICE)
    try:
        yield
    finally:
        if (service := os.environ.get(SERVICE)) is not None:
            os.putenv(SERVICE, service)

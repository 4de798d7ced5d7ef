"""Diagnosis of a replica that cannot stream because its replication password is missing or wrong.

No view shows why a WAL receiver fails to connect, so the cause comes from the replica's log, if that is in English.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from typing import TYPE_CHECKING

from labkit._internal.remedies import make_text_remedy
from labkit.clusters.logs.node_log import read_raw_tail
from labkit.errors import WaitTimeout

if TYPE_CHECKING:
    from labkit.clusters.node import Node

NO_PASSWORD = "no password supplied"
"""libpq's error if pg_hba.conf demands a password, and the client has none."""
_WRONG_PASSWORD = "password authentication failed"
_CONNECTION_FAILURE = "could not connect to the primary server"
_OUTDATES_EARLIER_FAILURES = re.compile(
    'started streaming WAL|entering standby mode|parameter "primary_conninfo" changed'
)
_LOG_LINES = 200


def describe_password_failure(libpq_error: str) -> str:
    """Explain an error of a replication connection that the password has caused; "" for any other error."""
    if NO_PASSWORD in libpq_error:
        return f"the upstream demands a replication password, and the replica has none ({NO_PASSWORD})"
    if _WRONG_PASSWORD in libpq_error:
        return f"the upstream rejects the replication password ({_WRONG_PASSWORD})"
    return ""


def read_connection_failure(replica: Node) -> str:
    """Return the unmasked log line of the WAL receiver's latest attempt to connect, if it failed; otherwise ""."""
    for line in reversed(read_raw_tail(replica, _LOG_LINES).splitlines()):
        if _CONNECTION_FAILURE in line:
            return line
        if _OUTDATES_EARLIER_FAILURES.search(line):
            break
    return ""


def describe_password_edit(replica: Node) -> str:
    """Return the edit that gives `replica` a valid replication password."""
    if replica._passfile is not None:  # labkit has chosen the role and its password
        return (
            "if the password of labkit_replication was changed, with ALTER ROLE or in "
            f"{replica._passfile}, restore the one in `.primary().conninfo('replication')`"
        )
    return (
        "append the keyword `password`, with the replication role's password, to primary_conninfo with "
        f"`.node({replica.name!r}).configure()` (if the role has none, set one with ALTER ROLE on the primary)"
    )


@contextlib.contextmanager
def explain_password_on_timeout(replica: Node, upstream: Node) -> Iterator[None]:
    """Add the cause and its remedy to a WaitTimeout, if the password keeps `replica` from streaming."""
    try:
        yield
    except WaitTimeout as error:
        if cause := describe_password_failure(read_connection_failure(replica)):
            retry = f"call `.node({replica.name!r}).repoint({upstream.name!r})`"
            error.reason += f": {cause}"
            error.remedies = (make_text_remedy(f"{describe_password_edit(replica)}; then {retry}"),)
        raise

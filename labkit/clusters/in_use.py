"""Which job uses a table of labkit's on servers of others. Jobs may run on several machines, so the servers keep it.

A job holds an advisory lock, whose keys are the table and what the job needs in it. Such a lock is not replicated, but
outlasts a promotion: it is held on every server that may become the primary.
"""

from __future__ import annotations

import contextlib
import secrets
import threading
from collections.abc import Iterator, Sequence

import psycopg

from labkit._internal.remedies import advice
from labkit.clusters.node import Node
from labkit.clusters.sql import Connection
from labkit.errors import ClusterError, Declined

_TABLE = "hashtext(concat('labkit ', current_schema(), '.', %(table)s::text))"
_CONTENT = "hashtext(%(content)s::text)"
_LOCK = f"SELECT pg_advisory_lock_shared({_TABLE}, {_CONTENT})"
_OTHERS = f"""
SELECT pid FROM pg_locks JOIN pg_database ON pg_database.oid = database
WHERE locktype = 'advisory' AND datname = current_database() AND objsubid = 2
  AND classid = {_TABLE}::oid AND objid <> {_CONTENT}::oid"""
_AGAIN_S = 0.5
_ENDED_S = 0.5


def check_free(connection: Connection, table: str, content: str = "") -> None:
    """Raises Declined if a job uses the table, unless with this content."""
    if row := connection.execute(_OTHERS, {"table": table, "content": content}).fetchone():
        where = f"server process {row[0]} on {connection.info.host}:{connection.info.port}"
        helps = [advice("wait until it ends"), advice("attach another database")]
        raise Declined(f"another job of labkit uses the table {table} now ({where})", remedy=helps)


@contextlib.contextmanager
def using(nodes: Sequence[Node], table: str, content: str = "") -> Iterator[None]:
    """Keep other jobs off a table, but for those that name the same `content`. It takes a connection to each node.

    Raises Declined if another job uses it, ClusterError.
    """
    keys = {"table": table, "content": content or secrets.token_hex(8)}
    over, holders = threading.Event(), []
    try:
        for node in nodes:
            connection = node.connect()
            try:
                connection.execute(_LOCK, keys)
                check_free(connection, **keys)
            except BaseException as error:
                connection.close()
                if isinstance(error, psycopg.Error):
                    raise ClusterError(str(error).strip(), node=node.name) from error
                raise
            holders.append(threading.Thread(target=_hold, args=(node, connection, keys, over), daemon=True))
            holders[-1].start()
        yield
    finally:
        over.set()
        for holder in holders:
            holder.join(_ENDED_S)  # its server may hang


def _hold(node: Node, connection: Connection, keys: dict[str, str], over: threading.Event) -> None:
    """Take the lock again and again: a server may restart, or end sessions that are idle."""
    while not over.wait(_AGAIN_S):
        with contextlib.suppress(psycopg.Error, ClusterError):
            if connection.closed:
                connection = node.connect()
            connection.execute(_LOCK, keys)
    with contextlib.suppress(psycopg.Error):
        connection.execute("SELECT pg_advisory_unlock_all()")  # closing does not wait until the server has let go
    connection.close()

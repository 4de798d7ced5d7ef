"""Safeguards for the tables that labkit creates: an ownership comment, and advisory locks between concurrent jobs.

labkit marks each table that it creates with a comment, and never drops a table that it did not create.

A job, such as an experiment, reserves a table with an advisory lock. A lock file would not do, because jobs on the same
attached servers may run on different machines. The lock's two keys are hashes of the table's name and of a description
of the rows that the job needs. Advisory locks are not replicated, so the job takes the lock on every server that may
become the primary. A lock on a replica survives that replica's promotion.
"""

import contextlib
import secrets
import threading
from collections.abc import Iterator, Sequence

import psycopg
from psycopg.sql import SQL, Composable, Identifier, Literal

from labkit._internal.remedies import make_text_remedy
from labkit.clusters.node import Node
from labkit.clusters.sql import Connection, fetch_row
from labkit.errors import ClusterError, Declined

_OWNERSHIP_COMMENT = "made by labkit"
_UNMARKED_TABLE_COLUMNS = {
    "users": (
        "id uuid, first_name text, second_name text, birthdate date, biography text, city text, password_hash text"
    ),
    "labkit_dataset": "spec text, seeded_at timestamp with time zone",
    "appended": "key bigint, payload text",
    "replication_lesson": "id bigint, filling text",
}
"""The column lists by which labkit recognizes its own tables if they lack the ownership comment.

A table named `users` is recognized only if the table `labkit_dataset` exists too.
"""
_IS_MARKED = SQL("""(
SELECT starts_with(coalesce(obj_description(found, 'pg_class'), ''), {mark})
       OR ({table} <> 'users' OR to_regclass('labkit_dataset') IS NOT NULL) AND coalesce({unmarked} = (
           SELECT string_agg(concat(attname, ' ', format_type(atttypid, atttypmod)), ', ' ORDER BY attnum)
           FROM pg_attribute WHERE attrelid = found AND attnum > 0 AND NOT attisdropped), false)
FROM to_regclass({table}) AS found WHERE found IS NOT NULL)""")
_TABLE_KEY = "hashtext(concat('labkit ', current_schema(), '.', %(table)s::text))"
_CONTENT_KEY = "hashtext(%(content)s::text)"
_LOCK = f"SELECT pg_advisory_lock_shared({_TABLE_KEY}, {_CONTENT_KEY})"
_OTHER_LOCK_HOLDERS = f"""
SELECT pid FROM pg_locks JOIN pg_database ON pg_database.oid = database
WHERE locktype = 'advisory' AND datname = current_database() AND objsubid = 2
  AND classid = {_TABLE_KEY}::oid AND objid <> {_CONTENT_KEY}::oid"""
_RELOCK_INTERVAL_S = 0.5
_JOIN_TIMEOUT_S = 0.5


def mark_as_created_by_labkit(connection: Connection, table: str, description: str) -> None:
    """Set the comment that marks `table` as created by labkit, followed by a description of its content."""
    comment = Literal(f"{_OWNERSHIP_COMMENT}: {description}")
    connection.execute(SQL("COMMENT ON TABLE {} IS {}").format(Identifier(table), comment))


def build_created_by_labkit_sql(table: str) -> Composable:
    """Return an SQL expression for whether labkit created `table`; it is NULL if the table does not exist."""
    return _IS_MARKED.format(mark=_OWNERSHIP_COMMENT, unmarked=_UNMARKED_TABLE_COLUMNS.get(table), table=table)


def is_created_by_labkit(connection: Connection, table: str) -> bool | None:
    """Return whether labkit created `table`; None if the table does not exist."""
    marked: bool | None = fetch_row(connection, SQL("SELECT {}").format(build_created_by_labkit_sql(table)))[0]
    return marked


def check_replaceable(connection: Connection, table: str) -> None:
    """Raise Declined if `table` exists and is the user's own, so that labkit must not replace it.

    labkit may replace its own tables, and those that labkit_setup.made lists as created by a workload's `setup` script.
    """
    if is_created_by_labkit(connection, table) is False and not _is_created_by_setup(connection, table):
        remedies = [
            make_text_remedy("rename it"),
            make_text_remedy("use another cluster, or a database for labkit alone"),
        ]
        raise Declined(f"the table `{table}` was not made by labkit, so labkit will not replace it", remedy=remedies)


def _is_created_by_setup(connection: Connection, table: str) -> bool:
    if connection.execute("SELECT to_regclass('labkit_setup.made')").fetchone() == (None,):
        return False
    query = "SELECT FROM labkit_setup.made WHERE classid = 'pg_class'::regclass AND objid = to_regclass(%s)"
    return connection.execute(query, [table]).rowcount > 0


def check_not_reserved(connection: Connection, table: str, content: str = "") -> None:
    """Raise Declined if another labkit job has reserved `table`.

    `content` describes the rows that the caller needs. A job that reserved the table for the same rows is no conflict.
    """
    if row := connection.execute(_OTHER_LOCK_HOLDERS, {"table": table, "content": content}).fetchone():
        where = f"server process {row[0]} on {connection.info.host}:{connection.info.port}"
        remedies = [make_text_remedy("wait until it ends"), make_text_remedy("attach another database")]
        raise Declined(f"another job of labkit uses the table {table} now ({where})", remedy=remedies)


@contextlib.contextmanager
def reserve_table(nodes: Sequence[Node], table: str, content: str = "") -> Iterator[None]:
    """Reserve `table` for the with-block, with an advisory lock on each node.

    `content` describes the rows that the caller needs. Jobs that pass the same non-empty `content` may share the table.
    Uses one connection per node. Raises Declined if another job has reserved the table, and ClusterError if a server
    fails.
    """
    keys = {"table": table, "content": content or secrets.token_hex(8)}
    released, holders = threading.Event(), []
    try:
        for node in nodes:
            connection = node.connect()
            try:
                connection.execute(_LOCK, keys)
                check_not_reserved(connection, **keys)
            except BaseException as error:
                connection.close()
                if isinstance(error, psycopg.Error):
                    raise ClusterError(str(error).strip(), node=node.name) from error
                raise
            holders.append(threading.Thread(target=_hold_lock, args=(node, connection, keys, released), daemon=True))
            holders[-1].start()
        yield
    finally:
        released.set()
        for holder in holders:
            holder.join(_JOIN_TIMEOUT_S)  # with a timeout, because the thread may be waiting for a hung server


def _hold_lock(node: Node, connection: Connection, keys: dict[str, str], released: threading.Event) -> None:
    """Retake the advisory lock periodically until released: a server may restart, or terminate idle sessions."""
    while not released.wait(_RELOCK_INTERVAL_S):
        with contextlib.suppress(psycopg.Error, ClusterError):
            if connection.closed:
                connection = node.connect()
            connection.execute(_LOCK, keys)
    with contextlib.suppress(psycopg.Error):
        # Unlock explicitly, because close() returns before the server has released the session's locks.
        connection.execute("SELECT pg_advisory_unlock_all()")
    connection.close()

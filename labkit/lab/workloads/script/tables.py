"""Runs a file that makes tables. On labkit's servers it replaces what such a file made before."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from typing import Final

import psycopg

from labkit.checkers.expectations import NAME
from labkit.errors import BadInput, ClusterError
from labkit.lab.cluster import sql
from labkit.lab.cluster.node import Node
from labkit.lab.workloads.script.commands import Script, Statement
from labkit.progress import notice
from labkit.remedies import Remedy, advice

_PART: Final = rf'(?:(?:{NAME}|\$)++|"(?:[^"]|"")+")'
_CATALOGS: Final = {
    **dict.fromkeys(("table", "view", "sequence", "index"), "pg_class"),
    **dict.fromkeys(("type", "domain"), "pg_type"),
    **dict.fromkeys(("function", "procedure"), "pg_proc"),
    "schema": "pg_namespace",
    "extension": "pg_extension",
}
_CREATES: Final = re.compile(
    rf"""create\s+(?:(?:unlogged|materialized|unique)\s+)?(?P<kind>{"|".join(_CATALOGS)})\s+(?:concurrently\s+)?+
      (?!if\s+not\s+exists\b|on\b)(?P<name>{_PART}(?:\.{_PART})?)""",
    re.IGNORECASE | re.VERBOSE,
)
_TABLES: Final = """
SELECT oid, oid::regclass::text FROM pg_class
WHERE relkind IN ('r', 'm', 'p') AND NOT relispartition AND relpersistence <> 't' AND pg_has_role(relowner, 'USAGE')"""
_OBJECTS: Final = """
SELECT tableoid, oid, relname, relnamespace FROM pg_catalog.pg_class
UNION ALL SELECT tableoid, oid, typname, typnamespace FROM pg_catalog.pg_type
UNION ALL SELECT tableoid, oid, proname, pronamespace FROM pg_catalog.pg_proc
UNION ALL SELECT tableoid, oid, nspname, NULL FROM pg_catalog.pg_namespace
UNION ALL SELECT tableoid, oid, extname, NULL FROM pg_catalog.pg_extension"""
_MADE_BEFORE: Final = f"""
SELECT upper(called.type), called.identity
FROM ({_OBJECTS}) AS objects (classid, objid, name, space) JOIN labkit_setup.made USING (classid, objid)
     LEFT JOIN pg_namespace ON pg_namespace.oid = space,
     parse_ident(%s) AS parts, pg_identify_object(classid, objid, 0) AS called
WHERE classid = %s::regclass AND objects.name = parts[cardinality(parts)]::name
  AND (space IS NULL OR nspname = coalesce(parts[cardinality(parts) - 1], current_schema()))"""
_EXISTS: Final = ("42P06", "42P07", "42710", "42723")
"""SQLSTATEs: a schema, a table, another object, a function is there already."""


def make_tables(script: Script, primary: Node, *, owned: bool) -> None:
    """Run its statements, let the load use what they made, and collect statistics: autovacuum would do so in the middle
    of the load. `owned`: the servers are labkit's. Raises BadInput, ClusterError.
    """
    with primary.session() as connection:
        before = set(connection.execute(_TABLES))
        with _noted(connection) if owned else contextlib.nullcontext():
            _run(script, primary, replaces=owned)
        if owned:
            sql.grant_rows_everywhere(connection)
            connection.execute("VACUUM ANALYZE")
        elif made := ", ".join(name for _, name in sorted(set(connection.execute(_TABLES)) - before)):
            connection.execute(f"ANALYZE {made}".encode())


@contextlib.contextmanager
def _noted(connection: sql.Connection) -> Iterator[None]:
    """Note what is made meanwhile, also by a file that fails half way. What people made by hand is never dropped."""
    connection.execute("CREATE SCHEMA IF NOT EXISTS labkit_setup")
    connection.execute("CREATE TABLE IF NOT EXISTS labkit_setup.made (classid oid, objid oid)")
    connection.execute("GRANT USAGE ON SCHEMA labkit_setup TO PUBLIC")  # a file may SET ROLE
    connection.execute("GRANT SELECT ON labkit_setup.made TO PUBLIC")
    objects = f"SELECT tableoid, oid FROM ({_OBJECTS}) AS objects"
    connection.execute(f"CREATE TEMPORARY TABLE before (classid, objid) AS {objects}")
    try:
        yield
    finally:
        with contextlib.suppress(psycopg.Error):  # it would hide why the file failed
            connection.execute(f"INSERT INTO labkit_setup.made {objects} EXCEPT TABLE before")


def _run(script: Script, primary: Node, *, replaces: bool) -> None:
    """Each statement by itself, in a session of their own: a dump changes its settings."""
    with primary.session(client_encoding="UTF8") as connection:
        for step in script.statements:
            try:
                if replaces:
                    _make_room(step, connection)
                if step.rows is None:
                    connection.execute(step.sql.encode())
                else:
                    with connection.cursor().copy(step.sql.encode()) as copy:
                        copy.write(step.rows.encode())
            except psycopg.Error as error:
                said = " ".join(str(error.diag.message_primary or error).split())
                place = f"{script.name}:{step.place(error.diag.statement_position)}"
                raise ClusterError(f"setup: {place}: {said}", node=primary.name, remedy=_helps(step, error)) from error
        if connection.info.transaction_status != psycopg.pq.TransactionStatus.IDLE:
            raise BadInput(f"setup: {script.name} ends within a transaction, which is undone; end it with COMMIT")


def _make_room(step: Statement, connection: sql.Connection) -> None:
    """Drop what the statement creates, if an earlier setup made it."""
    if creates := _CREATES.match(step.sql, step.first):
        found = connection.execute(_MADE_BEFORE, [creates["name"], _CATALOGS[creates["kind"].lower()]])
        for kind, name in found.fetchall():
            notice(f"setup replaces {kind.lower()} {name}, which an earlier setup made, and drops what depends on it")
            connection.execute(f"DROP {kind} {name} CASCADE".encode())


def _helps(step: Statement, error: psycopg.Error) -> list[Remedy]:
    if error.sqlstate in _EXISTS:
        return [
            advice("use what is there: give `setup` the value none"),
            advice("have it made again: begin the file with DROP … IF EXISTS"),
        ]
    if error.sqlstate in ("42704", "42501") and re.search(r"\b(?:OWNER TO|GRANT|REVOKE)\b", step.sql):
        return [advice("leave roles out of the file: pg_dump does so with --no-owner --no-privileges")]
    return []

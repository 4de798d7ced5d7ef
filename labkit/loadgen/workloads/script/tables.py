"""Runs a file that makes tables. On labkit's servers it replaces what such a file made before."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
from collections.abc import Iterable, Iterator, Set
from typing import Final

import psycopg

from labkit._internal.progress import notice
from labkit._internal.remedies import Remedy, advice, setting
from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, Declined, WaitTimeout
from labkit.loadgen.workloads.script.commands import Script, Statement
from labkit.results.checkers.expectations import NAME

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
_KEEPS: Final = re.compile(
    rf"create\s+(?:(?:unlogged\s+)?table|materialized\s+view)\s+if\s+not\s+exists\s+({_PART}(?:\.{_PART})?)",
    re.IGNORECASE,
)
_NO_EXTENSION: Final = re.compile(r'extension "([^"]+)" is not available|extension control file ".*?([^/]+)\.control"')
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
SELECT called.type, called.identity
FROM ({_OBJECTS}) AS objects (classid, objid, name, space) JOIN labkit_setup.made USING (classid, objid)
     LEFT JOIN pg_namespace ON pg_namespace.oid = space,
     parse_ident(%s) AS parts, pg_identify_object(classid, objid, 0) AS called
WHERE classid = %s::regclass AND objsubid = 0 AND objects.name = parts[cardinality(parts)]::name
  AND (space IS NULL OR nspname = coalesce(parts[cardinality(parts) - 1], current_schema()))"""
_PARTS: Final = """
SELECT classid, objid, 0 FROM pg_catalog.pg_depend WHERE objid >= 16384 AND classid <> 'pg_default_acl'::regclass
  AND objid NOT IN (SELECT oid FROM pg_catalog.pg_class WHERE relnamespace = 'pg_toast'::regnamespace)
GROUP BY classid, objid HAVING NOT bool_or(deptype IN ('i', 'e') AND objsubid = 0 AND refobjid <> objid)
UNION SELECT tableoid, oid, 0 FROM pg_catalog.pg_namespace
UNION SELECT tableoid, oid, 0 FROM pg_catalog.pg_extension
UNION SELECT pg_class.tableoid, oid, attnum FROM pg_catalog.pg_class JOIN pg_catalog.pg_attribute ON attrelid = oid
      WHERE oid >= 16384 AND relkind IN ('r', 'p', 'f', 'c') AND attnum > 0 AND NOT attisdropped"""
"""All that a DROP can take along, columns too, but not what is internal to another. Lower OIDs are initdb's."""
_BY_HAND: Final = f"""
SELECT classid, objid, objsubid, pg_describe_object(classid, objid, objsubid)
FROM (({_PARTS}) EXCEPT TABLE labkit_setup.made) AS parts (classid, objid, objsubid) ORDER BY objid, objsubid"""
_UNFORESEEN: Final = re.compile(r"\bdrop\b|\bset\s+search_path\b", re.IGNORECASE)
"""After such a statement it cannot be told beforehand what a file replaces."""
_UNMARKED: Final = """
SELECT oid::regclass::text FROM pg_class
WHERE oid >= 16384 AND relkind IN ('r', 'm') AND relpages > 100 AND relallvisible < relpages / 2"""
_HELD_BACK: Final = "SELECT slot_name FROM pg_replication_slots WHERE age(xmin) > age(%s::xid)"
_FEEDBACK_S: Final = 3.0
_MOST_NAMED: Final = 8
_Part = tuple[int, int, int]
_EXISTS: Final = ("42P06", "42P07", "42710", "42723")
"""SQLSTATEs: a schema, a table, another object, a function is there already."""


def make_tables(script: Script, primary: Node, *, owned: bool, embedded: bool = False) -> None:
    """Run its statements, let the load use what they made, and collect statistics: autovacuum would do so in the middle
    of the load. `owned`: the servers are labkit's. `embedded`: they run this machine's programs.

    Raises BadInput, ClusterError.
    """
    with primary.session() as connection:
        before = set(connection.execute(_TABLES))
        with _noted(connection) if owned else contextlib.nullcontext():
            _run(script, primary, dict(before), replaces=owned, embedded=embedded)
        if owned:
            sql.grant_rows_everywhere(connection)
            connection.execute("VACUUM ANALYZE")
        elif made := ", ".join(name for _, name in sorted(set(connection.execute(_TABLES)) - before)):
            connection.execute(f"ANALYZE {made}".encode())


def mark_visible(primary: Node) -> None:
    """Have the pages of large new tables marked as visible to all, as they are on a server that has run for a while.

    VACUUM cannot do that until the replicas' hot_standby_feedback has passed the rows, which takes up to a second. A
    transaction that is open for longer leaves them unmarked. Raises ClusterError.
    """
    with primary.session() as connection, contextlib.suppress(WaitTimeout):
        if tables := ", ".join(name for (name,) in connection.execute(_UNMARKED)):
            ((newest,),) = connection.execute("SELECT pg_snapshot_xmax(pg_current_snapshot())::xid::text")
            wait_until(lambda: not connection.execute(_HELD_BACK, [newest]).fetchone(), _FEEDBACK_S, "feedback")
            connection.execute(f"VACUUM {tables}".encode())


@contextlib.contextmanager
def _noted(connection: sql.Connection) -> Iterator[None]:
    """Note what is made meanwhile, also by a file that fails half way. What people made by hand is never dropped."""
    connection.execute("CREATE SCHEMA IF NOT EXISTS labkit_setup")
    connection.execute("CREATE TABLE IF NOT EXISTS labkit_setup.made (classid oid, objid oid, objsubid int)")
    connection.execute("GRANT USAGE ON SCHEMA labkit_setup TO PUBLIC")  # a file may SET ROLE
    connection.execute("GRANT SELECT ON labkit_setup.made TO PUBLIC")
    connection.execute(f"CREATE TEMPORARY TABLE before (classid, objid, objsubid) AS {_PARTS}")
    try:
        yield
    finally:
        with contextlib.suppress(psycopg.Error):  # it would hide why the file failed
            connection.execute(f"INSERT INTO labkit_setup.made ({_PARTS}) EXCEPT TABLE before")


def _run(script: Script, primary: Node, existing: dict[int, str], *, replaces: bool, embedded: bool) -> None:
    """Each statement by itself, in a session of their own: a dump changes its settings."""
    with primary.session(client_encoding="UTF8") as connection:
        by_hand = _by_hand(connection).keys() if replaces else set()
        if replaces:  # a refusal half way would leave the first tables empty
            foreseen = itertools.takewhile(lambda step: not _UNFORESEEN.search(step.sql), script.statements)
            with contextlib.suppress(psycopg.Error), connection.transaction(force_rollback=True):
                _make_room(foreseen, connection, by_hand)
        for step in script.statements:
            try:
                if replaces and _replaced(step, connection):
                    with connection.transaction():
                        dropped = _make_room([step], connection, by_hand)
                    for what in dropped:
                        notice(f"setup replaces {what}, which an earlier setup made")
                if keeps := _KEEPS.match(step.sql, step.first):
                    ((oid,),) = connection.execute("SELECT to_regclass(%s)::oid", [keeps[1]])
                    if table := existing.pop(oid, ""):
                        notice(
                            f"setup: the earlier table {table} was kept with its rows because of IF NOT EXISTS; "
                            "to start empty, drop it at the top of the file"
                        )
                if step.rows is None:
                    connection.execute(step.sql.encode())
                else:
                    with connection.cursor().copy(step.sql.encode()) as copy:
                        copy.write(step.rows.encode())
            except psycopg.Error as error:
                said = " ".join(str(error.diag.message_primary or error).split())
                place = f"{script.name}:{step.place(error.diag.statement_position)}"
                kind = ClusterError if connection.broken else Declined
                remedies = _helps(step, error)
                if missing := _NO_EXTENSION.search(said):
                    said, remedies = _explain_missing(missing[1] or missing[2], embedded=embedded)
                raise kind(f"setup: {place}: {said}", node=primary.name, remedy=remedies) from error
        if connection.info.transaction_status != psycopg.pq.TransactionStatus.IDLE:
            raise BadInput(f"setup: {script.name} ends within a transaction, which is undone; end it with COMMIT")


def _replaced(step: Statement, connection: sql.Connection) -> list[str]:
    """What the statement creates and an earlier setup made, as DROP names it."""
    if not (creates := _CREATES.match(step.sql, step.first)):
        return []
    found = connection.execute(_MADE_BEFORE, [creates["name"], _CATALOGS[creates["kind"].lower()]])
    return [f"{kind} {name}" for kind, name in found]


def _by_hand(connection: sql.Connection) -> dict[_Part, str]:
    """The objects that no finished setup has made, each in words."""
    return {(classid, objid, column): words for classid, objid, column, words in connection.execute(_BY_HAND)}


def _make_room(steps: Iterable[Statement], connection: sql.Connection, by_hand: Set[_Part]) -> list[str]:
    """Drop what the statements replace, and return it. Raises Declined if any of `by_hand` went with it: the caller's
    transaction then brings all back."""
    before, dropped = _by_hand(connection), []
    for step in steps:
        for what in _replaced(step, connection):
            connection.execute(f"DROP {what} CASCADE".encode())
            dropped.append(what)
    gone = (before.keys() & by_hand) - _by_hand(connection).keys()
    # The columns of a table that is named are not.
    if lost := [words for part, words in before.items() if part in gone and not (part[2] and (*part[:2], 0) in gone)]:
        more = f" and {len(lost) - _MOST_NAMED} more" if len(lost) > _MOST_NAMED else ""
        raise Declined(
            f"setup: replacing what an earlier setup made would drop what no setup made: "
            f"{', '.join(lost[:_MOST_NAMED])}{more}",
            remedy=[advice("use what is there: give `setup` the value none"), advice("drop these yourself")],
        )
    return dropped


def _explain_missing(extension: str, *, embedded: bool) -> tuple[str, list[Remedy]]:
    """Return the cause and the remedies for an extension that is not installed."""
    is_bundled = embedded and not os.environ.get("LABKIT_PG_BIN")
    cause = f'{"the bundled" if is_bundled else "the installed"} PostgreSQL lacks the extension "{extension}"'
    remedies = [
        setting("LABKIT_PG_BIN", "the programs of a PostgreSQL that has it, and use a new cluster")
        if embedded
        else advice("install the extension's package on the servers, or in their image")
    ]
    if extension in ("uuid-ossp", "pgcrypto"):
        remedies.insert(0, advice("for random UUIDs, remove CREATE EXTENSION and call the built-in gen_random_uuid()"))
    return cause, remedies


def _helps(step: Statement, error: psycopg.Error) -> list[Remedy]:
    if error.sqlstate in _EXISTS:
        return [
            advice("use what is there: give `setup` the value none"),
            advice("have it made again: begin the file with DROP … IF EXISTS"),
        ]
    if error.sqlstate in ("42704", "42501") and re.search(r"\b(?:OWNER TO|GRANT|REVOKE)\b", step.sql):
        return [advice("leave roles out of the file: pg_dump does so with --no-owner --no-privileges")]
    return []

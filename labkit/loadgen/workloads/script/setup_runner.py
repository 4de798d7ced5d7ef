"""Runs a setup file, the SQL that creates a workload's tables.

On labkit's own servers, a setup replaces the objects that an earlier setup created.
"""

import contextlib
import itertools
import os
import re
from collections.abc import Iterable, Iterator, Set
from typing import Final

import psycopg

from labkit._internal.notices import print_notice
from labkit._internal.remedies import Remedy, make_env_variable_remedy, make_text_remedy
from labkit._internal.sql_tokens import NAME_PATTERN
from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.clusters.queries import tablespaces
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, Declined, WaitTimeout
from labkit.loadgen.workloads.script.steps import Script, Statement

_IDENTIFIER: Final = rf'(?:(?:{NAME_PATTERN}|\$)++|"(?:[^"]|"")+")'
_CATALOGS: Final = {
    **dict.fromkeys(("table", "view", "sequence", "index"), "pg_class"),
    **dict.fromkeys(("type", "domain"), "pg_type"),
    **dict.fromkeys(("function", "procedure"), "pg_proc"),
    "schema": "pg_namespace",
    "extension": "pg_extension",
}
_CREATE_OBJECT: Final = re.compile(
    rf"""create\s+(?:(?:unlogged|materialized|unique)\s+)?(?P<kind>{"|".join(_CATALOGS)})\s+(?:concurrently\s+)?+
      (?!if\s+not\s+exists\b|on\b)(?P<name>{_IDENTIFIER}(?:\.{_IDENTIFIER})?)""",
    re.IGNORECASE | re.VERBOSE,
)
_CREATE_IF_NOT_EXISTS: Final = re.compile(
    rf"create\s+(?:(?:unlogged\s+)?table|materialized\s+view)\s+if\s+not\s+exists\s+({_IDENTIFIER}(?:\.{_IDENTIFIER})?)",
    re.IGNORECASE,
)
_MISSING_EXTENSION: Final = re.compile(
    r'extension "([^"]+)" is not available|extension control file ".*?([^/]+)\.control"'
)
_OWNED_TABLES: Final = """
SELECT oid, oid::regclass::text FROM pg_class
WHERE relkind IN ('r', 'm', 'p') AND NOT relispartition AND relpersistence <> 't' AND pg_has_role(relowner, 'USAGE')"""
_NAMED_OBJECTS: Final = """
SELECT tableoid, oid, relname, relnamespace FROM pg_catalog.pg_class
UNION ALL SELECT tableoid, oid, typname, typnamespace FROM pg_catalog.pg_type
UNION ALL SELECT tableoid, oid, proname, pronamespace FROM pg_catalog.pg_proc
UNION ALL SELECT tableoid, oid, nspname, NULL FROM pg_catalog.pg_namespace
UNION ALL SELECT tableoid, oid, extname, NULL FROM pg_catalog.pg_extension"""
_FIND_SETUP_OBJECT: Final = f"""
SELECT called.type, called.identity
FROM ({_NAMED_OBJECTS}) AS objects (classid, objid, name, space) JOIN labkit_setup.made USING (classid, objid)
     LEFT JOIN pg_namespace ON pg_namespace.oid = space,
     parse_ident(%s) AS parts, pg_identify_object(classid, objid, 0) AS called
WHERE classid = %s::regclass AND objsubid = 0 AND objects.name = parts[cardinality(parts)]::name
  AND (space IS NULL OR nspname = coalesce(parts[cardinality(parts) - 1], current_schema()))"""
_DROPPABLE_OBJECTS: Final = """
SELECT classid, objid, 0 FROM pg_catalog.pg_depend WHERE objid >= 16384 AND classid <> 'pg_default_acl'::regclass
  AND objid NOT IN (SELECT oid FROM pg_catalog.pg_class WHERE relnamespace = 'pg_toast'::regnamespace)
GROUP BY classid, objid HAVING NOT bool_or(deptype IN ('i', 'e') AND objsubid = 0 AND refobjid <> objid)
UNION SELECT tableoid, oid, 0 FROM pg_catalog.pg_namespace
UNION SELECT tableoid, oid, 0 FROM pg_catalog.pg_extension
UNION SELECT pg_class.tableoid, oid, attnum FROM pg_catalog.pg_class JOIN pg_catalog.pg_attribute ON attrelid = oid
      WHERE oid >= 16384 AND relkind IN ('r', 'p', 'f', 'c') AND attnum > 0 AND NOT attisdropped"""
"""A query for every object and column that DROP CASCADE could remove.

It omits built-in objects (OIDs below 16384) and objects that are part of another, such as a table's row type.
"""
_OBJECTS_NOT_CREATED_BY_SETUP: Final = f"""
SELECT classid, objid, objsubid, pg_describe_object(classid, objid, objsubid)
FROM (({_DROPPABLE_OBJECTS}) EXCEPT TABLE labkit_setup.made) AS parts (classid, objid, objsubid)
ORDER BY objid, objsubid"""
_DROP_OR_SEARCH_PATH: Final = re.compile(r"\bdrop\b|\bset\s+search_path\b", re.IGNORECASE)
"""Matches DROP and SET search_path, after which labkit cannot predict the objects that a setup file will replace."""
_TABLES_NOT_ALL_VISIBLE: Final = """
SELECT oid::regclass::text FROM pg_class
WHERE oid >= 16384 AND relkind IN ('r', 'm') AND relpages > 100 AND relallvisible < relpages / 2"""
_SLOTS_WITH_OLDER_XMIN: Final = "SELECT slot_name FROM pg_replication_slots WHERE age(xmin) > age(%s::xid)"
_FEEDBACK_TIMEOUT_S: Final = 3.0
_MAX_LISTED: Final = 8
_ObjectId = tuple[int, int, int]
_ALREADY_EXISTS: Final = ("42P06", "42P07", "42710", "42723")
"""The SQLSTATEs duplicate_schema, duplicate_table, duplicate_object and duplicate_function."""


def run_setup(script: Script, primary: Node, *, owned: bool, embedded: bool = False) -> None:
    """Run a setup file on the primary, and ANALYZE the tables that it creates.

    On labkit's own servers, also grant the application user access to the tables, and VACUUM the whole database.

    Without ANALYZE here, autovacuum would run it in the middle of the load. `owned` is true for labkit's own servers,
    and `embedded` if they run this machine's PostgreSQL binaries. Raises BadInput, ClusterError.
    """
    if embedded:  # Refuse before the first statement runs.
        for step in script.statements:
            tablespaces.check_no_external_tablespace(step.sql, primary.name)
    with primary.session() as connection:
        before = set(connection.execute(_OWNED_TABLES))
        with _track_created_objects(connection) if owned else contextlib.nullcontext():
            _execute_statements(script, primary, dict(before), replaces=owned, embedded=embedded)
        if owned:
            sql.grant_on_existing_tables(connection)
            connection.execute("VACUUM ANALYZE")
        elif created := ", ".join(name for _, name in sorted(set(connection.execute(_OWNED_TABLES)) - before)):
            connection.execute(f"ANALYZE {created}".encode())


def mark_pages_all_visible(primary: Node) -> None:
    """VACUUM large new tables so that their pages are all-visible, as on a server that has run for a while.

    With hot_standby_feedback, VACUUM can mark a page only once every replica has reported an xmin newer than its rows,
    so this function waits for those reports, which take up to a second. If a long transaction on a replica holds the
    xmin back, the pages stay unmarked. Raises ClusterError.
    """
    with primary.session() as connection, contextlib.suppress(WaitTimeout):
        if tables := ", ".join(name for (name,) in connection.execute(_TABLES_NOT_ALL_VISIBLE)):
            ((snapshot_xmax,),) = connection.execute("SELECT pg_snapshot_xmax(pg_current_snapshot())::xid::text")
            wait_until(
                lambda: not connection.execute(_SLOTS_WITH_OLDER_XMIN, [snapshot_xmax]).fetchone(),
                _FEEDBACK_TIMEOUT_S,
                "feedback",
            )
            connection.execute(f"VACUUM {tables}".encode())


@contextlib.contextmanager
def _track_created_objects(connection: sql.Connection) -> Iterator[None]:
    """Record the objects created inside the block in labkit_setup.made, even if the setup file fails halfway.

    Only recorded objects are ever dropped, so objects that users created manually are safe.
    """
    connection.execute("CREATE SCHEMA IF NOT EXISTS labkit_setup")
    connection.execute("CREATE TABLE IF NOT EXISTS labkit_setup.made (classid oid, objid oid, objsubid int)")
    connection.execute("GRANT USAGE ON SCHEMA labkit_setup TO PUBLIC")  # the setup file may SET ROLE to another user
    connection.execute("GRANT SELECT ON labkit_setup.made TO PUBLIC")
    connection.execute(f"CREATE TEMPORARY TABLE before (classid, objid, objsubid) AS {_DROPPABLE_OBJECTS}")
    try:
        yield
    finally:
        with contextlib.suppress(psycopg.Error):  # an error here would mask the setup file's error
            connection.execute(f"INSERT INTO labkit_setup.made ({_DROPPABLE_OBJECTS}) EXCEPT TABLE before")


def _execute_statements(
    script: Script, primary: Node, existing: dict[int, str], *, replaces: bool, embedded: bool
) -> None:
    """Execute the statements one by one in a separate session, because a dump changes session settings."""
    with primary.session(client_encoding="UTF8") as connection:
        protected_objects = _find_objects_not_created_by_setup(connection).keys() if replaces else set()
        # labkit refuses a DROP that would also remove a user's own objects. Find such a DROP before anything changes,
        # by trying all DROPs in a transaction that is rolled back. A refusal halfway through the file would come after
        # other tables had already been dropped.
        if replaces:
            predictable = itertools.takewhile(lambda step: not _DROP_OR_SEARCH_PATH.search(step.sql), script.statements)
            with contextlib.suppress(psycopg.Error), connection.transaction(force_rollback=True):
                _drop_replaced_objects(predictable, connection, protected_objects)
        for step in script.statements:
            try:
                if replaces and _find_replaced_objects(step, connection):
                    with connection.transaction():
                        dropped = _drop_replaced_objects([step], connection, protected_objects)
                    for name in dropped:
                        print_notice(f"setup replaces {name}, which an earlier setup created")
                if if_not_exists := _CREATE_IF_NOT_EXISTS.match(step.sql, step.keyword_offset):
                    ((oid,),) = connection.execute("SELECT to_regclass(%s)::oid", [if_not_exists[1]])
                    if table := existing.pop(oid, ""):
                        print_notice(
                            f"setup: the earlier table {table} was kept with its rows because of IF NOT EXISTS; "
                            "to start empty, drop it at the top of the file",
                            in_hand_in=True,
                        )
                if step.copy_data is None:
                    connection.execute(step.sql.encode())
                else:
                    with connection.cursor().copy(step.sql.encode()) as copy:
                        copy.write(step.copy_data.encode())
            except psycopg.Error as error:
                message = " ".join(str(error.diag.message_primary or error).split())
                location = f"{script.name}:{step.format_position(error.diag.statement_position)}"
                error_class = ClusterError if connection.broken else Declined
                remedies = _suggest_remedies(step, error)
                if missing := _MISSING_EXTENSION.search(message):
                    message, remedies = _explain_missing_extension(missing[1] or missing[2], embedded=embedded)
                raise error_class(f"setup: {location}: {message}", node=primary.name, remedy=remedies) from error
        if connection.info.transaction_status != psycopg.pq.TransactionStatus.IDLE:
            raise BadInput(f"setup: {script.name} ends within a transaction, which is rolled back; end it with COMMIT")


def _find_replaced_objects(step: Statement, connection: sql.Connection) -> list[str]:
    """Return the objects of an earlier setup that this statement creates again, such as ["table public.orders"]."""
    if not (match := _CREATE_OBJECT.match(step.sql, step.keyword_offset)):
        return []
    rows = connection.execute(_FIND_SETUP_OBJECT, [match["name"], _CATALOGS[match["kind"].lower()]])
    return [f"{kind} {name}" for kind, name in rows]


def _find_objects_not_created_by_setup(connection: sql.Connection) -> dict[_ObjectId, str]:
    """Return the objects that no setup file created, as {(classid, objid, objsubid): description}."""
    return {
        (classid, objid, column): description
        for classid, objid, column, description in connection.execute(_OBJECTS_NOT_CREATED_BY_SETUP)
    }


def _drop_replaced_objects(
    steps: Iterable[Statement], connection: sql.Connection, protected_objects: Set[_ObjectId]
) -> list[str]:
    """Drop the objects that the statements replace, and return their names.

    Raises Declined if CASCADE also dropped one of `protected_objects`; the caller's transaction then rolls back.
    """
    before, dropped = _find_objects_not_created_by_setup(connection), []
    for step in steps:
        for name in _find_replaced_objects(step, connection):
            connection.execute(f"DROP {name} CASCADE".encode())
            dropped.append(name)
    dropped_protected = (before.keys() & protected_objects) - _find_objects_not_created_by_setup(connection).keys()
    # Do not list the columns of a table that is itself listed.
    if descriptions := [
        description
        for key, description in before.items()
        if key in dropped_protected and not (key[2] and (*key[:2], 0) in dropped_protected)
    ]:
        more = f" and {len(descriptions) - _MAX_LISTED} more" if len(descriptions) > _MAX_LISTED else ""
        raise Declined(
            f"setup: replacing the objects of an earlier setup would drop objects that no setup created: "
            f"{', '.join(descriptions[:_MAX_LISTED])}{more}",
            remedy=[
                make_text_remedy("use the existing tables: set `setup` to none"),
                make_text_remedy("drop the listed objects yourself"),
            ],
        )
    return dropped


def _explain_missing_extension(extension: str, *, embedded: bool) -> tuple[str, list[Remedy]]:
    """Return the cause and the remedies for an extension that is not installed."""
    is_bundled = embedded and not os.environ.get("LABKIT_PG_BIN")
    cause = f'{"the bundled" if is_bundled else "the installed"} PostgreSQL lacks the extension "{extension}"'
    remedies = [
        make_env_variable_remedy("LABKIT_PG_BIN", "the programs of a PostgreSQL that has it, and use a new cluster")
        if embedded
        else make_text_remedy("install the extension's package on the servers, or in their image")
    ]
    if extension in ("uuid-ossp", "pgcrypto"):
        remedies.insert(
            0, make_text_remedy("for random UUIDs, remove CREATE EXTENSION and call the built-in gen_random_uuid()")
        )
    return cause, remedies


def _suggest_remedies(step: Statement, error: psycopg.Error) -> list[Remedy]:
    if error.sqlstate in _ALREADY_EXISTS:
        return [
            make_text_remedy("use the existing tables: set `setup` to none"),
            make_text_remedy("recreate the object: begin the file with DROP … IF EXISTS"),
        ]
    if error.sqlstate in ("42704", "42501") and re.search(r"\b(?:OWNER TO|GRANT|REVOKE)\b", step.sql):
        return [make_text_remedy("leave roles out of the file: pg_dump does so with --no-owner --no-privileges")]
    return []

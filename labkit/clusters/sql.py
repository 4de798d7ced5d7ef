"""The SQL statements that labkit runs on a server, and low-level helpers for connections with timeouts.

Each query function takes an open connection. LSNs are integers.

If a connection string omits a keyword, libpq takes its value from the PG* environment variables. Those variables are
meant for the user's own programs, so this module also has helpers that keep them from affecting labkit's connections.
"""

import contextlib
import csv
import os
import re
import select
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Literal, LiteralString

import psycopg
from psycopg import pq
from psycopg.rows import class_row, dict_row
from psycopg.sql import SQL, Composed, Identifier
from psycopg.sql import Literal as Quoted

from labkit._internal.lsn import format_lsn, parse_lsn
from labkit._internal.remedies import Remedy
from labkit.clusters.operation_events import mark_effect
from labkit.clusters.queries import connection_reuse
from labkit.clusters.replication.wal import is_segment_file_name
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError

Role = Literal["primary", "replica"]
Connection = psycopg.Connection[Any]

PIN_SEARCH_PATH = b"SELECT pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', false)"
"""Otherwise a superuser's query could call a function or operator that the application has created in `public`."""
RESET_SEARCH_PATH = b"SELECT pg_catalog.set_config('search_path', NULL, false)"
REPLICA_TIMELINE_QUERY = """
WITH files AS (SELECT name FROM pg_ls_waldir())
SELECT max(left(name, 8)) FROM files
WHERE name ~ '^[0-9A-F]{24}$' AND (left(name, 8) = '00000001' OR left(name, 8) || '.history' IN (TABLE files))"""
"""pg_rewind may keep segments of the timeline that it discards, but removes that timeline's history file."""
_RESTORE_DEADLINE_S = 30
SERVICE_VARIABLE = "PGSERVICE"
_UNREPORTED_DEFAULTS = {"sslcertmode": "allow", "min_protocol_version": "3.0", "max_protocol_version": "3.0"}
"""Defaults of libpq keywords that PQconndefaults() does not report, and that an empty value does not restore."""


def build_pg_env_overrides() -> dict[str, str]:
    """Return connection keywords that undo the PG* variables and the PGSERVICE entry, by restoring libpq's defaults.

    With PGSSLMODE=require, for example, the result is `{"sslmode": "prefer"}`.
    """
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
    """Unset PGSERVICE for libpq during the with-block.

    If PGSERVICE names an undefined service, every connection fails, and no connection keyword can override it. The
    variable is unset for other threads too, so use this only around a call that does not block.
    """
    os.unsetenv(SERVICE_VARIABLE)
    try:
        yield
    finally:
        if (service := os.environ.get(SERVICE_VARIABLE)) is not None:
            os.putenv(SERVICE_VARIABLE, service)


@dataclass(frozen=True)
class WalPosition:
    """One server's WAL position, as integer LSNs.

    A primary has `written` and `flushed`. A replica has `received` (None if it has not streamed since its start) and
    `replayed` (None before recovery has begun).
    """

    role: Role
    written: int | None = None
    flushed: int | None = None
    received: int | None = None
    replayed: int | None = None

    @property
    def highest_lsn(self) -> int:
        """The highest of the known LSNs; 0 if none is known."""
        return max((self.written or 0, self.flushed or 0, self.received or 0, self.replayed or 0))

    def __str__(self) -> str:
        lsns = {name: getattr(self, name) for name in ("written", "flushed", "received", "replayed")}
        known = [f"{name} {format_lsn(lsn)}" for name, lsn in lsns.items() if lsn is not None]
        return " ".join(known) or "nothing replayed yet"


def fetch_row(connection: Connection, query: str | Composed, parameters: object = None) -> tuple[Any, ...]:
    """Return the first row of a query that always has one."""
    # `parameters` defaults to None, not (), so that psycopg does not take a % in the query for a placeholder.
    row = connection.execute(query, parameters).fetchone()  # type: ignore[call-overload]
    assert row is not None
    return tuple(row)


def read_role(connection: Connection) -> Role:
    """Return the server's current role, from pg_is_in_recovery()."""
    return "replica" if fetch_row(connection, "SELECT pg_is_in_recovery()")[0] else "primary"


def read_wal_position(connection: Connection) -> WalPosition:
    """Return the server's WAL position; which LSNs are set depends on its role."""
    if read_role(connection) == "primary":
        written, flushed = fetch_row(connection, "SELECT pg_current_wal_lsn()::text, pg_current_wal_flush_lsn()::text")
        return WalPosition("primary", written=parse_lsn(written), flushed=parse_lsn(flushed))
    received, replayed = fetch_row(connection, "SELECT pg_last_wal_receive_lsn()::text, pg_last_wal_replay_lsn()::text")
    return WalPosition(
        "replica",
        received=parse_lsn(received) if received else None,
        replayed=parse_lsn(replayed) if replayed else None,
    )


def flush_wal(connection: Connection) -> int:
    """Flush everything committed so far on a primary, and return the flush LSN.

    With synchronous_commit off, an acknowledged commit may still be in memory, beyond every LSN that the server reports
    as written. So this function commits a small transaction and waits for its flush, which also flushes all earlier
    WAL.
    """
    with connection.transaction():
        connection.execute("SET LOCAL synchronous_commit = local")
        connection.execute("SELECT pg_logical_emit_message(true, 'labkit', 'flush')")
    return parse_lsn(fetch_row(connection, "SELECT pg_current_wal_flush_lsn()::text")[0])


def read_settings(connection: Connection, names: Iterable[str]) -> dict[str, str]:
    """Return current settings as SHOW formats them (`256MB`, `off`). Raises ClusterError for an unknown name."""
    wanted = list(names)
    query = """
        SELECT lower(name), CASE name WHEN 'search_path' THEN reset_val ELSE current_setting(name) END
        FROM pg_settings WHERE lower(name) = ANY(%s)"""  # reset_val is the value before PIN_SEARCH_PATH
    values = {str(name): str(value) for name, value in connection.execute(query, ([name.lower() for name in wanted],))}
    if unknown := [name for name in wanted if name.lower() not in values]:
        raise ClusterError(f"no such setting: {', '.join(unknown)}")
    return {name: values[name.lower()] for name in wanted}


def read_settings_fast(connection: Connection, names: Iterable[str]) -> dict[str, str]:
    """Return the same as `read_settings`, but five times faster, for use where every millisecond adds to an outage.

    Every name must exist on all server versions and be visible to all users.
    """
    wanted = list(names)
    values = fetch_row(connection, "SELECT " + ", ".join(["current_setting(%s)"] * len(wanted)), wanted)
    return dict(zip(wanted, values, strict=True))


def alter_system_and_reload(connection: Connection, changes: Mapping[str, str | None]) -> None:
    """Run ALTER SYSTEM for each change (None resets it), then reload. Raises ClusterError if one is rejected."""
    for name, value in changes.items():
        alter_system(connection, name, value)
    reload_configuration(connection)


def alter_system(connection: Connection, name: str, value: str | None) -> None:
    """Run ALTER SYSTEM SET, or RESET for None, without a reload. Raises ClusterError if the server rejects it."""
    items = [] if value is None else [value]
    if value is not None and _QUOTED_LIST.fullmatch(name):
        # Pass each item of a list separately, or ALTER SYSTEM would quote the whole list as one item.
        items = [item.strip() for item in next(csv.reader([value.replace("\n", " ")], skipinitialspace=True))]
        # For an empty list of libraries use RESET, because the server would take '' for the name of a library.
        items = items or ([] if name.lower().endswith("_libraries") else [""])
    assignment = SQL("ALTER SYSTEM SET {} = {}") if items else SQL("ALTER SYSTEM RESET {}")
    try:
        connection.execute(assignment.format(Identifier(name), SQL(", ").join(map(Quoted, items))))
    except psycopg.Error as error:
        reason = error.diag.message_primary or str(error)
        if explanation := error.diag.message_hint or error.diag.message_detail:
            reason += f" ({explanation.rstrip('.')})"
        raise ClusterError(f"{name} cannot be set to {value!r}: {reason}") from error


_QUOTED_LIST = re.compile(r"\w+_libraries|search_path|temp_tablespaces|unix_socket_directories", re.IGNORECASE)
"""The list-valued settings whose items PostgreSQL quotes (GUC_LIST_QUOTE).

No view shows that flag, so the names are hard-coded here, as they are in pg_dump.
"""


def reload_configuration(connection: Connection) -> None:
    """Call pg_reload_conf(). The server applies the new configuration shortly afterwards, not immediately."""
    connection_reuse.invalidate_connections(connection)
    mark_effect()
    connection.execute("SELECT pg_reload_conf()")


def needs_restart(connection: Connection, names: Iterable[str]) -> bool:
    """Return whether any of these settings takes effect only at server start."""
    query = "SELECT FROM pg_settings WHERE context = 'postmaster' AND name = ANY(%s)"
    return connection.execute(query, (list(names),)).fetchone() is not None


def list_pending_restart_settings(connection: Connection, names: Iterable[str]) -> list[str]:
    """Return the settings among `names` that have changed in the configuration files, but need a restart."""
    if not needs_restart(connection, names := [name.lower() for name in names]):
        return []
    # Reading pg_file_settings updates this session's pending_restart at once, whereas a reload takes a moment.
    connection.execute("SELECT FROM pg_file_settings")
    query = "SELECT name FROM pg_settings WHERE pending_restart AND name = ANY(%s)"
    return [name for (name,) in connection.execute(query, (names,))]


_PG_STAT_REPLICATION_QUERY = """
SELECT application_name, usename::text AS user, host(client_addr) AS client_addr, client_port, pid, state,
       sync_state, sync_priority,
       sent_lsn::text, write_lsn::text, flush_lsn::text, replay_lsn::text,
       CASE WHEN NOT pg_is_in_recovery() THEN (pg_current_wal_lsn() - replay_lsn)::bigint END AS replay_lag_bytes,
       extract(epoch FROM write_lag)::float8 AS write_lag_s,
       extract(epoch FROM flush_lag)::float8 AS flush_lag_s,
       extract(epoch FROM replay_lag)::float8 AS replay_lag_s,
       to_char(backend_start AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.MS"Z"') AS backend_start
FROM pg_stat_replication ORDER BY application_name, pid
"""


def read_pg_stat_replication(connection: Connection) -> list[dict[str, Any]]:
    """Return pg_stat_replication as dicts, with LSNs as text and lags in bytes and seconds (None while idle)."""
    with connection.cursor(row_factory=dict_row) as cursor:
        return cursor.execute(_PG_STAT_REPLICATION_QUERY).fetchall()


@dataclass(frozen=True)
class InactiveSlot:
    """A replication slot without a consumer. `retained_wal_bytes` is None if it reserves no WAL, or has lost it."""

    name: str
    type: str
    wal_status: str | None
    retained_wal_bytes: int | None


def list_inactive_slots(connection: Connection) -> list[InactiveSlot]:
    """Return a primary's inactive slots, from pg_replication_slots."""
    query = """
        SELECT slot_name::text AS name, slot_type AS type, wal_status,
               pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn)::bigint AS retained_wal_bytes
        FROM pg_replication_slots WHERE NOT active ORDER BY slot_name
    """
    with connection.cursor(row_factory=class_row(InactiveSlot)) as cursor:
        return cursor.execute(query).fetchall()


def list_streaming_replicas(connection: Connection, since: int) -> set[str]:
    """Return the application_name of each streaming replica that has been sent WAL up to LSN `since`.

    The state `streaming` alone does not prove that replication works. A replica that has diverged, or needs WAL that
    was removed, also shows that state briefly each time it reconnects. But it is never sent newer WAL.
    """
    query = "SELECT application_name FROM pg_stat_replication WHERE state = 'streaming' AND sent_lsn >= %s::pg_lsn"
    return {str(name) for (name,) in connection.execute(query, (format_lsn(since),))}


def create_slot(connection: Connection, name: str) -> None:
    """Make sure that a physical replication slot exists and holds WAL from now on."""
    # A slot that has exceeded max_slot_wal_keep_size is permanently unusable, so recreate it.
    connection.execute(
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots"
        " WHERE slot_name = %s AND wal_status = 'lost'",
        (name,),
    )
    connection.execute(
        "SELECT pg_create_physical_replication_slot(%s, true)"
        " WHERE NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = %s)",
        (name, name),
    )


def list_physical_slots(connection: Connection) -> list[str]:
    query = "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'physical' ORDER BY slot_name"
    return [str(row[0]) for row in connection.execute(query)]


def drop_slot(connection: Connection, name: str) -> None:
    """Drop a physical replication slot if it exists, ending the connection that still holds it."""
    connection.execute(
        "SELECT pg_terminate_backend(active_pid, 5000) FROM pg_replication_slots"
        " WHERE slot_name = %s AND active_pid IS NOT NULL",
        (name,),
    )
    connection.execute(
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = %s", (name,)
    )


def begin_promotion(connection: Connection) -> None:
    """Call pg_promote without waiting. The server first replays all received WAL, even if replay was paused."""
    mark_effect()
    connection.execute("SELECT pg_promote(false)")


def make_resume_replay_remedy(effect: str, node: str = "") -> Remedy:
    """Return a Remedy that tells the user to run pg_wal_replay_resume() on `node`.

    Without `node`, the remedy refers to the node of the error that it is attached to.
    """
    node_argument = {"node": node} if node else {}
    return Remedy("sql", effect, statement="SELECT pg_wal_replay_resume()", **node_argument)


def read_upstream_address(connection: Connection) -> tuple[str, int] | None:
    """Return the host and port that this replica's WAL receiver streams from; None if it is not streaming."""
    row = connection.execute(
        "SELECT sender_host, sender_port FROM pg_stat_wal_receiver WHERE status = 'streaming'"
    ).fetchone()
    return (str(row[0]), int(row[1])) if row else None


def read_system_identifier(connection: Connection) -> str:
    """Return the system identifier from pg_control_system(), which a primary shares with all of its replicas."""
    return str(fetch_row(connection, "SELECT system_identifier FROM pg_control_system()")[0])


def has_wal_receiver(connection: Connection) -> bool:
    """Return whether this server has a WAL receiver, in any state."""
    return connection.execute("SELECT FROM pg_stat_wal_receiver").fetchone() is not None


def list_wal_segments(connection: Connection) -> list[str]:
    """Return the names of the segments in pg_wal, of which there is at least one.

    After `restore_command`, a replica deletes its own copy of the segment, and only then syncs and renames the restored
    file. If that was its only segment, this waits for the new one.
    """

    def list_segments() -> list[str]:
        return [name for (name,) in connection.execute("SELECT name FROM pg_ls_waldir()") if is_segment_file_name(name)]

    return wait_until(list_segments, _RESTORE_DEADLINE_S, "a segment in pg_wal")


def read_newest_timeline(connection: Connection) -> int:
    """Return the newest timeline for which this server has WAL.

    This reads the file names in pg_wal. pg_control has only the timeline of the last restartpoint, which may be older.
    """
    return int(max(list_wal_segments(connection))[:8], 16)


def read_primary_timeline(connection: Connection) -> int:
    """Return a primary's timeline from pg_walfile_name(), which needs no privilege, but fails on a replica."""
    return int(fetch_row(connection, "SELECT pg_walfile_name(pg_current_wal_lsn())")[0][:8], 16)


def read_oldest_wal_lsn(connection: Connection) -> int:
    """Return the LSN at which this server's oldest WAL segment begins."""
    segment = min(name[8:] for name in list_wal_segments(connection))
    (segment_bytes,) = fetch_row(connection, "SELECT pg_size_bytes(current_setting('wal_segment_size'))")
    return (int(segment[:8], 16) << 32) + int(segment[8:], 16) * int(segment_bytes)


def is_replay_paused(connection: Connection) -> bool:
    """Return pg_is_wal_replay_paused(), or False on a primary, where that function raises an error.

    Checking the role first would not be enough, because a promotion can finish between the two queries.
    """
    try:
        return bool(fetch_row(connection, "SELECT pg_is_wal_replay_paused()")[0])
    except psycopg.errors.ObjectNotInPrerequisiteState:
        return False


def ensure_login_role(connection: Connection, name: str, password: str, attributes: LiteralString = "") -> None:
    """Create or alter a login role, so that it has this password and at least these attributes.

    The password is sent as a SCRAM verifier, so that it never appears in the server log or pg_stat_statements.
    """
    exists = connection.execute("SELECT FROM pg_roles WHERE rolname = %s", (name,)).fetchone() is not None
    verb = SQL("ALTER") if exists else SQL("CREATE")
    encrypted = connection.pgconn.encrypt_password(password.encode(), name.encode(), b"scram-sha-256")
    options, verifier = SQL("LOGIN ") + SQL(attributes), Quoted(encrypted.decode())
    connection.execute(SQL("{} ROLE {} {} PASSWORD {}").format(verb, Identifier(name), options, verifier))


def create_database_and_roles(connection: Connection, database: str, passwords: Mapping[str, str]) -> None:
    """Create the database and its roles: labkit_app may connect to it, and labkit_replication may only replicate."""
    ensure_login_role(connection, "labkit_admin", passwords["labkit_admin"])
    ensure_login_role(connection, "labkit_app", passwords["labkit_app"])
    ensure_login_role(connection, "labkit_replication", passwords["labkit_replication"], "REPLICATION")
    identifier = Identifier(database)
    connection.execute(SQL("CREATE DATABASE {} TEMPLATE template0").format(identifier))
    connection.execute(SQL("REVOKE ALL ON DATABASE {} FROM PUBLIC").format(identifier))
    connection.execute(SQL("GRANT CONNECT ON DATABASE {} TO labkit_app").format(identifier))


def grant_default_privileges(connection: Connection) -> None:
    """Let labkit_app read and write every table that the current user later creates in the schema `public`."""
    for statement in (
        # Up to version 14 every role may create objects in public.
        "REVOKE ALL ON SCHEMA public FROM PUBLIC",
        "GRANT USAGE ON SCHEMA public TO labkit_app",
        "ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT SELECT, INSERT, UPDATE, DELETE ON TABLES TO labkit_app",
        "ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT USAGE ON SEQUENCES TO labkit_app",
    ):
        connection.execute(statement)


def grant_on_existing_tables(connection: Connection) -> None:
    """Let labkit_app read and write every existing table of the current database, in any schema."""
    schemas = connection.execute(
        "SELECT nspname FROM pg_namespace WHERE nspname <> 'information_schema' AND NOT starts_with(nspname, 'pg_')"
    )
    for (schema,) in schemas.fetchall():
        for statement in (
            SQL("GRANT USAGE ON SCHEMA {} TO labkit_app"),
            SQL("GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {} TO labkit_app"),
            SQL("GRANT USAGE ON ALL SEQUENCES IN SCHEMA {} TO labkit_app"),
        ):
            connection.execute(statement.format(Identifier(schema)))


@contextlib.contextmanager
def open_short_transaction(connection: Connection) -> Iterator[None]:
    """Run the with-block in a transaction with a statement_timeout of 2 s, for catalogs that may be locked."""
    with connection.transaction():
        connection.execute("SET LOCAL statement_timeout = '2s'")
        yield


def query_with_timeout(connection: Connection, query: bytes, timeout_s: float) -> str:
    """Run `query` and return its first value, waiting at most `timeout_s`, since a hung server never responds.

    After a failure the connection is unusable. Raises ClusterError, or psycopg.Error if the connection is broken.
    """
    pgconn, value, deadline = connection.pgconn, None, time.monotonic() + timeout_s
    pgconn.send_query(query)
    # Apply the timeout until the whole response has arrived: a server may hang or die after sending the row.
    while wait_for_response(connection, deadline - time.monotonic()):
        result = pgconn.get_result()
        if result is None and value is not None:
            return value
        if result is None or result.status != pq.ExecStatus.TUPLES_OK:
            message = result.error_message.decode(errors="replace").strip() if result else ""
            raise ClusterError(message or "the connection was closed")
        value = (result.get_value(0, 0) or b"").decode()
    raise ClusterError(f"timed out after {timeout_s:g} s waiting for a response")


def is_responsive(connection: Connection, timeout_s: float = 2.0, query: bytes = b"SELECT 1") -> bool:
    """Return whether an existing connection still responds to a query; if it does not, close it."""
    with contextlib.suppress(psycopg.Error, ClusterError), contextlib.ExitStack() as on_failure:
        on_failure.callback(connection.close)
        query_with_timeout(connection, query, timeout_s)
        on_failure.pop_all()
    return not connection.closed


def connect_with_timeout(conninfo: str, timeout_s: float, *, hide_service: bool = False) -> Connection:
    """Open an autocommit connection with a sub-second timeout. Raises the same errors as psycopg.connect.

    psycopg.connect's own timeout is in whole seconds, and at least two.
    """
    with hide_pgservice() if hide_service else contextlib.nullcontext():
        pgconn, deadline = pq.PGconn.connect_start(conninfo.encode()), time.monotonic() + timeout_s
    state: int = pq.PollingStatus.WRITING
    with contextlib.ExitStack() as on_failure:
        on_failure.callback(pgconn.finish)
        while state != pq.PollingStatus.OK:
            if pgconn.status == pq.ConnStatus.BAD:
                raise psycopg.OperationalError(f"connection failed: {pgconn.get_error_message()}")
            event = select.POLLIN if state == pq.PollingStatus.READING else select.POLLOUT
            if not _poll_socket(pgconn.socket, event, max(0.0, deadline - time.monotonic())):
                raise psycopg.errors.ConnectionTimeout("connection timeout expired")
            state = pgconn.connect_poll()
        on_failure.pop_all()
    pgconn.nonblocking = 1
    connection: Connection = psycopg.Connection(pgconn)
    connection.autocommit = True
    return connection


def wait_for_response(connection: Connection, timeout_s: float) -> bool:
    """Wait up to `timeout_s` for the pending query's response; return whether it arrived.

    Raises psycopg.Error if the connection is broken.
    """
    pgconn, deadline = connection.pgconn, time.monotonic() + timeout_s
    while pgconn.is_busy():
        left_s = deadline - time.monotonic()
        if left_s <= 0 or not _poll_socket(pgconn.socket, select.POLLIN, left_s):
            return False
        pgconn.consume_input()
    return True


def _poll_socket(socket: int, event: int, timeout_s: float) -> bool:
    poller = select.poll()  # select() fails in a process with over 1,024 open files
    poller.register(socket, event)
    return bool(poller.poll(timeout_s * 1000))

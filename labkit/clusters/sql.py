"""The SQL the lab asks of a server. Every function takes an open connection and asks one thing; LSNs are integers."""

from __future__ import annotations

import contextlib
import csv
import re
import select
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Literal, LiteralString

import psycopg
from psycopg import pq
from psycopg.rows import class_row, dict_row
from psycopg.sql import SQL, Identifier
from psycopg.sql import Literal as Quoted

from labkit._internal.lsn import lsn_text, parse_lsn
from labkit._internal.remedies import Remedy
from labkit.clusters import environment, logins
from labkit.errors import ClusterError

Role = Literal["primary", "replica"]
Connection = psycopg.Connection[Any]


@dataclass(frozen=True)
class WalPosition:
    """How far one server's WAL has come, in LSNs as integers.

    A primary has `written` and `flushed`. A replica has `received` (None if it has not streamed since its start)
    and `replayed` (None before recovery has begun).
    """

    role: Role
    written: int | None = None
    flushed: int | None = None
    received: int | None = None
    replayed: int | None = None

    @property
    def furthest(self) -> int:
        """The most advanced of what is known; 0 if nothing is."""
        return max((self.written or 0, self.flushed or 0, self.received or 0, self.replayed or 0))

    def __str__(self) -> str:
        known = (
            (name, getattr(self, name))
            for name in ("written", "flushed", "received", "replayed")
            if getattr(self, name) is not None
        )
        return " ".join(f"{name} {lsn_text(lsn)}" for name, lsn in known) or "nothing replayed yet"


def _row(connection: Connection, query: str, parameters: object = None) -> tuple[Any, ...]:
    # Without parameters a % in the query stays what it is.
    row = connection.execute(query, parameters).fetchone()  # type: ignore[call-overload]
    assert row is not None
    return tuple(row)


def role(connection: Connection) -> Role:
    """What the server is now: a server in recovery is a replica."""
    return "replica" if _row(connection, "SELECT pg_is_in_recovery()")[0] else "primary"


def wal_position(connection: Connection) -> WalPosition:
    """How far this server's WAL has come; which of the LSNs are known depends on its role."""
    if role(connection) == "primary":
        written, flushed = _row(connection, "SELECT pg_current_wal_lsn()::text, pg_current_wal_flush_lsn()::text")
        return WalPosition("primary", written=parse_lsn(written), flushed=parse_lsn(flushed))
    received, replayed = _row(connection, "SELECT pg_last_wal_receive_lsn()::text, pg_last_wal_replay_lsn()::text")
    return WalPosition(
        "replica",
        received=parse_lsn(received) if received else None,
        replayed=parse_lsn(replayed) if replayed else None,
    )


def flush_wal(connection: Connection) -> int:
    """Flush everything committed so far on a primary and return the LSN reached.

    With synchronous_commit off an acknowledged commit may still be in memory, beyond every LSN the server reports
    as written. A small transaction that waits for its own flush takes everything before it along.
    """
    with connection.transaction():
        connection.execute("SET LOCAL synchronous_commit = local")
        connection.execute("SELECT pg_logical_emit_message(true, 'labkit', 'flush')")
    return parse_lsn(_row(connection, "SELECT pg_current_wal_flush_lsn()::text")[0])


def settings(connection: Connection, names: Iterable[str]) -> dict[str, str]:
    """Current values as PostgreSQL shows them (`256MB`, `off`). Raises ClusterError for a name that does not exist."""
    wanted = list(names)
    rows = connection.execute(
        "SELECT name, current_setting(name) FROM pg_settings WHERE name = ANY(%s)", (wanted,)
    ).fetchall()
    found = {str(name): str(value) for name, value in rows}
    if unknown := [name for name in wanted if name not in found]:
        raise ClusterError(f"no such setting: {', '.join(unknown)}")
    return {name: found[name] for name in wanted}


def known_settings(connection: Connection, names: Iterable[str]) -> dict[str, str]:
    """As `settings`, of names that every server shows to everybody, in a fifth of the time: outages contain it."""
    wanted = list(names)
    values = _row(connection, "SELECT " + ", ".join(["current_setting(%s)"] * len(wanted)), wanted)
    return dict(zip(wanted, values, strict=True))


def configure(connection: Connection, changes: Mapping[str, str | None]) -> None:
    """ALTER SYSTEM for each change (None resets it), then reload. Raises ClusterError if one is refused."""
    for name, value in changes.items():
        items = [] if value is None else [value]
        if value is not None and _QUOTED_LIST.fullmatch(name):
            # As one literal the list would become one quoted item. '' would become a library named "", never found.
            items = [item.strip() for item in next(csv.reader([value], skipinitialspace=True))]
            items = items or ([] if name.lower().endswith("_libraries") else [""])
        assignment = SQL("ALTER SYSTEM SET {} = {}") if items else SQL("ALTER SYSTEM RESET {}")
        statement = assignment.format(Identifier(name), SQL(", ").join(map(Quoted, items)))
        try:
            connection.execute(statement)
        except psycopg.Error as error:
            raise ClusterError(f"{name} cannot be set to {value!r}: {error.diag.message_primary or error}") from error
    reload(connection)


_QUOTED_LIST = re.compile(r"\w+_libraries|search_path|temp_tablespaces|unix_socket_directories", re.IGNORECASE)
"""The settings with GUC_LIST_QUOTE. No query shows that flag; pg_dump has such a list too."""


def reload(connection: Connection) -> None:
    """Have the server read its configuration files again; it does so within moments, not at once."""
    logins.outdate(connection)
    connection.execute("SELECT pg_reload_conf()")


def needs_restart(connection: Connection, names: Iterable[str]) -> bool:
    """Whether one of these settings takes effect only when the server starts."""
    query = "SELECT FROM pg_settings WHERE context = 'postmaster' AND name = ANY(%s)"
    return connection.execute(query, (list(names),)).fetchone() is not None


def pending_restart(connection: Connection, names: Iterable[str]) -> list[str]:
    """Return those of the settings whose value in the configuration files takes effect only after a restart."""
    if not needs_restart(connection, names := [name.lower() for name in names]):
        return []
    connection.execute("SELECT FROM pg_file_settings")  # sets pending_restart now; a reload does so a moment later
    query = "SELECT name FROM pg_settings WHERE pending_restart AND name = ANY(%s)"
    return [name for (name,) in connection.execute(query, (names,))]


_REPLICATION = """
SELECT application_name, usename::text AS user, host(client_addr) AS client_addr, client_port, pid, state,
       sync_state, sync_priority,
       sent_lsn::text, write_lsn::text, flush_lsn::text, replay_lsn::text,
       pg_wal_lsn_diff(pg_current_wal_lsn(), replay_lsn)::bigint AS replay_lag_bytes,
       extract(epoch FROM write_lag)::float8 AS write_lag_s,
       extract(epoch FROM flush_lag)::float8 AS flush_lag_s,
       extract(epoch FROM replay_lag)::float8 AS replay_lag_s,
       to_char(backend_start AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.MS"Z"') AS backend_start
FROM pg_stat_replication ORDER BY application_name, pid
"""


def replication(connection: Connection) -> list[dict[str, Any]]:
    """pg_stat_replication as plain dicts: LSNs as text, lags in bytes and in seconds (None while nothing is sent)."""
    with connection.cursor(row_factory=dict_row) as cursor:
        return cursor.execute(_REPLICATION).fetchall()


def cascading(connection: Connection, primary_lsn: int) -> list[dict[str, Any]]:
    """Return a replica's own pg_stat_replication, with the lag behind the primary's LSN.

    The lag in seconds is unknown: a replica measures only the last hop.
    """
    query = """
        SELECT application_name, state, sync_state, NULL AS replay_lag_s,
               pg_wal_lsn_diff(greatest(%s::pg_lsn, replay_lsn), replay_lsn)::bigint AS replay_lag_bytes
        FROM pg_stat_replication
    """
    with connection.cursor(row_factory=dict_row) as cursor:
        return cursor.execute(query, (lsn_text(primary_lsn),)).fetchall()


@dataclass(frozen=True)
class InactiveSlot:
    """A replication slot that nobody reads. `retained_wal_bytes` is None if it reserves no WAL, or has lost it."""

    name: str
    type: str
    wal_status: str | None
    retained_wal_bytes: int | None


def inactive_slots(connection: Connection) -> list[InactiveSlot]:
    """Return a primary's inactive slots, from pg_replication_slots."""
    query = """
        SELECT slot_name::text AS name, slot_type AS type, wal_status,
               pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn)::bigint AS retained_wal_bytes
        FROM pg_replication_slots WHERE NOT active ORDER BY slot_name
    """
    with connection.cursor(row_factory=class_row(InactiveSlot)) as cursor:
        return cursor.execute(query).fetchall()


def followers(connection: Connection, since: int) -> set[str]:
    """The application_name of replicas that stream from this server, and have been sent all that it had at `since`.

    One that can never follow streams too, for a moment and again and again: up to where the two histories part, or
    until the server finds that the WAL asked for is gone. It is never sent what is newer.
    """
    query = "SELECT application_name FROM pg_stat_replication WHERE state = 'streaming' AND sent_lsn >= %s::pg_lsn"
    return {str(name) for (name,) in connection.execute(query, (lsn_text(since),))}


def create_slot(connection: Connection, name: str) -> None:
    """Make sure that a physical replication slot exists and holds WAL from now on."""
    # Beyond max_slot_wal_keep_size a slot is lost for good: nobody can stream through it again.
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


def slots(connection: Connection) -> list[str]:
    """The existing physical replication slots."""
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
    """pg_promote without waiting for its end. All that was received is replayed first, and a pause ends."""
    connection.execute("SELECT pg_promote(false)")


def resume_replay(effect: str, node: str = "") -> Remedy:
    """How to resume a replica whose replay is paused: the one that an error names, unless one is named here."""
    where = {"node": node} if node else {}
    return Remedy("sql", effect, statement="SELECT pg_wal_replay_resume()", **where)


def streaming_from(connection: Connection) -> tuple[str, int] | None:
    """Host and port that this replica's WAL receiver streams from; None while it does not stream."""
    row = connection.execute(
        "SELECT sender_host, sender_port FROM pg_stat_wal_receiver WHERE status = 'streaming'"
    ).fetchone()
    return (str(row[0]), int(row[1])) if row else None


def system_identifier(connection: Connection) -> str:
    """Return the number that initdb gave the cluster, which a primary shares with all of its replicas."""
    return str(_row(connection, "SELECT system_identifier FROM pg_control_system()")[0])


def receives(connection: Connection) -> bool:
    """Whether this server has a WAL receiver, whatever that is doing."""
    return connection.execute("SELECT FROM pg_stat_wal_receiver").fetchone() is not None


def timeline(connection: Connection) -> int:
    """The newest timeline of which this server has WAL.

    Its control file names that of the last restartpoint, which may be an older one.
    """
    query = "SELECT max(left(name, 8)) FROM pg_ls_waldir() WHERE name ~ '^[0-9A-F]{24}$'"
    return int(_row(connection, query)[0], 16)


def oldest_wal(connection: Connection) -> int:
    """Where the oldest WAL that this server still has begins."""
    query = """
        SELECT min(right(name, 16)), pg_size_bytes(current_setting('wal_segment_size'))
        FROM pg_ls_waldir() WHERE name ~ '^[0-9A-F]{24}$'
    """
    segment, segment_bytes = _row(connection, query)
    return (int(segment[:8], 16) << 32) + int(segment[8:], 16) * int(segment_bytes)


def replay_paused(connection: Connection) -> bool:
    return bool(_row(connection, "SELECT pg_is_wal_replay_paused()")[0])


def put_login(connection: Connection, name: str, password: str, attributes: LiteralString = "") -> None:
    """Make sure that there is a role that logs in with this password, and has these attributes at least.

    It travels as a SCRAM verifier, so that neither the server log nor pg_stat_statements ever holds a password.
    """
    there = connection.execute("SELECT FROM pg_roles WHERE rolname = %s", (name,)).fetchone() is not None
    verb = SQL("ALTER") if there else SQL("CREATE")
    encrypted = connection.pgconn.encrypt_password(password.encode(), name.encode(), b"scram-sha-256")
    rights, verifier = SQL("LOGIN ") + SQL(attributes), Quoted(encrypted.decode())
    connection.execute(SQL("{} ROLE {} {} PASSWORD {}").format(verb, Identifier(name), rights, verifier))


def create_roles(connection: Connection, database: str, passwords: Mapping[str, str]) -> None:
    """The database and its roles: labkit_app may only read and write rows, labkit_replication only replicate."""
    put_login(connection, "labkit_admin", passwords["labkit_admin"])
    put_login(connection, "labkit_app", passwords["labkit_app"])
    put_login(connection, "labkit_replication", passwords["labkit_replication"], "REPLICATION")
    named = Identifier(database)
    connection.execute(SQL("CREATE DATABASE {} TEMPLATE template0").format(named))
    connection.execute(SQL("REVOKE ALL ON DATABASE {} FROM PUBLIC").format(named))
    connection.execute(SQL("GRANT CONNECT ON DATABASE {} TO labkit_app").format(named))


def grant_rows(connection: Connection) -> None:
    """In the current database: labkit_app may use rows of every table that the current user makes in `public`."""
    for statement in (
        # Up to version 14 every role may create objects in public.
        "REVOKE ALL ON SCHEMA public FROM PUBLIC",
        "GRANT USAGE ON SCHEMA public TO labkit_app",
        "ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT SELECT, INSERT, UPDATE, DELETE ON TABLES TO labkit_app",
        "ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT USAGE ON SEQUENCES TO labkit_app",
    ):
        connection.execute(statement)


def grant_rows_everywhere(connection: Connection) -> None:
    """In the current database: labkit_app may use rows of every table that is there now, whatever its schema."""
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


def answer(connection: Connection, question: bytes, patience_s: float) -> str:
    """The first value of a query's answer, waited for no longer than `patience_s`: a server that hangs never answers.

    After a failure the connection is of no more use. Raises ClusterError, psycopg.Error if it is broken.
    """
    pgconn, found, give_up = connection.pgconn, None, time.monotonic() + patience_s
    pgconn.send_query(question)
    while answered(connection, give_up - time.monotonic()):  # also its end: a server may die between the two
        result = pgconn.get_result()
        if result is None and found is not None:
            return found
        if result is None or result.status != pq.ExecStatus.TUPLES_OK:
            said = result.error_message.decode(errors="replace").strip() if result else ""
            raise ClusterError(said or "the connection was closed")
        found = (result.get_value(0, 0) or b"").decode()
    raise ClusterError(f"timed out after {patience_s:g} s waiting for an answer")


def is_open(connection: Connection, patience_s: float = 2.0) -> bool:
    """Whether a connection that was opened earlier still answers; if not, it is closed."""
    with contextlib.suppress(psycopg.Error, ClusterError), contextlib.ExitStack() as failed:
        failed.callback(connection.close)
        answer(connection, b"SELECT 1", patience_s)
        failed.pop_all()
    return not connection.closed


def connect_within(conninfo: str, patience_s: float, *, hide_service: bool = False) -> Connection:
    """A connection in autocommit mode. Raises as psycopg.connect, which waits two seconds at least, and whole ones."""
    with environment.without_service() if hide_service else contextlib.nullcontext():
        pgconn, give_up = pq.PGconn.connect_start(conninfo.encode()), time.monotonic() + patience_s
    state: int = pq.PollingStatus.WRITING
    with contextlib.ExitStack() as failed:
        failed.callback(pgconn.finish)
        while state != pq.PollingStatus.OK:
            if pgconn.status == pq.ConnStatus.BAD:
                raise psycopg.OperationalError(f"connection failed: {pgconn.get_error_message()}")
            event = select.POLLIN if state == pq.PollingStatus.READING else select.POLLOUT
            if not _is_ready(pgconn.socket, event, max(0.0, give_up - time.monotonic())):
                raise psycopg.errors.ConnectionTimeout("connection timeout expired")
            state = pgconn.connect_poll()
        failed.pop_all()
    pgconn.nonblocking = 1
    connection: Connection = psycopg.Connection(pgconn)
    connection.autocommit = True
    return connection


def answered(connection: Connection, patience_s: float) -> bool:
    """Wait until what was sent is answered, no longer than `patience_s`. Raises psycopg.Error if it is broken."""
    pgconn, give_up = connection.pgconn, time.monotonic() + patience_s
    while pgconn.is_busy():
        left_s = give_up - time.monotonic()
        if left_s <= 0 or not _is_ready(pgconn.socket, select.POLLIN, left_s):
            return False
        pgconn.consume_input()
    return True


def _is_ready(socket: int, event: int, patience_s: float) -> bool:
    waiting = select.poll()  # select() fails in a process with over 1,024 open files
    waiting.register(socket, event)
    return bool(waiting.poll(patience_s * 1000))

"""Causes of a stopped WAL replay on a replica, and their remedies.

Replay pauses when a setting such as max_connections is lower than on the primary. It also waits for sessions on the
replica with which it has a recovery conflict.
"""

import contextlib
import re
from collections.abc import Mapping

import psycopg

from labkit._internal.error_text import escape_control_characters
from labkit._internal.number_formatting import join_with_and
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.clusters import sql
from labkit.clusters.capabilities import NodeControl, SupportsOfflineFileAccess
from labkit.clusters.replication import wal
from labkit.errors import ClusterError

# Settings that must be at least as high on a replica as on its primary (CheckRequiredParameterValues), keyed by their
# names in pg_control.
_REQUIRED_SETTINGS = {
    "max_connections": "max_connections",
    "max_worker_processes": "max_worker_processes",
    "max_wal_senders": "max_wal_senders",
    "max_prepared_xacts": "max_prepared_transactions",
    "max_locks_per_xact": "max_locks_per_transaction",
}
REQUIRED_SETTING_NAMES = tuple(_REQUIRED_SETTINGS.values())
RECOVERY_TARGET_SETTINGS = tuple(f"recovery_target{suffix}" for suffix in ("", "_lsn", "_name", "_time", "_xid"))
# Lists the sessions that WAL replay is waiting for. For a lock conflict they are found in pg_locks, because
# pg_blocking_pids() ignores the startup process. For a snapshot, buffer pin or tablespace conflict PostgreSQL does not
# name the session, so the query lists every session that holds a snapshot, or none if its parameter is false.
_BLOCKING_SESSIONS_QUERY = """
SELECT reader.pid, reader.usename::text, reader.application_name, reader.state
FROM pg_stat_activity AS startup, pg_stat_activity AS reader
WHERE startup.backend_type = 'startup' AND reader.pid <> pg_backend_pid() AND CASE
    WHEN startup.wait_event_type = 'Lock' THEN reader.pid IN (
        SELECT held.pid FROM pg_locks AS held JOIN pg_locks AS wanted USING (database, relation)
        WHERE held.granted AND NOT wanted.granted AND wanted.pid = startup.pid AND held.pid <> startup.pid)
    ELSE %s AND startup.wait_event ~ '^(RecoveryConflict|BufferPin|BufferCleanup)'
         AND reader.backend_xmin IS NOT NULL END
ORDER BY reader.pid
"""
_STARTUP_WAIT_QUERY = "SELECT wait_event FROM pg_stat_activity WHERE backend_type = 'startup'"
# The startup process's wait event in each kind of recovery conflict (standby.c).
_CONFLICT_KINDS = {
    "relation": "lock",
    "RecoveryConflictSnapshot": "snapshot",
    "RecoveryConflictTablespace": "tablespace",
    "BufferPin": "buffer pin",
    "BufferCleanup": "buffer pin",
}


def find_settings_lower_than_pg_control(control: NodeControl, connection: sql.Connection) -> dict[str, int]:
    """Return the replica's settings that are below the values in pg_control, each with its required value.

    Return an empty dict if pg_controldata cannot be run.
    """
    required = read_required_settings(control)
    return find_settings_below_required(required, connection) if required else {}


def read_required_settings(control: NodeControl) -> dict[str, int]:
    """Return the primary's settings that a replica must match, from pg_control; empty if pg_controldata fails."""
    if not isinstance(control, SupportsOfflineFileAccess):
        return {}
    try:
        text = control.run_program("pg_controldata", f"--pgdata={control.data_directory_path}")
    except ClusterError:
        return {}
    recorded = dict(re.findall(r"^(\w+) setting:\s+(\d+)$", text, re.MULTILINE))
    return {name: int(recorded[field]) for field, name in _REQUIRED_SETTINGS.items() if field in recorded}


def find_settings_too_low_for_pending_wal(
    control: NodeControl, connection: sql.Connection, min_lsn: int = 0, primary: NodeControl | None = None
) -> dict[str, int]:
    """Return the settings that would pause the replica's remaining replay, each with its required value.

    Such a pause would stall a promotion. The required values come from the PARAMETER_CHANGE records in the replica's
    unreplayed WAL, which is scanned at least up to `min_lsn`.

    If that WAL cannot be read, the values come from the pg_control of `primary`. That is less reliable: a change on the
    primary may never have reached the replica, or may since have been reverted.
    """
    position = sql.read_wal_position(connection)
    start, end = position.replayed or 0, max(min_lsn, position.received or 0)
    if position.role == "primary" or start >= end or not isinstance(control, SupportsOfflineFileAccess):
        return {}
    ((size,),) = connection.execute("SELECT setting::int FROM pg_settings WHERE name = 'wal_segment_size'")
    try:
        text = wal.run_waldump(control, size, sql.read_newest_timeline(connection), (start, end), "--rmgr=XLOG")
    except ClusterError:
        return find_settings_lower_than_pg_control(primary, connection) if primary else {}
    changes = {
        name: re.findall(rf"PARAMETER_CHANGE.* {control_name}=(\d+)", text)
        for control_name, name in _REQUIRED_SETTINGS.items()
    }
    required = {name: max(map(int, values)) for name, values in changes.items() if values}
    return find_settings_below_required(required, connection)


def find_settings_lower_than_primary(primary: sql.Connection, replica: sql.Connection) -> dict[str, int]:
    """Return the replica's settings that are lower than on the running primary, each with the primary's value.

    Such a setting pauses replay once the primary's change reaches the replica.
    """
    primary_values = sql.read_settings_fast(primary, REQUIRED_SETTING_NAMES)
    return find_settings_below_required({name: int(value) for name, value in primary_values.items()}, replica)


def find_settings_below_required(needed: Mapping[str, int], connection: sql.Connection) -> dict[str, int]:
    """Return the entries of `needed` that exceed the server's current values."""
    current = sql.read_settings_fast(connection, needed)
    return {name: value for name, value in needed.items() if int(current[name]) < value}


def describe_replay_pause(required: Mapping[str, int], *, yet: bool = True) -> str:
    """Return a phrase such as "its WAL replay is paused until it has max_connections = 200, as its primary had".

    `required` maps each setting that is too low on the replica to the value that it needs. With `yet=False`, the phrase
    says "would pause".
    """
    needed = " and ".join(f"{name} = {value}" for name, value in required.items())
    clause = "its WAL replay is paused" if yet else "its WAL replay would pause"
    return clause + (f" until it has {needed}, as its primary had" if needed else "")


def make_resume_remedy(required: Mapping[str, int], effect: str, node: str = "") -> Remedy:
    """Return the fix to suggest to the user for a replica whose WAL replay is paused.

    The fix is normally pg_wal_replay_resume(). But if settings such as max_connections are lower than on the primary,
    that call would shut the server down. The fix is then to raise them to the values in `required`, and restart.
    """
    if not required:
        return sql.make_resume_replay_remedy(effect, node)
    changes = "; ".join(f"ALTER SYSTEM SET {name} = {value}" for name, value in required.items())
    node_argument = {"node": node} if node else {}
    return Remedy("sql", f"and a restart of the node {effect}", statement=changes, **node_argument)


def explain_replay_pause(
    node: str, control: NodeControl, connection: sql.Connection, primary: sql.Connection | None = None
) -> ClusterError:
    """Return (not raise) an error with the cause of a replica's paused WAL replay, and the remedy.

    `primary` is a connection to its primary. It is needed if pg_control cannot be read, as on an attached server.
    """
    required = find_settings_lower_than_pg_control(control, connection)
    for name, value in find_settings_lower_than_primary(primary, connection).items() if primary else ():
        required[name] = max(value, required.get(name, 0))
    reason, remedy = describe_replay_pause(required), make_resume_remedy(required, "lets replay continue", node)
    if not required:
        targets = [name for name, value in sql.read_settings(connection, RECOVERY_TARGET_SETTINGS).items() if value]
        reason += f" at its recovery target ({targets[0]})" if targets else " by pg_wal_replay_pause()"
        if targets:  # At a recovery target, pg_wal_replay_resume() would promote the replica.
            remedy = make_text_remedy(f"reset {targets[0]} and restart the node, to let replay continue")
    return ClusterError(reason, node=node, remedy=remedy)


def read_startup_wait_event(connection: sql.Connection) -> str | None:
    """Return the startup process's wait_event in pg_stat_activity; None if it is not waiting, or on a primary."""
    row = connection.execute(_STARTUP_WAIT_QUERY).fetchone()
    return str(row[0]) if row and row[0] else None


def is_replay_blocked(connection: sql.Connection) -> bool:
    """Return whether WAL replay is paused, or waits for recovery_min_apply_delay or for a recovery conflict."""
    return read_startup_wait_event(connection) in ("RecoveryPause", "RecoveryApplyDelay", *_CONFLICT_KINDS)


def explain_observed_conflict(connection: sql.Connection, node: str) -> ClusterError | None:
    """Return (not raise) an error that names the holders of the lock which blocks replay, or else the kind of conflict.

    Return None if replay waits for no session, or if pg_stat_activity cannot be read.
    """
    # The contested lock may be on a catalog that pg_stat_activity reads.
    with contextlib.suppress(psycopg.Error), sql.open_short_transaction(connection):
        if lock_conflict := find_recovery_conflict(connection, node, include_suspects=False):
            return lock_conflict
        if kind := _CONFLICT_KINDS.get(read_startup_wait_event(connection) or ""):
            reason = f"its WAL replay is blocked by a recovery conflict with a session on the replica ({kind})"
            remedy = make_text_remedy("end the queries and transactions that are open on the replica")
            return ClusterError(f"{reason}, for up to max_standby_streaming_delay", node=node, remedy=remedy)
    return None


def find_recovery_conflict(
    connection: sql.Connection, node: str, *, include_suspects: bool = True
) -> ClusterError | None:
    """Return (not raise) an error that names the sessions which block WAL replay; None if there are none.

    Only a lock's holders are certain. In any other conflict, the suspects are all sessions that hold a snapshot.
    """
    sessions = connection.execute(_BLOCKING_SESSIONS_QUERY, [include_suspects]).fetchall()
    if not sessions:
        return None
    listing = join_with_and(
        escape_control_characters(f"session {pid} ({', '.join(filter(None, details))})", "")
        for pid, *details in sessions
    )
    statement = "SELECT " + ", ".join(f"pg_terminate_backend({pid})" for pid, *_ in sessions)
    return ClusterError(
        f"its WAL replay is blocked by {listing}, for up to max_standby_streaming_delay",
        node=node,
        remedy=Remedy("sql", "lets replay continue", statement=statement, node=node),
    )

"""Give a new WAL receiver to a replica whose replay is paused or delayed.

Only the startup process starts a WAL receiver, and only when it needs more WAL (WaitForWALToBecomeAvailable in
xlogrecovery.c). So replay must continue for a moment. The functions here keep that moment as short as PostgreSQL
allows, and restore the pause and recovery_min_apply_delay before the new receiver has any WAL.
"""

import contextlib
import signal
from collections.abc import Iterator

import psutil

from labkit._internal import interrupts
from labkit._internal.notices import log
from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.server import get_embedded_server
from labkit.clusters.replication import replay_blockers, stall_diagnosis
from labkit.clusters.system import conf_files, processes
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError

_REPLAY_DEADLINE_S = 60.0
_EXIT_DEADLINE_S = 10.0
_AUTO_CONF = "postgresql.auto.conf"
# Unlike pg_stat_wal_receiver, pg_stat_activity also lists a receiver that is still connecting.
_RECEIVER_PID_QUERY = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'walreceiver'"


def find_obstacle(replica: Node) -> ClusterError | None:
    """Return (not raise) the reason why labkit must not let replay continue; None if it may.

    A recovery conflict would cost a user's query. pg_wal_replay_resume() would promote a replica at its recovery
    target, and shut down one whose settings are lower than the primary's.
    """
    with replica._own_session() as connection:
        if sql.is_replay_paused(connection):
            has_target = any(sql.read_settings(connection, replay_blockers.RECOVERY_TARGET_SETTINGS).values())
            if has_target or replay_blockers.find_settings_lower_than_pg_control(replica.control, connection):
                return replay_blockers.explain_replay_pause(replica.name, replica.control, connection)
        return replay_blockers.explain_observed_conflict(connection, replica.name)


@interrupts.restoring_block
def replace_receiver(replica: Node) -> Iterator[None]:
    """Replace the running WAL receiver after a with-block that changes primary_conninfo. Raises ClusterError.

    The startup process replays the WAL that it had already read, and then waits for the old receiver to exit. SIGSTOP
    holds it there until replay is blocked again. A replica that was paused while idle replays nothing, and a delayed
    one replays at least the commit that it waits for.
    """
    with replica._own_session() as connection:
        receiver = _find_receiver(connection)
        if receiver is None:
            yield
            return

        def is_receiver_replaced() -> bool:
            return replay_blockers.read_startup_wait_event(connection) == "WalReceiverExit" or not receiver.is_running()

        try:
            processes.signal_all([receiver], signal.SIGSTOP)
            yield
            with _continue_replay(replica, connection):
                wait_until(is_receiver_replaced, _REPLAY_DEADLINE_S, "replay to replace the WAL receiver", replica)
        finally:
            processes.signal_all([receiver], signal.SIGCONT)


def stop_receiver(replica: Node) -> None:
    """End the WAL receiver, if there is one, and wait until it has exited. Raises ClusterError."""
    with replica._own_session() as connection:
        if receiver := _find_receiver(connection):
            processes.signal_all([receiver], signal.SIGTERM)
            processes.wait_for_exit([receiver], _EXIT_DEADLINE_S, f"the WAL receiver of {replica.name}")


def start_receiver(replica: Node) -> None:
    """Start a WAL receiver, if there is none. The replica first replays all WAL that it has. Raises ClusterError."""
    with replica._own_session() as connection:
        if _find_receiver(connection) is None:
            with _continue_replay(replica, connection):
                wait_until(lambda: _find_receiver(connection), _REPLAY_DEADLINE_S, "a WAL receiver", replica)


def _find_receiver(connection: sql.Connection) -> psutil.Process | None:
    row = connection.execute(_RECEIVER_PID_QUERY).fetchone()
    with contextlib.suppress(psutil.NoSuchProcess):
        return psutil.Process(row[0]) if row else None
    return None


@interrupts.restoring_block
def _continue_replay(replica: Node, connection: sql.Connection) -> Iterator[None]:
    """Lift the pause and the apply delay during the with-block, and warn if that released any WAL."""
    was_blocked = replay_blockers.is_replay_blocked(connection)
    start_lsn = sql.read_wal_position(connection).replayed or 0
    with contextlib.ExitStack() as restoration:
        if stall_diagnosis.read_apply_delay_s(connection):
            restoration.enter_context(_lift_apply_delay(replica))
        if sql.is_replay_paused(connection):
            restoration.callback(connection.execute, "SELECT pg_wal_replay_pause()")
            connection.execute("SELECT pg_wal_replay_resume()")
        yield
    released_bytes = (sql.read_wal_position(connection).replayed or 0) - start_lsn
    if was_blocked and released_bytes:
        log.warning(
            "%s replayed %s bytes of WAL early: PostgreSQL cannot reconnect a replica while its replay waits",
            *(replica.name, f"{released_bytes:,}"),
        )


@contextlib.contextmanager
def _lift_apply_delay(replica: Node) -> Iterator[None]:
    """Override recovery_min_apply_delay in postgresql.auto.conf, and restore that file afterwards."""
    server = get_embedded_server(replica)
    original = server.read_file(_AUTO_CONF, 0, -1).decode()
    try:
        server.write_file(_AUTO_CONF, f"{original}\n{conf_files.render_settings({'recovery_min_apply_delay': 0})}")
        server.reload()
        yield
    finally:
        server.write_file(_AUTO_CONF, original)
        server.reload()
        # The postmaster passes SIGHUP on to the startup process before it accepts another connection.
        replica._own_connection().close()

"""Promotion of a replica and the checks that precede it, over connections that are already open."""

import contextlib
import re
import time

import psycopg

from labkit._internal.notices import log
from labkit._internal.remedies import make_text_remedy
from labkit.clusters import sql
from labkit.clusters.logs import node_log
from labkit.clusters.replication import replay_blockers
from labkit.clusters.waiting import NodeWithLog, wait_until
from labkit.errors import ClusterError, WaitTimeout

# This script checks that the server may delete standby.signal. The server does so at the end of recovery, and crashes
# if it cannot. (An unwritable data directory is less serious: pg_promote fails, and the server remains a replica.)
# The script renames a new file over the old one, which needs the same permission as a deletion. That way the file never
# disappears, so a server that crashes during the check still restarts as a replica.
# The script runs during a failover, where each program that it starts adds a millisecond to the outage. So it uses
# shell builtins wherever it can.
_STANDBY_SIGNAL_CHECK = """
read -r _
test -e standby.signal || exit 41
true > standby.signal.new || exit 42
mv -f standby.signal.new standby.signal 2> /dev/null && exit 0
rm -f standby.signal.new
exit 43
"""
_EXIT_CODE_PROBLEMS = {
    41: "standby.signal is gone: it was deleted by hand. The promotion would end with a crash; "
    "put an empty file of that name back into the data directory",
    42: "the data directory is not writable for the server: pg_promote would be refused; "
    "make the server's user its owner (mode 0700)",
    43: "standby.signal cannot be deleted: the file is a mount point, is immutable, or belongs to another user in a "
    "sticky directory. The promotion would end with a crash; "
    "unmount it, or make it an ordinary file of the server's user",
}
_DISK_FULL = re.compile(r"(?:FATAL|PANIC):  (.*: (?:No space left on device|Disk quota exceeded))")
_SLOW_PROMOTION_S = 1.0
"""When a promotion has taken this many seconds, labkit checks whether a recovery conflict is blocking it."""
_REPLAY_PAUSED = "its WAL replay is paused; SELECT pg_wal_replay_resume() resumes replay"


def find_preflight_problems(connection: sql.Connection, *, check_standby_signal: bool = True) -> list[str]:
    """Return the problems that would make this replica's promotion fail or stall, one sentence each.

    The check runs a shell script on the server's host, through COPY TO PROGRAM. Every provider's hosts have a shell.
    """
    if sql.read_role(connection) == "primary":
        return ["the node is a primary already, so there is nothing to promote"]
    problems = [_REPLAY_PAUSED] if sql.is_replay_paused(connection) else []
    return problems + (_standby_signal_problems(connection) if check_standby_signal else [])


def _standby_signal_problems(connection: sql.Connection) -> list[str]:
    try:
        connection.execute(f"COPY (SELECT) TO PROGRAM $shell${_STANDBY_SIGNAL_CHECK}$shell$")
    except psycopg.errors.ExternalRoutineException as error:
        match = re.search(r"\d+", error.diag.message_detail or "")
        code = int(match[0]) if match else 0
        return [_EXIT_CODE_PROBLEMS.get(code, f"standby.signal could not be checked: {error.diag.message_detail}")]
    return []


def skip_used_timeline_ids(connection: sql.Connection, newest: int) -> None:
    """Make this replica choose a timeline ID above `newest` when promoted, even if it missed the latest timelines.

    PostgreSQL takes the next ID for which it has no history file, so this function creates empty history files up to
    `newest`. Without them, two timelines could get the same ID. pg_rewind would then see no divergence, and one server
    would follow the other while keeping its own diverged rows.
    """
    for timeline in range(sql.read_newest_timeline(connection) + 1, newest + 1):
        history = f"pg_wal/{timeline:08X}.history"
        connection.execute(f"COPY (SELECT) TO PROGRAM 'cat > /dev/null; test -e {history} || touch {history}'")


def promote(node: NodeWithLog, connection: sql.Connection, deadline_s: float = 30.0) -> None:
    """Call pg_promote and wait until the node has left recovery. It is no error if recovery has already ended.

    This polls every millisecond, whereas pg_promote's own wait polls every 100 ms. Raises ClusterError, with the end of
    the server log, if the promotion fails. Raises WaitTimeout after `deadline_s`; the promotion may still complete
    later.
    """
    try:
        # Ignore the error "recovery is not in progress": it means that an earlier pg_promote has just completed.
        with contextlib.suppress(psycopg.errors.ObjectNotInPrerequisiteState):
            # Refuse if replay is paused. The cause may be a setting, such as max_connections, that is lower than on the
            # primary, and pg_promote cannot end such a pause.
            if sql.is_replay_paused(connection):
                required = replay_blockers.find_settings_lower_than_pg_control(node.control, connection)
                remedy = replay_blockers.make_resume_remedy(required, "lets it be promoted")
                raise ClusterError(replay_blockers.describe_replay_pause(required), node=node.name, remedy=remedy)
            sql.begin_promotion(connection)
        _wait_for_end_of_recovery(node, connection, deadline_s)
    except psycopg.OperationalError as error:
        log_tail = node.control.log_tail()
        reason, remedies = f"{str(error).strip().splitlines()[0]}; the reason is in the log", []
        if disk_full := _DISK_FULL.search(node_log.read_raw_tail(node)):
            reason = f"its disk is full ({disk_full[1]})"
            remedies.append(make_text_remedy(f"free some space on {node.name} before it starts"))
        raise ClusterError(
            f"the promotion failed: {reason}", node=node.name, remedy=remedies, log_tail=log_tail
        ) from error


def _wait_for_end_of_recovery(node: NodeWithLog, connection: sql.Connection, deadline_s: float) -> None:
    """Wait for a promotion. Name the sessions that block it, in a warning and in the WaitTimeout."""
    check_at = time.monotonic() + _SLOW_PROMOTION_S

    def is_primary() -> bool:
        nonlocal check_at
        if time.monotonic() >= check_at:
            check_at += _SLOW_PROMOTION_S
            if conflict := replay_blockers.find_recovery_conflict(connection, node.name):
                log.warning("the promotion is waiting: %s", conflict)
                check_at += deadline_s
        return sql.read_role(connection) == "primary"

    try:
        wait_until(is_primary, deadline_s, "the end of recovery, which may still complete", node, interval_s=0.001)
    except WaitTimeout as error:
        if conflict := replay_blockers.find_recovery_conflict(connection, node.name):
            error.reason += f": {conflict.reason}"
            error.remedies = conflict.remedies
        raise

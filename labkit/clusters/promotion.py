"""Promoting a replica: the checks before it, and the promotion itself. Over connections that are open already."""

from __future__ import annotations

import contextlib
import re
import time

import psycopg

from labkit._internal.progress import log
from labkit._internal.remedies import advice
from labkit.clusters import conflicts, sql, standstill
from labkit.clusters.waiting import Waited, wait_until
from labkit.errors import ClusterError, WaitTimeout

# At the end of recovery the server deletes standby.signal, and dies if it cannot. Renaming a new file over the old one
# needs exactly the right to delete the old one, and at no moment is there none: a crash in between makes no primary.
# A folder that cannot be written to is no problem then: pg_promote says so itself, and the replica stays one.
# All but mv is built into the shell: each program that starts adds a millisecond to the outage.
_CAN_DELETE = """
read -r _
test -e standby.signal || exit 41
true > standby.signal.new || exit 42
mv -f standby.signal.new standby.signal 2> /dev/null && exit 0
rm -f standby.signal.new
exit 43
"""
_MEANINGS = {
    41: "standby.signal is gone: it was deleted by hand. The promotion would end with a crash; "
    "put an empty file of that name back into the data directory",
    42: "the data directory is not writable for the server: pg_promote would be refused; "
    "give it to the server's user (mode 0700)",
    43: "standby.signal cannot be deleted: the file is mounted on its own, immutable, or of another user in a sticky "
    "directory. The promotion would end with a crash; unmount it, or make it an ordinary file of the server's user",
}
_DISK_FULL = re.compile(r"(?:FATAL|PANIC):  (.*: (?:No space left on device|Disk quota exceeded))")
_SLOW_S = 1.0
"""A promotion that takes longer is checked for recovery conflicts."""
_PAUSED = "its WAL replay is paused; SELECT pg_wal_replay_resume() continues it"


def preflight(connection: sql.Connection) -> list[str]:
    """What would make the promotion of this replica fail or take long; one sentence each.

    Needs a shell beside the server, which every provider of labkit has.
    """
    if sql.role(connection) == "primary":
        return ["it is a primary already, there is nothing to promote"]
    problems = [_PAUSED] if sql.replay_paused(connection) else []
    return problems + _standby_signal(connection)


def _standby_signal(connection: sql.Connection) -> list[str]:
    try:
        connection.execute(f"COPY (SELECT) TO PROGRAM $shell${_CAN_DELETE}$shell$")
    except psycopg.errors.ExternalRoutineException as error:
        found = re.search(r"\d+", error.diag.message_detail or "")
        code = int(found[0]) if found else 0
        return [_MEANINGS.get(code, f"standby.signal could not be checked: {error.diag.message_detail}")]
    return []


def pass_over_timelines(connection: sql.Connection, newest: int) -> None:
    """Have this replica begin a timeline after `newest` when it is promoted, though it has not followed the last ones.

    It would take the next number that it knows no history of. Two histories with one number cannot be distinguished: to
    pg_rewind the servers would be alike, and one would follow the other with rows of its own.
    """
    for timeline in range(sql.timeline(connection) + 1, newest + 1):
        history = f"pg_wal/{timeline:08X}.history"
        connection.execute(f"COPY (SELECT) TO PROGRAM 'cat > /dev/null; test -e {history} || touch {history}'")


def promote(node: Waited, connection: sql.Connection, deadline_s: float = 30.0) -> None:
    """Promote and wait until the node has left recovery; no error if an earlier request has just been granted.

    pg_promote itself looks every 100 ms; this looks every millisecond. Raises ClusterError with the log's last lines,
    WaitTimeout: the promotion may still end then.
    """
    try:
        # "Recovery is not in progress": it has ended since this was decided.
        with contextlib.suppress(psycopg.errors.ObjectNotInPrerequisiteState):
            # A pause that a setting caused, as it is lower than the old primary's, does not end by a promotion.
            if sql.replay_paused(connection):
                lacks = standstill.too_low(node.control, connection)
                helps = standstill.ends_with(lacks, "lets it be promoted")
                raise ClusterError(standstill.why(lacks), node=node.name, remedy=helps)
            sql.begin_promotion(connection)
        _wait_for_end_of_recovery(node, connection, deadline_s)
    except psycopg.OperationalError as error:
        log_tail = node.control.log_tail()
        reason, remedies = f"{str(error).strip().splitlines()[0]}; the reason is in the log", []
        if full := _DISK_FULL.search(log_tail):
            reason = f"its disk is full ({full[1]})"
            remedies.append(advice(f"free some space on {node.name} before it starts"))
        raise ClusterError(
            f"the promotion failed: {reason}", node=node.name, remedy=remedies, log_tail=log_tail
        ) from error


def _wait_for_end_of_recovery(node: Waited, connection: sql.Connection, deadline_s: float) -> None:
    """Wait for a promotion. Name the sessions that block it, in a warning and in the WaitTimeout."""
    check_at = time.monotonic() + _SLOW_S

    def is_primary() -> bool:
        nonlocal check_at
        if time.monotonic() >= check_at:
            check_at += _SLOW_S
            if blocked := conflicts.blocked_replay(connection, node.name):
                log.warning("the promotion waits: %s", blocked)
                check_at += deadline_s
        return sql.role(connection) == "primary"

    try:
        wait_until(is_primary, deadline_s, "the end of recovery, which may still come", node, interval_s=0.001)
    except WaitTimeout as error:
        if blocked := conflicts.blocked_replay(connection, node.name):
            error.reason += f": {blocked.reason}"
            error.remedies = blocked.remedies
        raise

"""Commits: those that survive the loss of their server, those that every reader sees, and those that never end."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Sequence

from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.waiting import wait_until
from labkit.course.exercises.on_servers.exercise import SETTLED_S, Exercise, follows, hanging, promote_one, soon
from labkit.course.exercises.points import Guide, Point

PATIENCE_S = 2.0
"""A commit that waits longer than this is waiting for a replica that is not there."""
END_S = 10.0
# Transactional, so it ends with a commit as every change does, and leaves no row behind.
_COMMIT = b"SELECT pg_logical_emit_message(true, 'labkit', 'exercise')"


def _check(cluster: Cluster, _: Sequence[str]) -> list[Point]:
    """Has the replicas hang in turns, then stops both, and commits: what settings say is not what they do."""
    primary = cluster.primary()
    replicas = _all_started(cluster, primary)
    goes_on = all(_goes_on_without(replica, primary) for replica in replicas)
    with _stopped(replicas, primary):
        waits = _is_kept_waiting(primary, 0)
    return [
        Point(
            "while one replica hangs, whichever it is, commits are confirmed",
            goes_on,
            "A commit waited for the replica that hangs, which is still connected. How many have to confirm a commit, "
            "and does it matter which?",
            "while one replica hangs, a commit waits for it",
        ),
        Point(
            "while no replica is up, no commit is confirmed: it would be on one server only",
            waits,
            "The primary confirmed a commit by itself. Which settings decide what a commit waits for, and where?",
            "with no replica up, a commit is confirmed all the same",
        ),
    ]


def _goes_on_without(replica: Node, primary: Node) -> bool:
    with hanging(replica):
        return not _waits(primary, PATIENCE_S)


def _seen_by_all(cluster: Cluster, _: Sequence[str]) -> list[Point]:
    """Has the replicas replay nothing, in turns, and commits: what a replica has not replayed, its readers miss."""
    primary = cluster.primary()
    waits = []
    for replica in _all_started(cluster, primary):
        with _replays_nothing(replica):
            waits.append(_is_kept_waiting(primary, 0.5))
        if not waits[-1]:
            break
    return [
        Point(
            "no commit is confirmed while a replica, whichever it is, would still answer without it",
            all(waits),
            "A replica may have received a commit, and even have it on disk, and not show it. How many replicas does a "
            "commit wait for, and for what?",
            "a commit is confirmed while a replica does not show it",
        ),
        Point(
            "with all replicas up, commits are confirmed",
            not _waits(primary, PATIENCE_S),
            "A commit waited for a replica that is not there, or does not replay. Who is named, and who streams?",
            "commits wait although all replicas are up",
        ),
    ]


@contextlib.contextmanager
def _replays_nothing(replica: Node) -> Iterator[None]:
    with replica.session() as connection:
        connection.execute("SELECT pg_wal_replay_pause()")
        try:
            yield
        finally:
            connection.execute("SELECT pg_wal_replay_resume()")


def _promote_into_waiting(cluster: Cluster) -> None:
    """It waits for a replica, as its old primary did, and the other replica still looks for that one."""
    cluster.synchronous("ANY", 1)
    promote_one(cluster)


def _commits_end(cluster: Cluster, _: Sequence[str]) -> list[Point]:
    primary, replicas = cluster.primary(), cluster.replicas()
    for replica in replicas:
        follows(replica, primary)  # waits for one that has just been told to
    waits = _waits(primary, PATIENCE_S)
    alone = False
    if not waits:
        with _stopped(replicas, primary):
            alone = not _is_kept_waiting(primary, 0)
    return [
        Point(
            "commits are confirmed",
            not waits,
            "Ask the primary what its sessions wait for, and which replicas it knows. Where does the other one look?",
            "commits still wait",
        ),
        Point(
            "none is on one server only",
            not alone,
            "The primary confirms a commit that no other server has. The next failure would lose it.",
            "a commit is confirmed that is on one server only",
        ),
    ]


def _is_kept_waiting(primary: Node, patience_s: float) -> bool:
    """`_waits` of a commit that should: it is made again while settings are so new that some process may lack them."""
    with primary.session() as connection:
        row = connection.execute("SELECT extract(epoch FROM clock_timestamp() - pg_conf_load_time())").fetchone()
    assert row is not None
    return soon(lambda: _waits(primary, patience_s), max(0.0, SETTLED_S - float(row[0])))


def _waits(primary: Node, patience_s: float) -> bool:
    """Whether the primary keeps a commit waiting for a replica for so long, as it reports."""
    connection = primary.connect()
    try:
        connection.pgconn.send_query(_COMMIT)
        sent, process = time.monotonic(), connection.info.backend_pid
        with primary.session() as other:

            def outcome() -> str:
                if sql.answered(connection, 0.05):
                    return "acknowledged"
                asked = "SELECT wait_event FROM pg_stat_activity WHERE pid = %s"
                row = other.execute(asked, (process,)).fetchone()
                lasts = time.monotonic() - sent >= patience_s
                return "waits" if lasts and row and row[0] == "SyncRep" else ""

            return wait_until(outcome, END_S, "a commit to end, or to wait for a replica", primary) == "waits"
    finally:
        connection.close()


@contextlib.contextmanager
def _stopped(replicas: Sequence[Node], primary: Node) -> Iterator[None]:
    try:
        for replica in replicas:
            replica.control.stop()
        yield
    finally:
        for replica in replicas:
            _start(replica, primary)


def _all_started(cluster: Cluster, primary: Node) -> list[Node]:
    """The replicas, those that were stopped too, once those that are told to follow the primary do."""
    replicas = [node for node in cluster.nodes if node is not primary]
    for replica in replicas:
        if replica.control.running():
            follows(replica, primary)
        _start(replica, primary)
    return replicas


def _start(replica: Node, primary: Node) -> None:
    if replica.control.running():
        return
    replica.control.start()
    replica.wait_ready(20)
    follows(replica, primary)  # waits for it; if it does not, the next commit tells


SURVIVE = Exercise(
    name="survive-a-replica",
    lesson="10_quorum_commit.ipynb",
    task="Commits wait for no replica: a row that was confirmed is lost with its primary. Have every commit be on "
    "two servers before it is confirmed, and have commits go on while any one of the two replicas is down or hangs.",
    prepare=lambda cluster: cluster.synchronous("off"),
    check=_check,
    caution="ALTER SYSTEM is not replicated: set it on the replicas too, or a promoted one waits for nobody. With both "
    "replicas away, no commit returns.",
    first_sql="SELECT application_name, state, sync_state FROM pg_stat_replication;",
    guide=Guide(
        difficulty="medium",
        minutes=5,
        hint="`synchronous_standby_names` on the primary says whom a commit waits for. It knows two methods, "
        "FIRST and ANY. Begin with `ALTER SYSTEM SET synchronous_standby_names = 'FIRST 1 (pg2)'`, then "
        "`SELECT pg_reload_conf()`, and see what the check says.",
        explanation="With `ANY 1`, a commit returns as soon as either replica has flushed it to disk, so it is on two "
        "servers and no single replica can hold it up. `FIRST 1` waits for one particular replica, and turns to the "
        "next only when that one is disconnected, which for a replica that hangs takes until `wal_sender_timeout`. "
        "After a failure you must promote the replica that has received most, because you do not know which of the "
        "two confirmed the last commit.",
        solution="-- On the primary:\n"
        "ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (pg2, pg3)';\n"
        "ALTER SYSTEM SET synchronous_commit = on;\n"
        "SELECT pg_reload_conf();",
    ),
)
VISIBLE = Exercise(
    name="be-seen-by-all",
    lesson="07_what_users_see.ipynb",
    task="Users save on the primary and read from either replica a moment later; some of them see what was there "
    "before. Change the primary's settings so that a commit is confirmed only when both replicas show it.",
    prepare=lambda cluster: cluster.synchronous("off"),
    check=_seen_by_all,
    caution="Now no commit returns while a replica is down or hangs. Where writes must go on, send the reads that need "
    "the newest rows to the primary instead.",
    first_sql="SELECT application_name, state, sync_state FROM pg_stat_replication;",
    guide=Guide(
        difficulty="medium",
        minutes=5,
        hint="Two settings of the primary work together: `synchronous_standby_names` says for how many "
        "replicas a commit waits, as in `'ANY 1 (pg2, pg3)'`, and `synchronous_commit` for what: `remote_write`, `on` "
        "or `remote_apply`. Change each with `ALTER SYSTEM SET name = value`, then `SELECT pg_reload_conf()`.",
        explanation="With `synchronous_commit = on`, a commit waits until a replica has it on disk, but queries there "
        "see it only after it was replayed. `remote_apply` waits for the replay too. It covers only the replicas "
        "that the commit waits for, so readers who may ask either replica need a commit that waits for both.",
        solution="-- On the primary:\n"
        "ALTER SYSTEM SET synchronous_standby_names = 'ANY 2 (pg2, pg3)';\n"
        "ALTER SYSTEM SET synchronous_commit = remote_apply;\n"
        "SELECT pg_reload_conf();",
    ),
)
STILL = Exercise(
    name="have-commits-end",
    lesson="13_the_promotion_that_crashed.ipynb",
    task="The primary was killed, and a replica was promoted at once, without a crash. Reads work, but no "
    "commit ever returns. Make commits work again, each of them on two servers.",
    prepare=_promote_into_waiting,
    check=_commits_end,
    caution="With one replica left, no commit returns while it is down.",
    first_sql="SELECT pg_is_in_recovery(), current_setting('synchronous_standby_names');",
    guide=Guide(
        difficulty="hard",
        minutes=10,
        hint="On the new primary, compare `SHOW synchronous_standby_names` with who is in "
        "`pg_stat_replication`. Then look at `primary_conninfo` and `primary_slot_name` on the other server.",
        explanation="`synchronous_standby_names` had been set on all servers, so on the promoted one too every commit "
        "waits for a replica, and there is no timeout for that wait. The other replica still looked for the old "
        "primary, because a promotion tells nobody. Pointing it at the new primary ends the wait and keeps the "
        "promise, while clearing the setting would end the wait by giving the promise up.",
        solution="-- On the new primary:\n"
        "SELECT pg_create_physical_replication_slot('pg3');  -- the name of the other replica\n"
        "-- On the other replica. Take the value that SHOW gives, with the new primary's port and host=127.0.0.1:\n"
        "SHOW primary_conninfo;\n"
        "ALTER SYSTEM SET primary_conninfo = '…';\n"
        "SELECT pg_reload_conf();",
    ),
)

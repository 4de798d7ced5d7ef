"""Exercises on synchronous replication: quorum commit, `remote_apply`, and commits that hang after a promotion."""

import contextlib
import time
from collections.abc import Iterator, Sequence

from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.waiting import becomes_true_within, wait_until
from labkit.course.exercises.live_cluster.exercise import (
    RELOAD_DELAY_S,
    LiveClusterExercise,
    freeze_temporarily,
    is_streaming_from,
    kill_primary_and_promote,
)
from labkit.course.exercises.rubric import CriterionResult, TeachingNotes

BLOCKED_AFTER_S = 2.0
"""A commit that takes longer than this is waiting for an unavailable replica."""
COMMIT_TIMEOUT_S = 10.0
# A transactional logical decoding message commits like any other write, but leaves no row behind.
_COMMIT = b"SELECT pg_logical_emit_message(true, 'labkit', 'exercise')"


def _check_quorum_commit(cluster: Cluster, _: Sequence[str]) -> list[CriterionResult]:
    """Check that commits succeed while either replica is frozen, and block while both are stopped."""
    primary = cluster.primary()
    replicas = _start_replicas(cluster, primary)
    commits_continue = all(_can_commit_without(replica, primary) for replica in replicas)
    with _stop_replicas_temporarily(replicas, primary):
        waits = _is_commit_blocked_after_reload(primary, 0)
    return [
        CriterionResult(
            "while either replica hangs, commits are acknowledged",
            commits_continue,
            "A commit waited for the replica that hangs, which is still connected. How many replicas have to "
            "acknowledge a commit, and does it matter which?",
            "while one replica hangs, a commit waits for it",
        ),
        CriterionResult(
            "while no replica is up, no commit is acknowledged: it would be on one server only",
            waits,
            "The primary acknowledged a commit by itself. Which settings decide what a commit waits for, and where?",
            "with no replica up, a commit is still acknowledged",
        ),
    ]


def _can_commit_without(replica: Node, primary: Node) -> bool:
    with freeze_temporarily(replica):
        return not _is_commit_blocked(primary, BLOCKED_AFTER_S)


def _check_remote_apply(cluster: Cluster, _: Sequence[str]) -> list[CriterionResult]:
    """Pause WAL replay on each replica and check that a commit waits, since readers see only replayed commits."""
    primary = cluster.primary()
    waits = []
    for replica in _start_replicas(cluster, primary):
        with _pause_replay_temporarily(replica):
            waits.append(_is_commit_blocked_after_reload(primary, 0.5))
        if not waits[-1]:
            break
    return [
        CriterionResult(
            "no commit is acknowledged before it is visible on both replicas",
            all(waits),
            "A replica may have received a commit, and even flushed it, without replaying it. How many replicas does a "
            "commit wait for, and for what?",
            "a commit is acknowledged before it is visible on every replica",
        ),
        CriterionResult(
            "with all replicas up, commits are acknowledged",
            not _is_commit_blocked(primary, BLOCKED_AFTER_S),
            "A commit waited for a replica that is not connected, or not replaying. Which replicas are in "
            "`synchronous_standby_names`, and which are streaming?",
            "commits wait although all replicas are up",
        ),
    ]


@contextlib.contextmanager
def _pause_replay_temporarily(replica: Node) -> Iterator[None]:
    with replica.session() as connection:
        connection.execute("SELECT pg_wal_replay_pause()")
        try:
            yield
        finally:
            connection.execute("SELECT pg_wal_replay_resume()")


def _promote_without_standby(cluster: Cluster) -> None:
    """Promote a replica but leave its only synchronous standby following the old primary, so that commits hang."""
    cluster.synchronous("ANY", 1)
    kill_primary_and_promote(cluster)


def _check_commits_return(cluster: Cluster, _: Sequence[str]) -> list[CriterionResult]:
    primary, replicas = cluster.primary(), cluster.replicas()
    for replica in replicas:
        is_streaming_from(replica, primary)  # give a newly repointed replica time to connect
    is_blocked = _is_commit_blocked(primary, BLOCKED_AFTER_S)
    is_asynchronous = False
    if not is_blocked:
        with _stop_replicas_temporarily(replicas, primary):
            is_asynchronous = not _is_commit_blocked_after_reload(primary, 0)
    return [
        CriterionResult(
            "commits are acknowledged",
            not is_blocked,
            "On the primary, check the sessions' wait events and the connected replicas. Which server does the other "
            "replica connect to?",
            "commits still wait",
        ),
        CriterionResult(
            "every acknowledged commit is on two servers",
            not is_asynchronous,
            "The primary acknowledges a commit that no other server has. The next failure would lose it.",
            "a commit is acknowledged although it is on one server only",
        ),
    ]


def _is_commit_blocked_after_reload(primary: Node, min_wait_s: float) -> bool:
    """Return whether a commit blocks. After a recent reload, retry until the new settings have had time to apply."""
    with primary.session() as connection:
        row = sql.fetch_row(connection, "SELECT extract(epoch FROM clock_timestamp() - pg_conf_load_time())")
    remaining_delay_s = max(0.0, RELOAD_DELAY_S - float(row[0]))
    return becomes_true_within(lambda: _is_commit_blocked(primary, min_wait_s), remaining_delay_s)


def _is_commit_blocked(primary: Node, min_wait_s: float) -> bool:
    """Commit, and return whether pg_stat_activity still shows the wait event SyncRep after `min_wait_s`."""
    connection = primary.connect()
    try:
        connection.pgconn.send_query(_COMMIT)
        sent_at, pid = time.monotonic(), connection.info.backend_pid
        with primary.session() as observer:

            def poll_commit_state() -> str:
                if sql.wait_for_response(connection, 0.05):
                    return "acknowledged"
                query = "SELECT wait_event FROM pg_stat_activity WHERE pid = %s"
                row = observer.execute(query, (pid,)).fetchone()
                is_overdue = time.monotonic() - sent_at >= min_wait_s
                return "waits" if is_overdue and row and row[0] == "SyncRep" else ""

            awaited = "a commit to end, or to wait for a replica"
            return wait_until(poll_commit_state, COMMIT_TIMEOUT_S, awaited, primary) == "waits"
    finally:
        connection.close()


@contextlib.contextmanager
def _stop_replicas_temporarily(replicas: Sequence[Node], primary: Node) -> Iterator[None]:
    try:
        for replica in replicas:
            replica.control.stop()
        yield
    finally:
        for replica in replicas:
            _start_replica(replica, primary)


def _start_replicas(cluster: Cluster, primary: Node) -> list[Node]:
    """Start any stopped replicas, wait for those configured to follow the primary, and return all replicas."""
    replicas = [node for node in cluster.nodes if node is not primary]
    for replica in replicas:
        if replica.control.running():
            is_streaming_from(replica, primary)
        _start_replica(replica, primary)
    return replicas


def _start_replica(replica: Node, primary: Node) -> None:
    if replica.control.running():
        return
    replica.control.start()
    replica._wait_ready(20)
    # Wait for streaming to start. The result is ignored, because the next commit reveals a failure.
    is_streaming_from(replica, primary)


SURVIVE_A_REPLICA = LiveClusterExercise(
    name="survive-a-replica",
    lesson="10_quorum_commit.ipynb",
    task="Commits wait for no replica: a row that was acknowledged is lost with its primary. Make every commit reach "
    "two servers before it is acknowledged, and keep commits working while one of the two replicas is down or hangs.",
    prepare=lambda cluster: cluster.synchronous("off"),
    check=_check_quorum_commit,
    caution="ALTER SYSTEM is not replicated: set it on the replicas too, or a promoted one is asynchronous. With both "
    "replicas down, no commit returns.",
    first_sql="SELECT application_name, state, sync_state FROM pg_stat_replication;",
    guide=TeachingNotes(
        difficulty="medium",
        minutes=5,
        hint="`synchronous_standby_names` on the primary lists the replicas to wait for. It has two methods, "
        "FIRST and ANY. Begin with `ALTER SYSTEM SET synchronous_standby_names = 'FIRST 1 (pg2)'`, then "
        "`SELECT pg_reload_conf()`, and see what the check says.",
        explanation="With `ANY 1`, a commit returns as soon as either replica has flushed it to disk, so it is on two "
        "servers and no single replica can hold it up. `FIRST 1` waits for one particular replica, and turns to the "
        "next only when that one is disconnected, which for a replica that hangs takes until `wal_sender_timeout`. "
        "After a failure you must promote the replica that has received the most WAL, because you do not know which of "
        "the two acknowledged the last commit.",
        solution="-- On the primary:\n"
        "ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (pg2, pg3)';\n"
        "SELECT pg_reload_conf();",
    ),
)
BE_SEEN_BY_ALL = LiveClusterExercise(
    name="be-seen-by-all",
    lesson="07_what_users_see.ipynb",
    task="Users save on the primary and read from either replica a moment later; some of them get stale "
    "data. Change the primary's settings so that a commit is acknowledged only when it is visible on both replicas.",
    prepare=lambda cluster: cluster.synchronous("off"),
    check=_check_remote_apply,
    caution="Now no commit returns while a replica is down or hangs. If writes must continue, send the reads that need "
    "the newest rows to the primary instead.",
    first_sql="SELECT application_name, state, sync_state FROM pg_stat_replication;",
    guide=TeachingNotes(
        difficulty="medium",
        minutes=5,
        hint="Two settings of the primary work together: `synchronous_standby_names` says for how many "
        "replicas a commit waits, as in `'ANY 1 (pg2, pg3)'`, and `synchronous_commit` for what: `remote_write`, `on` "
        "or `remote_apply`. Change each with `ALTER SYSTEM SET name = value`, then `SELECT pg_reload_conf()`.",
        explanation="With `synchronous_commit = on`, a commit waits until a replica has it on disk, but queries there "
        "see it only after it was replayed. `remote_apply` waits for the replay too. It covers only the replicas "
        "that the commit waits for, so readers who may query either replica need a commit that waits for both.",
        solution="-- On the primary:\n"
        "ALTER SYSTEM SET synchronous_standby_names = 'ANY 2 (pg2, pg3)';\n"
        "ALTER SYSTEM SET synchronous_commit = remote_apply;\n"
        "SELECT pg_reload_conf();",
    ),
)
HAVE_COMMITS_END = LiveClusterExercise(
    name="have-commits-end",
    lesson="13_the_promotion_that_crashed.ipynb",
    task="The primary was killed, and a replica was promoted at once, without a crash. Reads work, but no "
    "commit ever returns. Make commits work again, with each commit on two servers.",
    prepare=_promote_without_standby,
    check=_check_commits_return,
    caution="With one replica left, no commit returns while it is down.",
    first_sql="SELECT pg_is_in_recovery(), current_setting('synchronous_standby_names');",
    guide=TeachingNotes(
        difficulty="hard",
        minutes=10,
        hint="On the new primary, compare `SHOW synchronous_standby_names` with the replicas in "
        "`pg_stat_replication`. Then look at `primary_conninfo` and `primary_slot_name` on the other server.",
        explanation="`synchronous_standby_names` had been set on all servers, so on the promoted one too every commit "
        "waits for a replica, and there is no timeout for that wait. The other replica kept connecting to the old "
        "primary, because a promotion does not change its `primary_conninfo`. "
        "Pointing it at the new primary ends the wait and keeps replication "
        "synchronous, while clearing the setting would end the wait by giving up that guarantee.",
        solution="-- On the new primary:\n"
        "SELECT pg_create_physical_replication_slot('pg3');  -- the name of the other replica\n"
        "-- On the other replica. Take the value that SHOW gives, with the new primary's port and host=127.0.0.1:\n"
        "SHOW primary_conninfo;\n"
        "ALTER SYSTEM SET primary_conninfo = '…';\n"
        "SELECT pg_reload_conf();",
    ),
)

"""Exercises on broken replicas: one has paused WAL replay, and one has lost its replication slot."""

import secrets
from collections.abc import Sequence

from labkit._internal.remedies import make_text_remedy
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.waiting import becomes_true_within
from labkit.course.exercises.live_cluster.exercise import (
    RELOAD_DELAY_S,
    ExerciseRows,
    LiveClusterExercise,
    count_rows,
    is_streaming_from,
    parse_node_and_rows,
)
from labkit.course.exercises.rubric import CriterionResult, TeachingNotes
from labkit.errors import ClusterError


def _pause_replay(cluster: Cluster) -> None:
    """Pause WAL replay on a random replica, then insert a random number of rows."""
    rows = ExerciseRows(100 + secrets.randbelow(900))
    with cluster.primary().session() as primary:
        rows.recreate_empty_table(primary)
        rows.insert_rows(primary, 0, 50)
        cluster.wait_for_catchup(20)
        stale = secrets.choice(cluster.replicas())
        with stale.session() as replica:
            replica.execute("SELECT pg_wal_replay_pause()")
        rows.insert_rows(primary, 50, len(rows.words))
    cluster._without(stale.name).wait_for_catchup(20)


def _check_stale_replica(cluster: Cluster, answer: Sequence[str]) -> list[CriterionResult]:
    node_name, missing = parse_node_and_rows(cluster, answer)
    on_primary = count_rows(cluster.primary())
    behind = {node.name: on_primary - count_rows(node) for node in cluster.replicas()}
    if not any(behind.values()):
        raise ClusterError("no replica is stale any more", remedy=make_text_remedy("begin the exercise again"))
    return [
        CriterionResult(
            f"{node_name} is stale",
            behind.get(node_name, 0) > 0,
            "Count the rows on each server, or compare the replicas' `replay_lsn`.",
            f"{node_name} is not the stale replica",
        ),
        CriterionResult(
            f"{missing} rows are missing on that replica",
            missing in {rows for rows in behind.values() if rows},
            "Count the rows of the table `exercise` on the primary and on the stale replica.",
            f"the number of missing rows is not {missing}",
        ),
    ]


def _drop_slot(cluster: Cluster) -> None:
    """Stop a random replica, drop its replication slot on the primary, and start the replica again."""
    replica = secrets.choice(cluster.replicas())
    replica.control.stop()
    with cluster.primary().session() as primary:
        sql.drop_slot(primary, replica.name)
    replica.control.start()
    replica._wait_ready()


# Do not count temporary slots. They are dropped with their connection, so they retain no WAL while a replica is down.
_COUNT_ACTIVE_SLOTS = "SELECT count(*) FROM pg_replication_slots WHERE active AND NOT temporary"


def _check_replicas_stream_with_slots(cluster: Cluster, _: Sequence[str]) -> list[CriterionResult]:
    primary = cluster.primary()
    replicas = [node for node in cluster.nodes if node is not primary]
    streaming = [node.name for node in replicas if node.control.running() and is_streaming_from(node, primary)]
    with primary.session() as connection:

        def all_replicas_use_slots() -> bool:
            used = connection.execute(_COUNT_ACTIVE_SLOTS).fetchone()
            return used is not None and used[0] >= len(replicas)

        # Retry: after primary_slot_name is set, the replica needs a moment to start using the slot.
        uses_slots = becomes_true_within(all_replicas_use_slots, RELOAD_DELAY_S)
    return [
        CriterionResult(
            "every replica streams from the primary",
            len(streaming) == len(replicas),
            "The end of a replica's log shows what it requests from the primary, and the error that it gets.",
            "a replica does not stream from the primary",
        ),
        CriterionResult(
            "the primary retains the WAL that each replica still needs",
            uses_slots,
            "A replica that is down for an hour would come back to a primary without the WAL of that hour. What makes "
            "the primary keep it?",
            "the primary does not keep WAL for every replica",
        ),
    ]


FIND_THE_STALE_REPLICA = LiveClusterExercise(
    name="find-the-stale-replica",
    lesson="06_streaming_replication.ipynb",
    task="Both replicas stream, and both have received everything. Yet readers of one of them do not see the newest "
    "rows of the table `exercise`. Which replica is it, and how many rows are missing there?",
    prepare=_pause_replay,
    check=_check_stale_replica,
    answer=("NODE", "ROWS"),
    first_sql="SELECT application_name, state, flush_lsn FROM pg_stat_replication;",
    guide=TeachingNotes(
        difficulty="easy",
        minutes=3,
        hint="Run the same query on all three servers: `SELECT count(*) FROM exercise;`.",
        explanation="A replica first receives WAL and then replays it, and queries see only what was replayed. Here "
        "replay was paused, so the replica went on receiving, and the primary still showed it as `streaming`. To know "
        "what readers see, watch `replay_lsn` in `pg_stat_replication`, not the state.",
        solution="-- On the primary; the stale replica has the lower replay_lsn:\n"
        "SELECT application_name, flush_lsn, replay_lsn FROM pg_stat_replication;\n"
        "-- On the primary and on that replica; subtract:\n"
        "SELECT count(*) FROM exercise;",
    ),
)
BRING_A_REPLICA_BACK = LiveClusterExercise(
    name="bring-a-replica-back",
    lesson="06_streaming_replication.ipynb",
    task="A replica was down, and somebody cleaned up the primary meanwhile. The replica runs again and serves "
    "reads, but it does not follow the primary any more. Make it follow again, as safely as before.",
    prepare=_drop_slot,
    check=_check_replicas_stream_with_slots,
    caution="The slot of a replica that never comes back keeps WAL until the primary's disk is full, unless "
    "max_slot_wal_keep_size sets a limit.",
    first_sql="SELECT application_name, state, sync_state FROM pg_stat_replication;",
    guide=TeachingNotes(
        difficulty="medium",
        minutes=5,
        hint="Find the replica that is missing in `pg_stat_replication`, and read the end of its log. Then "
        "look at `pg_replication_slots` on the primary.",
        explanation="The replica asks for the slot that its `primary_slot_name` names, and is refused as long as the "
        "primary has no such slot. A slot makes the primary keep the WAL that a replica has not received yet, so "
        "clearing the setting would bring back the streaming but not the safety. A new slot cannot bring back WAL "
        "that is gone: this repair worked because the primary still had it, and otherwise the replica needs an "
        "archive or a new base backup.",
        solution="-- On the primary; one slot is missing:\n"
        "SELECT slot_name, active FROM pg_replication_slots;\n"
        "SELECT pg_create_physical_replication_slot('pg2');  -- or pg3, as that replica's log says\n"
        "-- The replica tries again by itself.",
    ),
)

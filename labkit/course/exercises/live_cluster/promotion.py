"""Exercises on promotion: choosing the right replica, and repairing one whose promotion would crash."""

import secrets
from collections.abc import Sequence

from labkit.clusters import sql
from labkit.clusters.capabilities import Killable, SupportsFileDamage
from labkit.clusters.cluster import Cluster
from labkit.clusters.fault_injection import stop_wal_receiver
from labkit.clusters.node import Node
from labkit.clusters.replication import promotion
from labkit.course.exercises.live_cluster.exercise import (
    ExerciseRows,
    LiveClusterExercise,
    has_all_exercise_rows,
    is_streaming_from,
)
from labkit.course.exercises.rubric import CriterionResult, TeachingNotes
from labkit.errors import ClusterError

_NO_PRIMARY_HINT = "No server accepts writes: every running server is still in recovery. What ends recovery?"
_SPLIT_BRAIN_HINT = (
    "Two servers accept writes: what is written to one of them will be lost. A promotion cannot be undone; begin "
    "the exercise again, or make one of the two a replica."
)


def _kill_primary_with_replica_behind(cluster: Cluster) -> None:
    """Kill the primary while a random replica lacks the last rows. Both replicas still point at the old primary."""
    primary, rows = cluster.primary(), ExerciseRows(400)
    behind = secrets.choice(cluster.replicas())
    source = behind.settings(["primary_conninfo"])
    with primary.session() as connection:
        rows.recreate_empty_table(connection)
        rows.insert_rows(connection, 0, 300)
        cluster.wait_for_catchup(20)
        stop_wal_receiver(behind)
        rows.insert_rows(connection, 300, len(rows.words))
    cluster._without(behind.name).wait_for_catchup(20)
    assert isinstance(primary.control, Killable)
    primary.control.kill()
    behind.configure(source)


def _check_manual_failover(cluster: Cluster, _: Sequence[str]) -> list[CriterionResult]:
    roles = cluster.roles()
    primaries = [node for node in cluster.nodes if roles[node.name] == "primary"]
    single_primary = CriterionResult(
        "one server accepts writes",
        len(primaries) == 1,
        _SPLIT_BRAIN_HINT if primaries else _NO_PRIMARY_HINT,
        "more than one server accepts writes" if primaries else "no server accepts writes",
    )
    if not single_primary.is_met:
        return [single_primary]
    (primary,) = primaries
    with primary.session() as connection:
        has_all_rows, promoted = has_all_exercise_rows(connection), sql.read_newest_timeline(connection) > 1
    followers = [node for node in cluster.replicas() if is_streaming_from(node, primary)]
    return [
        single_primary,
        CriterionResult(
            "the new primary is a promoted replica",
            promoted,
            "The old primary is accepting writes. Treat it as lost for good, as if its disk had failed.",
            "the server that accepts writes was never promoted",
        ),
        CriterionResult(
            "the new primary has every acknowledged row",
            has_all_rows,
            "The other replica had more WAL. Before a promotion, check how much each has *received* and, if it "
            "was restarted, replayed. A promotion cannot be undone, so begin the exercise again.",
            "the new primary lacks rows that were acknowledged",
        ),
        CriterionResult(
            "another server follows the new primary",
            bool(followers),
            "The next failure would lose everything. Where does a replica look for its primary?",
            "no server follows the new primary",
        ),
    ]


def _delete_standby_signal(cluster: Cluster) -> None:
    control = secrets.choice(cluster.replicas()).control
    assert isinstance(control, SupportsFileDamage)
    control.run_shell_script("rm standby.signal")


def _check_promotable(cluster: Cluster, _: Sequence[str]) -> list[CriterionResult]:
    roles = cluster.roles()
    single_primary = CriterionResult(
        "one server accepts writes, and the others are its replicas",
        list(roles.values()).count("primary") == 1 and None not in roles.values(),
        "At startup, a file in the data directory decides whether a server is a replica. Begin the exercise again.",
        "the cluster is no longer one primary with two replicas",
    )
    if not single_primary.is_met:
        return [single_primary]
    return [
        single_primary,
        CriterionResult(
            "every replica could be promoted",
            not any(_list_preflight_problems(node) for node in cluster.replicas()),
            "Compare the data directories of the two replicas: at the end of a promotion the server deletes a file, "
            "and crashes if it cannot.",
            "the promotion of a replica would still fail",
        ),
    ]


def _list_preflight_problems(node: Node) -> list[str]:
    try:
        with node.session() as connection:
            return promotion.find_preflight_problems(connection) if sql.read_role(connection) == "replica" else []
    except ClusterError as error:
        return [error.reason]


PROMOTE_BY_HAND = LiveClusterExercise(
    name="promote-by-hand",
    lesson="11_failover.ipynb",
    task="The primary was killed and will not come back. Both replicas run, and one of them received less WAL than the "
    "other. Make one server accept writes again, without losing an acknowledged row of the table `exercise`, "
    "and make the other replica follow it.",
    prepare=_kill_primary_with_replica_behind,
    check=_check_manual_failover,
    caution="In production, fence the old primary first: if it is restarted, it accepts writes too.",
    first_sql="SELECT pg_is_in_recovery(), pg_last_wal_receive_lsn();",
    guide=TeachingNotes(
        difficulty="hard",
        minutes=10,
        hint="Compare `pg_last_wal_receive_lsn()` on both replicas before you call `pg_promote()` on one. The "
        "other one needs a new `primary_conninfo`, and the slot that its `primary_slot_name` names.",
        explanation="WAL is one sequence, so the replica that has received the most WAL has everything that the other "
        "one has, and a promotion replays all of it first. The promoted server begins a new timeline, which the other "
        "replica can follow because it has not replayed past the fork point. Neither the replica's "
        "`primary_conninfo` nor its slot moves with a promotion, so you change the setting and create the slot.",
        solution="-- On both replicas:\n"
        "SELECT pg_last_wal_receive_lsn();\n"
        "-- On the one with the higher position:\n"
        "SELECT pg_promote();\n"
        "SELECT pg_create_physical_replication_slot('pg3');  -- the name of the other replica\n"
        "-- On the other replica. Take the value that SHOW gives, with the new primary's port and host=127.0.0.1:\n"
        "SHOW primary_conninfo;\n"
        "ALTER SYSTEM SET primary_conninfo = '…';\n"
        "SELECT pg_reload_conf();",
    ),
)
MAKE_IT_PROMOTABLE = LiveClusterExercise(
    name="make-it-promotable",
    lesson="13_the_promotion_that_crashed.ipynb",
    task="Both replicas stream. If the primary failed now, the promotion of one of them would crash that server. Find "
    "out which and why, and repair it while the servers run.",
    prepare=_delete_standby_signal,
    check=_check_promotable,
    caution="COPY … TO PROGRAM only stands in for a shell here. In production, create the file in a shell, as the "
    "user that the server runs as.",
    first_sql="SELECT pg_is_in_recovery(), current_setting('data_directory');",
    guide=TeachingNotes(
        difficulty="hard",
        minutes=8,
        hint="`SELECT pg_ls_dir('.') ORDER BY 1;` lists a server's data directory: compare the replicas. A "
        "superuser runs a command there with `COPY (SELECT) TO PROGRAM '…';`.",
        explanation="A server looks for `standby.signal` only when it starts, so a replica keeps streaming "
        "without it. At the end of a promotion it removes the file, and if it cannot, the startup process fails and "
        "takes the server down. A restart does not help: without the file, the replica would come up as a second "
        "primary.",
        solution="-- On both replicas; one of them finds no row:\n"
        "SELECT * FROM pg_ls_dir('.') AS file WHERE file = 'standby.signal';\n"
        "-- On that one, as `touch standby.signal` in its data directory would:\n"
        "COPY (SELECT) TO PROGRAM 'touch standby.signal';",
    ),
)

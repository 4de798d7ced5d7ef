"""The `LiveClusterExercise` class, the files that track its state, and helpers for setup and checks."""

import contextlib
import hashlib
import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from psycopg.conninfo import conninfo_to_dict
from psycopg.sql import SQL, Literal

from labkit._internal import files, paths
from labkit._internal.lsn import format_lsn
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.clusters import sql
from labkit.clusters.capabilities import Killable
from labkit.clusters.cluster import Cluster
from labkit.clusters.fault_injection import hold_fault
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded import state
from labkit.clusters.providers.provider_metadata import EMBEDDED
from labkit.clusters.sql import Connection
from labkit.clusters.waiting import becomes_true_within
from labkit.course.exercises.rubric import CriterionResult, TeachingNotes
from labkit.errors import BadInput

STREAMING_TIMEOUT_S = 3.0
"""How long to wait for a repointed replica to start streaming."""
RELOAD_DELAY_S = 1.0
"""After a reload it may take this long until every process of a server uses the new settings."""
REPLICAS = 2
_IS_RECEIVING = """
SELECT FROM pg_stat_wal_receiver
WHERE status = 'streaming' AND sender_port = %s AND received_tli = %s AND flushed_lsn >= %s::pg_lsn
"""
_FAST_RETRY = {"wal_retrieve_retry_interval": "1s"}
"""Make replicas reconnect quickly. With the default of 5 s, grading could run before a repaired replica retries."""


@dataclass(frozen=True)
class LiveClusterExercise:
    """An exercise on a dedicated cluster of one primary and two replicas.

    Attributes:
        prepare: sets up the problem on the healthy cluster. Raises ClusterError.
        check: grades the solution by querying the servers, without undoing the student's changes. The second argument
            is the student's answer, with one value per name in `answer`. Raises BadInput if the answer is invalid, or
            ClusterError if a server operation fails.
        first_sql: a statement with which the student can start exploring.
        caution: the solution's drawbacks in production, shown once the exercise is solved.
    """

    name: str
    lesson: str
    task: str
    prepare: Callable[[Cluster], object]
    check: Callable[[Cluster, Sequence[str]], list[CriterionResult]]
    guide: TeachingNotes
    first_sql: str
    answer: tuple[str, ...] = ()
    caution: str = ""

    def set_up_cluster(self, cluster: Cluster) -> None:
        """Prepare the cluster for this exercise. Raises ClusterError."""
        for replica in cluster.replicas():
            replica.configure(_FAST_RETRY)
        record_current_exercise(cluster, _UNFINISHED)
        self.prepare(cluster)
        record_current_exercise(cluster, self.name)

    def require_prepared_cluster(self, cluster: Cluster) -> None:
        """Raise BadInput unless the cluster was prepared for this exercise and no server was added or removed since."""
        current, servers = read_current_exercise(cluster), 1 + REPLICAS
        if current != self.name:
            problem = f"is set up for the exercise {current}" if current else "was not set up for an exercise"
        elif len(cluster.nodes) != servers:
            problem = f"has {len(cluster.nodes)} servers, and the exercise began with {servers}"
        else:
            return
        is_unsolved = bool(read_unsolved_exercise(cluster))
        remedy = build_start_exercise_remedy(self.name, cluster.name if current else "", discard=is_unsolved)
        raise BadInput(f"cluster {cluster.name} {problem}", remedy=remedy)


_UNFINISHED = "that was cut off while it was set up"
"""Stored in place of the exercise's name while a cluster is being set up.

If the setup is interrupted, error messages read "the exercise that was cut off while it was set up".
"""


def build_start_exercise_remedy(exercise: str, cluster: str = "", *, discard: bool = False) -> Remedy:
    """Build the suggestion, for an error message, to run `labkit exercise` on `cluster` or on the default cluster.

    `exercise` is an exercise's name, or `_UNFINISHED` if an interrupted setup left the name unknown.
    """
    name = "EXERCISE" if exercise == _UNFINISHED else exercise
    options: dict[str, str | bool] = {"name": cluster, "discard": discard}
    effect = "deletes its servers and sets up the exercise" if discard else "sets up its exercise again"
    return Remedy("begin", effect, exercise=name, **{option: value for option, value in options.items() if value})


def record_current_exercise(cluster: Cluster, exercise: str) -> None:
    """Record which exercise the cluster is prepared for. The file is deleted with the cluster's data."""
    _solved_marker_path(cluster).unlink(missing_ok=True)
    files.write_atomically(_exercise_name_path(cluster), exercise)


def mark_solved(cluster: Cluster) -> None:
    """Mark the cluster's exercise as solved, so that starting another exercise may delete the cluster."""
    _solved_marker_path(cluster).touch()


def read_unsolved_exercise(cluster: Cluster) -> str:
    """Return the name of the cluster's exercise if it is ready and still unsolved, or "" otherwise."""
    current = read_current_exercise(cluster)
    return "" if current in ("", _UNFINISHED) or _solved_marker_path(cluster).exists() else current


def read_current_exercise(cluster: Cluster) -> str:
    """Return the name of the exercise that the cluster was prepared for, or "" if there is none."""
    if cluster.provider != EMBEDDED.name:
        return ""
    try:
        return _exercise_name_path(cluster).read_text(encoding="utf-8")
    except FileNotFoundError:
        return ""


def reject_exercise_cluster(cluster: Cluster) -> None:
    """Raise BadInput if the cluster belongs to an exercise, which the student must solve without labkit's commands."""
    if exercise := read_current_exercise(cluster):
        restart = build_start_exercise_remedy(exercise, cluster.name, discard=bool(read_unsolved_exercise(cluster)))
        remedies = [make_text_remedy("use SQL to query and change its servers"), restart]
        raise BadInput(
            f"cluster {cluster.name} belongs to the exercise {exercise}, which you must solve by hand", remedy=remedies
        )


def _exercise_name_path(cluster: Cluster) -> Path:
    return state.get_cluster_folder(paths.clusters_folder(), cluster.name) / "exercise"


def _solved_marker_path(cluster: Cluster) -> Path:
    return _exercise_name_path(cluster).with_suffix(".solved")


class ExerciseRows:
    """The rows of the table `exercise`, each with a random word.

    The table's comment stores the number of rows and the SHA-256 digest of their words. A later check can thus detect
    lost rows, and ignore rows that the student added.
    """

    def __init__(self, number: int) -> None:
        self.words = [secrets.token_hex(8) for _ in range(number)]

    def recreate_empty_table(self, primary: Connection) -> None:
        primary.execute("DROP TABLE IF EXISTS exercise")
        primary.execute("CREATE TABLE exercise (id integer PRIMARY KEY, word text NOT NULL)")
        comment = f"{len(self.words)} {hashlib.sha256(''.join(self.words).encode()).hexdigest()}"
        primary.execute(SQL("COMMENT ON TABLE exercise IS {}").format(Literal(comment)))

    def insert_rows(self, primary: Connection, first: int, last: int) -> None:
        """Insert the rows with ids from `first` to `last - 1` into the table `exercise`."""
        with primary.cursor() as cursor:
            numbered = list(enumerate(self.words))[first:last]
            cursor.executemany("INSERT INTO exercise VALUES (%s, %s)", numbered)


def has_all_exercise_rows(connection: Connection) -> bool:
    """Return whether the table `exercise` has all of its original rows. Rows added later are ignored."""
    query = """
        WITH written AS (SELECT string_to_array(obj_description('exercise'::regclass), ' ') AS number_and_total)
        SELECT encode(sha256(convert_to(string_agg(word, '' ORDER BY id), 'UTF8')), 'hex') = number_and_total[2]
        FROM written JOIN exercise ON id >= 0 AND id < number_and_total[1]::integer GROUP BY number_and_total
    """
    row = connection.execute(query).fetchone()
    return row is not None and bool(row[0])


def kill_primary_and_promote(cluster: Cluster) -> Node:
    """Let the replicas catch up, kill the primary, and promote a random replica, which is returned.

    The other replica's primary_conninfo still points to the old primary.
    """
    cluster.wait_for_catchup(20)
    primary, promoted = cluster.primary(), secrets.choice(cluster.replicas())
    assert isinstance(primary.control, Killable)
    primary.control.kill()
    promoted.promote()
    return promoted


def parse_node_and_rows(cluster: Cluster, answer: Sequence[str]) -> tuple[str, int]:
    """Parse an answer that consists of a node name and a row count. Raises BadInput with all problems."""
    name, rows = answer
    if problems := [
        *([] if name in {node.name for node in cluster.nodes} else [f"{name!r} is not a node of the cluster"]),
        *([] if rows.isdecimal() else [f"{rows!r} is not a number of rows"]),
    ]:
        raise BadInput(problems)
    return name, int(rows)


def count_rows(node: Node) -> int:
    """Return the number of rows in the table `exercise`."""
    with node.session() as connection:
        return int(sql.fetch_row(connection, "SELECT count(*) FROM exercise")[0])


def is_streaming_from(node: Node, primary: Node) -> bool:
    """Return whether a replica streams current WAL from `primary`.

    If its primary_conninfo points to `primary`, wait briefly for streaming to start. Checking the status in
    pg_stat_wal_receiver would not be enough: it reads `streaming` even while the primary is rejecting the replica.
    """
    with node.session() as connection:
        conninfo = conninfo_to_dict(sql.read_settings(connection, ["primary_conninfo"])["primary_conninfo"])
        # primary_conninfo may list several servers.
        if str(primary.port) not in str(conninfo.get("port")).split(","):
            return False
        with primary.session() as source:
            expected = (primary.port, sql.read_newest_timeline(source), format_lsn(sql.flush_wal(source)))
        return becomes_true_within(
            lambda: connection.execute(_IS_RECEIVING, expected).fetchone() is not None, STREAMING_TIMEOUT_S
        )


def freeze_temporarily(node: Node) -> contextlib.AbstractContextManager[object]:
    """Freeze a server for the duration of the block: its connections stay open, but it does not respond."""
    return hold_fault(node, "pause")

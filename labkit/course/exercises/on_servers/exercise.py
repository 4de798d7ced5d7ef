"""What an exercise is: a task, what is done to the servers before it, and what is asked of them afterwards."""

from __future__ import annotations

import contextlib
import hashlib
import secrets
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from psycopg.conninfo import conninfo_to_dict
from psycopg.sql import SQL, Literal

from labkit._internal import files, paths
from labkit._internal.lsn import lsn_text
from labkit._internal.remedies import Remedy, advice
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.powers import Killable
from labkit.clusters.providers.declared import EMBEDDED
from labkit.clusters.providers.embedded import state
from labkit.clusters.sql import Connection
from labkit.clusters.waiting import wait_until
from labkit.course.exercises.points import Guide, Point
from labkit.errors import BadInput, WaitTimeout

FOLLOW_S = 3.0
"""For a replica that was told to follow a server, and does not stream from it yet."""
SETTLED_S = 1.0
"""After a reload it may take this long until every process of a server uses the new settings."""
REPLICAS = 2
_RECEIVES = """
SELECT FROM pg_stat_wal_receiver
WHERE status = 'streaming' AND sender_port = %s AND received_tli = %s AND flushed_lsn >= %s::pg_lsn
"""
_TRIES_AGAIN = {"wal_retrieve_retry_interval": "1s"}
"""Retry interval of a refused replica. With the default of 5 s, a repair would be judged too early."""


@dataclass(frozen=True)
class Exercise:
    """A task on a cluster of its own, with a primary and two replicas that nothing else uses.

    `prepare` takes the healthy cluster and sets the task. `check` asks the servers and changes nothing that was
    solved; its second argument is what the student answered, as many words as `answer` names. Both raise ClusterError,
    `check` BadInput for an invalid answer. `caution` is said once it is solved: what the solution costs where
    others depend on it. `first_sql` is a statement with which to look around.
    """

    name: str
    lesson: str
    task: str
    prepare: Callable[[Cluster], object]
    check: Callable[[Cluster, Sequence[str]], list[Point]]
    guide: Guide
    first_sql: str
    answer: tuple[str, ...] = ()
    caution: str = ""

    def begin(self, cluster: Cluster) -> None:
        """Set the task. Raises ClusterError."""
        for replica in cluster.replicas():
            replica.configure(_TRIES_AGAIN)
        note(cluster, _UNFINISHED)
        self.prepare(cluster)
        note(cluster, self.name)

    def check_begun(self, cluster: Cluster) -> None:
        """Raises BadInput unless the cluster is this exercise's, with as many servers as it began with."""
        begun, servers = begun_on(cluster), 1 + REPLICAS
        if begun != self.name:
            found = f"is the exercise {begun}" if begun else "was made for no exercise"
        elif len(cluster.nodes) != servers:
            found = f"has {len(cluster.nodes)} servers, and the exercise began with {servers}"
        else:
            return
        helps = begin(self.name, cluster.name if begun else "", discard=bool(unsolved_on(cluster)))
        raise BadInput(f"cluster {cluster.name} {found}", remedy=helps)


_UNFINISHED = "that was cut off while it was set up"


def begin(exercise: str, cluster: str = "", *, discard: bool = False) -> Remedy:
    """The remedy that sets an exercise, which `begun_on` may have named, on that cluster or the usual one."""
    named = "EXERCISE" if exercise == _UNFINISHED else exercise
    how: dict[str, str | bool] = {"name": cluster, "discard": discard}
    effect = "deletes its servers and sets the task" if discard else "sets its task again"
    return Remedy("begin", effect, exercise=named, **{option: value for option, value in how.items() if value})


def note(cluster: Cluster, exercise: str) -> None:
    """Which exercise the cluster's servers are set up for. It is deleted with their data."""
    _solved(cluster).unlink(missing_ok=True)
    files.replace(_note(cluster), exercise)


def note_solved(cluster: Cluster) -> None:
    """The next exercise may delete these servers."""
    _solved(cluster).touch()


def unsolved_on(cluster: Cluster) -> str:
    """The exercise that somebody may be working on there; empty if there is none."""
    begun = begun_on(cluster)
    return "" if begun in ("", _UNFINISHED) or _solved(cluster).exists() else begun


def begun_on(cluster: Cluster) -> str:
    """The exercise that a cluster was set up for; empty if for none."""
    if cluster.provider != EMBEDDED.name:
        return ""
    try:
        return _note(cluster).read_text(encoding="utf-8")
    except FileNotFoundError:
        return ""


def check_by_hand(cluster: Cluster) -> None:
    """Raises BadInput where a command would do what an exercise asks for."""
    if task := begun_on(cluster):
        again = begin(task, cluster.name, discard=bool(unsolved_on(cluster)))
        helps = [advice("ask its servers, and change them, in SQL"), again]
        raise BadInput(f"cluster {cluster.name} is the exercise {task}, which is done by hand", remedy=helps)


def _note(cluster: Cluster) -> Path:
    return state.folder(paths.clusters(), cluster.name) / "exercise"


def _solved(cluster: Cluster) -> Path:
    return _note(cluster).with_suffix(".solved")


class ExerciseRows:
    """Random words in a table `exercise`. Its comment says how many there are and what they add up to, so that a lost
    row is missed, and one that was added is not counted."""

    def __init__(self, number: int) -> None:
        self.words = [secrets.token_hex(8) for _ in range(number)]

    def create(self, primary: Connection) -> None:
        primary.execute("DROP TABLE IF EXISTS exercise")
        primary.execute("CREATE TABLE exercise (id integer PRIMARY KEY, word text NOT NULL)")
        total = f"{len(self.words)} {hashlib.sha256(''.join(self.words).encode()).hexdigest()}"
        primary.execute(SQL("COMMENT ON TABLE exercise IS {}").format(Literal(total)))

    def write(self, primary: Connection, first: int, last: int) -> None:
        """The words from `first` up to but not including `last`, counted from 0."""
        with primary.cursor() as cursor:
            numbered = list(enumerate(self.words))[first:last]
            cursor.executemany("INSERT INTO exercise VALUES (%s, %s)", numbered)


def all_there(connection: Connection) -> bool:
    """Whether a server has every row that was written, whatever else the table has by now."""
    asked = """
        WITH written AS (SELECT string_to_array(obj_description('exercise'::regclass), ' ') AS number_and_total)
        SELECT encode(sha256(convert_to(string_agg(word, '' ORDER BY id), 'UTF8')), 'hex') = number_and_total[2]
        FROM written JOIN exercise ON id >= 0 AND id < number_and_total[1]::integer GROUP BY number_and_total
    """
    row = connection.execute(asked).fetchone()
    return row is not None and bool(row[0])


def promote_one(cluster: Cluster) -> Node:
    """Lose the primary and promote either replica: both have received all. The other still follows the old one."""
    cluster.wait_for_catchup(20)
    primary, promoted = cluster.primary(), secrets.choice(cluster.replicas())
    assert isinstance(primary.control, Killable)
    primary.control.kill()
    promoted.promote()
    return promoted


def node_and_rows(cluster: Cluster, answer: Sequence[str]) -> tuple[str, int]:
    """An answer that names a node and a number of rows. Raises BadInput with what is wrong with it."""
    named, rows = answer
    if problems := [
        *([] if named in {node.name for node in cluster.nodes} else [f"{named!r} is not a node of the cluster"]),
        *([] if rows.isdigit() else [f"{rows!r} is not a number of rows"]),
    ]:
        raise BadInput(problems)
    return named, int(rows)


def count_rows(node: Node) -> int:
    """The number of rows in the table `exercise`."""
    with node.session() as connection:
        row = connection.execute("SELECT count(*) FROM exercise").fetchone()
        assert row is not None
        return int(row[0])


def follows(node: Node, primary: Node) -> bool:
    """Whether a replica receives what `primary` writes from now on; a replica that was told to is given time.

    That it says `streaming` is not enough: it does so also while it is refused.
    """
    with node.session() as connection:
        told = conninfo_to_dict(sql.settings(connection, ["primary_conninfo"])["primary_conninfo"])
        if str(primary.port) not in str(told.get("port")).split(","):  # it may name several servers
            return False
        with primary.session() as source:
            asked = (primary.port, sql.timeline(source), lsn_text(sql.flush_wal(source)))
        return soon(lambda: connection.execute(_RECEIVES, asked).fetchone() is not None, FOLLOW_S)


@contextlib.contextmanager
def hanging(node: Node) -> Iterator[None]:
    """Make a server hang: it keeps its connections, and answers nothing."""
    assert isinstance(node.control, Killable)
    node.control.pause()
    try:
        yield
    finally:
        node.control.resume()


def soon(condition: Callable[[], bool], within_s: float) -> bool:
    """Whether something comes true in time: servers may still be busy with what a student has just changed."""
    with contextlib.suppress(WaitTimeout):
        return wait_until(condition, within_s, "what was changed to take effect")
    return False

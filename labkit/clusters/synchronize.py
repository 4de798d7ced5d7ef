"""Replication: which commits wait for which replicas, applied by reload and verified on the servers."""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Collection, Iterator, Mapping, Sequence

from labkit._internal.lsn import parse_lsn
from labkit._internal.progress import log
from labkit._internal.replication import REMOTE_LEVELS, Replication
from labkit._internal.units import count
from labkit.clusters import sql
from labkit.clusters.node import Node, role_or_none
from labkit.clusters.waiting import wait_until
from labkit.errors import WaitTimeout

_SHORT_STATEMENT_S = 1.0
ANNOUNCED = re.compile(r'standby "([^"]+)" is now a (?:synchronous standby with priority \d+|candidate for quorum.*)')


def apply(
    nodes: Sequence[Node], primary: Node, wanted: Replication, deadline_s: float = 15.0, cut: Collection[str] = ()
) -> dict[str, str]:
    """Set it on every node, so that it outlives a failover, and wait until the primary acts on it.

    Each node lists the others; on a replica the setting sleeps until it is promoted. Verified on the primary: the
    setting, pg_stat_replication.sync_state of every replica that answers, and in its log that each replica which became
    synchronous was announced. Earlier commits are then on k replicas as well. Returns replica -> sync_state, of those
    that answer. Raises BadInput if fewer than k do, ClusterError, and WaitTimeout if the primary does not act on it in
    time; the previous settings are then restored. Replicas that are `cut` off from the primary are set too, but they
    are listed last, and are neither counted nor waited for.
    """
    # One that hangs runs, but can neither be set nor answer for a commit.
    running = [node for node in nodes if node is primary or role_or_none(node) is not None]
    replicas = [node for node in running if node is not primary]
    names = [node.name for node in replicas if node.name not in cut]
    wanted.check(len(names), [node.name for node in nodes if node not in running], sorted(cut))
    expected = wanted.sync_states(names)
    give_up = time.monotonic() + deadline_s
    listed = sorted((node.name for node in nodes), key=lambda name: name in cut)

    def tell(node: Node, promise: Replication) -> None:
        node.configure(settings(promise, [name for name in listed if name != node.name]))

    with primary.session() as connection, undone_on_timeout(running) as previous:
        before = {row["application_name"]: row["sync_state"] for row in sql.replication(connection)}
        since = sql.wal_position(connection).flushed or 0
        # A failover takes a replica's setting as proof: it is lowered before the primary's, and raised after the wait.
        kept = min(wanted, previous[primary.name], key=lambda promise: promise.promises)
        for node in replicas:
            if previous[node.name].promises > kept.promises:
                tell(node, kept)
        tell(primary, wanted)
        if wanted.promises and previous[primary.name].level not in REMOTE_LEVELS:
            _warn_of_older_statements(primary, connection)

        def agreed() -> bool:
            following = sql.followers(connection, since) & expected.keys()
            rows = {row["application_name"]: row["sync_state"] for row in sql.replication(connection)}
            states = {name: state for name, state in rows.items() if name in following}
            return states == expected and sql.settings(connection, ["synchronous_commit"]) == {
                "synchronous_commit": wanted.level
            }

        wait_until(agreed, give_up - time.monotonic(), f"replicas to stream with sync_state {expected}", primary)
        wait_kept(primary, connection, wanted, max(0.0, give_up - time.monotonic()))
        for node in replicas:
            tell(node, wanted)
        fresh = {n for n, state in expected.items() if state in _COUNTING and before.get(n) not in _COUNTING}
        # The announcement comes with the replica's next report, within wal_receiver_status_interval. A replica that was
        # synchronous at its last report, and is again at its next, is not announced again: any earlier line will do.
        wait_until(
            lambda: fresh <= set(announced(primary)),
            max(0.0, give_up - time.monotonic()),
            f"the log's announcement of {', '.join(sorted(fresh))} as synchronous",
            primary,
            interval_s=0.05,
        )
    return expected


def _warn_of_older_statements(primary: Node, connection: sql.Connection) -> None:
    """A backend reloads its settings between statements, so one that is running keeps the lower synchronous_commit."""
    ((changed_at,),) = connection.execute("SELECT clock_timestamp()")
    query = (
        "SELECT FROM pg_stat_activity WHERE backend_type = 'client backend' AND state = 'active' AND query_start < %s"
    )

    def running() -> int:
        return connection.execute(query, (changed_at,)).rowcount

    try:
        wait_until(lambda: not running(), _SHORT_STATEMENT_S, "running statements to end")
    except WaitTimeout:
        older = count(running(), "statement")
        log.warning(
            "%s: %s began before synchronous_commit was raised, and will wait for no replica", primary.name, older
        )


def tell_at_once(nodes: Sequence[Node], wanted: Replication) -> set[str]:
    """Set it on every primary that answers, whether or not replicas are there for its commits; the nodes that have it.

    Replicas are only lowered to it: a failover takes their setting as proof, and nothing is proven here. Raises
    BadInput, ClusterError.
    """
    wanted.check(len(nodes) - 1)
    roles, told = {node: role_or_none(node) for node in nodes}, set()
    for node in sorted((node for node in nodes if roles[node]), key=lambda node: roles[node] == "primary"):
        with node.session() as connection:
            if roles[node] == "primary" or current(connection).promises >= wanted.promises:
                sql.configure(connection, settings(wanted, [other.name for other in nodes if other is not node]))
                told.add(node.name)
    return told


def wait_kept(primary: Node, connection: sql.Connection, promise: Replication, deadline_s: float) -> None:
    """Until `promise`, which the primary was told, holds for all its commits, those from before it too.

    A failover takes the setting as proof that every acknowledged commit is on so many replicas. Raises WaitTimeout.
    """
    if not promise.promises:
        return
    give_up = time.monotonic() + deadline_s

    def in_force() -> bool:
        counting = sum(row["sync_state"] in _COUNTING for row in sql.replication(connection))
        return counting >= promise.k and current(connection) == promise

    wait_until(in_force, deadline_s, f"commits to wait for {promise}", primary)
    earlier = sql.flush_wal(connection)

    def arrived() -> bool:
        flushed = [parse_lsn(row["flush_lsn"]) for row in sql.replication(connection) if _is_listed(row)]
        return sum(lsn >= earlier for lsn in flushed) >= promise.k

    what = f"earlier commits to reach {count(promise.k, 'replica')}"
    wait_until(arrived, max(0.0, give_up - time.monotonic()), what, primary)


def _is_listed(row: Mapping[str, object]) -> bool:
    """Whether a row of pg_stat_replication is of a replica that commits can wait for, and that has reported."""
    return bool(row["sync_priority"] and row["flush_lsn"])


@contextlib.contextmanager
def undone_on_timeout(nodes: Sequence[Node]) -> Iterator[dict[str, Replication]]:
    """Commits must not go on waiting for replicas that do not come. Yields what each node is set to before."""
    before = {node.name: node.settings(_SETTINGS) for node in nodes}
    try:
        yield {name: _meaning(found) for name, found in before.items()}
    except WaitTimeout as error:
        for node in nodes:
            node.configure(before[node.name])
        error.reason += "; the previous settings were restored"
        raise


_COUNTING = ("sync", "quorum")
_SETTINGS = ("synchronous_standby_names", "synchronous_commit")


def settings(wanted: Replication, others: Sequence[str]) -> Mapping[str, str | None]:
    """The settings of a node whose possible replicas are `others`."""
    return {"synchronous_standby_names": wanted.standby_names(others), "synchronous_commit": wanted.level}


def announced(node: Node) -> list[str]:
    """Replicas that the node's log announces as synchronous, in the order of the lines."""
    return [found[1] for found in ANNOUNCED.finditer(node.control.log_tail(2000))]


def current(connection: sql.Connection) -> Replication:
    """What a server is set to. Raises BadInput for what PostgreSQL would not take."""
    return _meaning(sql.settings(connection, _SETTINGS))


def _meaning(found: Mapping[str, str]) -> Replication:
    return Replication.from_setting(found["synchronous_standby_names"], found["synchronous_commit"])

"""Somebody else's servers, and whatever fails them over: labkit asks them, and changes only a table of its own."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Iterator

from labkit._internal import interrupts
from labkit._internal.progress import notice
from labkit._internal.remedies import advice
from labkit._internal.replication import Replication
from labkit.clusters import marks, stalls, synchronize
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node, role_or_none
from labkit.clusters.providers.attach.connection_strings import VARIABLE
from labkit.clusters.providers.attach.provider import AttachProvider
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, WaitTimeout
from labkit.loadgen.generator import limits
from labkit.loadgen.workloads.append_rows import AppendRows

TABLE = "labkit_written"
_WATCHERS = 4  # connections to a server: for its claims, its positions, its first commit, and to read rows back
_TIMELINE = "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)"
_MARK = f"SELECT col_description(to_regclass('{TABLE}'), 1)"
_END_WRITERS = f"""
SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity
WHERE usename = session_user AND datname = current_database() AND application_name = 'labkit'
  AND pid <> pg_backend_pid() AND pid IN (SELECT pid FROM pg_locks WHERE relation = to_regclass('{TABLE}'))"""
"""Commits of a labkit that was killed, or of a server that hung, may still wait for a replica, and lock the table."""


def attached(name: str) -> Cluster:
    """The servers that $LABKIT_ATTACH names. Raises BadInput with everything that is wrong with them, ClusterError."""
    found = AttachProvider().find(name)
    if found is None:
        raise BadInput("no servers are named", remedy=advice(f"name all hosts of the cluster in {VARIABLE}"))
    problems = list(found.problems)
    if len(found.nodes) < 2:
        problems.append(
            f"{VARIABLE} names one server: with one address it is unknown which node acknowledged a row; name all "
            "hosts of the cluster"
        )
    if problems:
        raise BadInput(problems, subject=f"servers of {VARIABLE}")
    check_table(found.primary())
    return found


def last_primary(cluster: Cluster) -> Node | None:
    """The primary, of several the one that was promoted last; None if there is none, or it is not known."""
    timelines: dict[str, Node] = {}
    for node in [node for node in cluster.nodes if role_or_none(node) == "primary"]:
        with contextlib.suppress(ClusterError), node.session() as connection:
            row = connection.execute(_TIMELINE).fetchone()
            assert row is not None
            if row[0] in timelines:
                return None
            timelines[row[0]] = node
    return timelines[max(timelines)] if timelines else None


def wait_whole(cluster: Cluster, replication: Replication, deadline_s: float) -> Node:
    """Until there is one primary, whose commits wait as `replication` says, and all others follow it; returns it.

    Within `own_table`. Raises WaitTimeout with what is lacking.
    """
    mark, lacks = secrets.token_hex(8), ""

    def whole() -> Node | None:
        nonlocal lacks
        try:
            return _whole(cluster, replication, mark)
        except ClusterError as error:
            lacks = f"{error.node}: " * bool(error.node) + error.reason
            return None

    try:
        primary = wait_until(whole, deadline_s, "the cluster to be whole", interval_s=0.2)
    except WaitTimeout as error:
        raise WaitTimeout(f"{error.reason}: {lacks}") from None
    assert primary is not None
    return primary


def _whole(cluster: Cluster, replication: Replication, mark: str) -> Node:
    """The primary. Raises ClusterError with what is lacking.

    A replica follows if a new mark reaches it. Its position would not show that: an old primary's may be ahead, on a
    timeline of its own. Nor would the primary's list of replicas, which takes a right to see and lacks cascading ones.
    """
    roles = cluster.roles()
    primaries = [name for name, role in roles.items() if role == "primary"]
    if len(primaries) != 1 or None in roles.values():
        raise ClusterError(
            ", ".join(f"{name} is {role}" if role else f"{name} does not answer" for name, role in roles.items())
        )
    primary = cluster.node(primaries[0])
    with primary.session() as connection:
        if (now := synchronize.current(connection)) != replication:
            raise ClusterError(f"it commits with {now}/{now.level}, not {replication}/{replication.level} as before")
        if connection.execute(_MARK).fetchone() != (mark,):
            connection.execute("SET lock_timeout = '2s'; SET synchronous_commit = local")
            connection.execute(f"COMMENT ON COLUMN {TABLE}.key IS '{mark}'")
    for node in [node for node in cluster.nodes if node is not primary]:
        with node.session(connect_timeout=2) as connection:
            if connection.execute(_MARK).fetchone() != (mark,):
                raise ClusterError(f"it does not follow {primary.name}")
    stalls.check_commits(primary)
    return primary


@contextlib.contextmanager
def own_table(cluster: Cluster, deadline_s: float = 60.0) -> Iterator[AppendRows]:
    """An empty table of labkit's own on every server, and what writes to it; removed at the end from every primary.

    Raises BadInput if there is one that labkit did not make, which stays as it is; ClusterError, WaitTimeout.
    """
    workload, primary = AppendRows(table=TABLE), cluster.primary()
    check_table(primary)
    with primary.session() as connection:
        connection.execute("SET synchronous_commit = local")  # its replicas may be gone, and are waited for below
        connection.execute(_END_WRITERS)
        with connection.transaction():
            for statement in workload.schema:
                connection.execute(statement)
            marks.mark(connection, TABLE, "rows of managed-failover")
    try:
        wait_until(lambda: all(map(_has_table, cluster.replicas())), deadline_s, f"every replica to have {TABLE}")
        yield workload
    finally:
        with interrupts.shielded():
            primaries = [node for node in cluster.nodes if role_or_none(node) == "primary"]
            for node in primaries:
                _drop(node)
            if not primaries:
                notice(f"no primary answers, so {TABLE} stays; the next run removes it, as does DROP TABLE {TABLE}")


def check_table(primary: Node) -> None:
    """Raises BadInput if labkit's table cannot be made there, or if somebody else has one of its name."""
    asked = "SELECT current_schema(), has_schema_privilege(current_schema(), 'CREATE')"
    with primary.session() as connection:
        row = connection.execute(asked).fetchone()
        is_own = marks.is_marked(connection, TABLE)
    assert row is not None
    if is_own is False:
        helps = advice("rename it, or attach another database")
        raise BadInput(f"there is a table {TABLE} that labkit did not make: it is left alone", remedy=helps)
    if not row[1]:
        helps = advice(f'have their owner run GRANT CREATE ON SCHEMA "{row[0]}" TO that user on the primary')
        raise BadInput(f"{primary.name}: its user may not create a table there", remedy=helps)


def check_room(cluster: Cluster, writers: int) -> None:
    """Raises BadInput if the writers need more than half of the connections that are free on a server; any of them may
    become their primary. Raises ClusterError."""
    name, (free, limit) = min(
        ((node.name, limits.free_connections(node)) for node in cluster.nodes), key=lambda found: found[1]
    )
    if writers > (most := max(0, free - _WATCHERS) // 2):
        raise BadInput(
            f"writers: {writers} are too many for {name}, where {limit} leaves {free} connections; labkit needs "
            f"{_WATCHERS} to watch, and takes at most half of the others{f'; use at most {most}' * bool(most)}"
        )


def _has_table(node: Node) -> bool:
    with node.session() as connection:
        return bool(marks.is_marked(connection, TABLE))


def _drop(node: Node) -> None:
    """Remove the table from a primary, if that has it."""
    try:
        with node.session(connect_timeout=2) as connection:
            connection.execute("SET lock_timeout = '5s'; SET synchronous_commit = local")  # its replicas may be gone
            if marks.is_marked(connection, TABLE):
                connection.execute(_END_WRITERS)
                connection.execute(f"DROP TABLE {TABLE}")
    except ClusterError as error:
        notice(f"{TABLE} could not be removed from {node.name} ({error.reason}); run DROP TABLE {TABLE} there")

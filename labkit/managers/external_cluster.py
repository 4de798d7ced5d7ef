"""Attached servers (the user's own, from $LABKIT_ATTACH) whose failover is handled by their own HA manager.

labkit only queries these servers, and writes to nothing but its own scratch table.
"""

import contextlib
import secrets
from collections.abc import Iterator

from labkit._internal import interrupts
from labkit._internal.notices import print_notice
from labkit._internal.remedies import make_text_remedy
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node, query_role_or_none
from labkit.clusters.providers.attach.connection_strings import ATTACH_VARIABLE
from labkit.clusters.providers.attach.provider import AttachProvider
from labkit.clusters.queries import table_ownership
from labkit.clusters.replication import stall_diagnosis, sync_replication
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, WaitTimeout
from labkit.loadgen.generator import server_limits
from labkit.loadgen.workloads.append_rows import AppendRowsWorkload

SCRATCH_TABLE = "labkit_written"
# On each server labkit opens four connections besides the writers': to poll the role, to poll the LSN, to test whether
# commits succeed, and to read the rows back.
_MONITORING_CONNECTIONS = 4
_READ_MARK_SQL = f"SELECT col_description(to_regclass('{SCRATCH_TABLE}'), 1)"
_TERMINATE_WRITERS_SQL = f"""
SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity
WHERE usename = session_user AND datname = current_database() AND application_name = 'labkit'
  AND pid <> pg_backend_pid() AND pid IN (SELECT pid FROM pg_locks WHERE relation = to_regclass('{SCRATCH_TABLE}'))"""
"""Terminates leftover writer sessions after labkit was killed or a server hung.

Their commits may still be waiting for a replica, and so hold locks on the table.
"""


def attach_cluster(name: str) -> Cluster:
    """Return the cluster that $LABKIT_ATTACH names.

    Raises BadInput with every reason why the servers are unsuitable, or ClusterError if querying them fails.
    """
    cluster = AttachProvider().find(name)
    if cluster is None:
        raise BadInput(
            "no servers are specified", remedy=make_text_remedy(f"list all hosts of the cluster in {ATTACH_VARIABLE}")
        )
    problems = list(cluster.problems)
    if len(cluster.nodes) < 2:
        problems.append(
            f"{ATTACH_VARIABLE} names one server: with one address it is unknown which node acknowledged a row; "
            "name all hosts of the cluster"
        )
    if problems:
        raise BadInput(problems, subject=f"servers of {ATTACH_VARIABLE}")
    check_can_create_scratch_table(cluster.primary())
    return cluster


def find_newest_primary(cluster: Cluster) -> Node | None:
    """Return the primary with the newest timeline; None if there is no primary, or if two share a timeline."""
    timelines: dict[int, Node] = {}
    for node in [node for node in cluster.nodes if query_role_or_none(node) == "primary"]:
        with contextlib.suppress(ClusterError), node.session() as connection:
            timeline = sql.read_primary_timeline(connection)
            if timeline in timelines:
                return None
            timelines[timeline] = node
    return timelines[max(timelines)] if timelines else None


def wait_healthy(cluster: Cluster, replication: SyncReplicationSetting, deadline_s: float) -> Node:
    """Wait until exactly one node is primary and all others follow it, and return that primary.

    The primary must also have the synchronous replication setting `replication`. Call this inside the with-block of
    `create_scratch_table`. Raises WaitTimeout, which says why the cluster is still not healthy.
    """
    mark, problem = secrets.token_hex(8), ""

    def find_primary_if_healthy() -> Node | None:
        nonlocal problem
        try:
            return _check_healthy(cluster, replication, mark)
        except ClusterError as error:
            problem = (f"{error.node}: " if error.node else "") + error.reason
            return None

    try:
        primary = wait_until(find_primary_if_healthy, deadline_s, "the cluster to be healthy", interval_s=0.2)
    except WaitTimeout as error:
        raise WaitTimeout(f"{error.reason}: {problem}") from None
    assert primary is not None
    return primary


def _check_healthy(cluster: Cluster, replication: SyncReplicationSetting, mark: str) -> Node:
    """Return the primary if the cluster is healthy; otherwise raise ClusterError with the problem.

    Replication is tested by storing the random string `mark` as a column comment on the primary, and looking for it on
    each replica. Comparing LSNs would not work, because an old primary may be ahead on its own timeline.
    pg_stat_replication would not work either, because it needs a privilege and omits cascading replicas.
    """
    roles = cluster.roles()
    primaries = [name for name, role in roles.items() if role == "primary"]
    if len(primaries) != 1 or None in roles.values():
        raise ClusterError(
            ", ".join(f"{name} is {role}" if role else f"{name} does not respond" for name, role in roles.items())
        )
    primary = cluster.node(primaries[0])
    with primary.session() as connection:
        if (current := sync_replication.read_sync_setting(connection)) != replication:
            raise ClusterError(
                f"the primary commits with {current}/{current.level}, not {replication}/{replication.level} as before"
            )
        if connection.execute(_READ_MARK_SQL).fetchone() != (mark,):
            connection.execute("SET lock_timeout = '2s'; SET synchronous_commit = local")
            connection.execute(f"COMMENT ON COLUMN {SCRATCH_TABLE}.key IS '{mark}'")
    for node in [node for node in cluster.nodes if node is not primary]:
        with node.session(connect_timeout=2) as connection:
            if connection.execute(_READ_MARK_SQL).fetchone() != (mark,):
                raise ClusterError(f"the node does not follow {primary.name}")
    stall_diagnosis.check_enough_sync_replicas(primary)
    return primary


@contextlib.contextmanager
def create_scratch_table(cluster: Cluster, deadline_s: float = 60.0) -> Iterator[AppendRowsWorkload]:
    """Create labkit's empty table, wait until every replica has it, and yield the workload that writes to it.

    On exit the table is dropped on every primary. Raises BadInput if a table of that name exists that labkit did not
    create, and leaves that table alone. Raises ClusterError, WaitTimeout.
    """
    workload, primary = AppendRowsWorkload(table=SCRATCH_TABLE), cluster.primary()
    check_can_create_scratch_table(primary)
    with primary.session() as connection:
        connection.execute("SET synchronous_commit = local")  # do not wait for replicas here: they may be down
        connection.execute(_TERMINATE_WRITERS_SQL)
        with connection.transaction():
            for statement in workload.create_table_statements:
                connection.execute(statement)
            table_ownership.mark_as_created_by_labkit(connection, SCRATCH_TABLE, "rows of managed-failover")
        created_lsn = sql.read_wal_position(connection).highest_lsn
    try:
        _wait_for_scratch_table_on_replicas(cluster, created_lsn, deadline_s)
        yield workload
    finally:
        with interrupts.defer_sigterm():
            primaries = [node for node in cluster.nodes if query_role_or_none(node) == "primary"]
            for node in primaries:
                _drop_scratch_table(node)
            if not primaries:
                print_notice(
                    f"no primary responds, so {SCRATCH_TABLE} was not dropped; the next "
                    f"run drops it, or run DROP TABLE {SCRATCH_TABLE}"
                )


def check_can_create_scratch_table(primary: Node) -> None:
    """Raise BadInput if labkit's table cannot be created on the primary, or if another table has its name."""
    query = "SELECT current_schema(), has_schema_privilege(current_schema(), 'CREATE')"
    with primary.session() as connection:
        row = sql.fetch_row(connection, query)
        is_labkit_table = table_ownership.is_created_by_labkit(connection, SCRATCH_TABLE)
    if is_labkit_table is False:
        remedy = make_text_remedy("rename it, or attach another database")
        raise BadInput(f"there is a table {SCRATCH_TABLE} that labkit did not make: it is left alone", remedy=remedy)
    if not row[1]:
        remedy = make_text_remedy(f'have an admin run GRANT CREATE ON SCHEMA "{row[0]}" TO that user on the primary')
        raise BadInput(f"{primary.name}: the user may not create a table there", remedy=remedy)


def check_free_connections(cluster: Cluster, writers: int) -> None:
    """Raise BadInput if the writers need more than half of the free connections on any server.

    Every server is checked, because any may become the primary. Raises ClusterError if one cannot be queried.
    """
    name, (free, limit) = min(
        ((node.name, server_limits.count_free_connections(node)) for node in cluster.nodes), key=lambda item: item[1]
    )
    if writers > (max_writers := max(0, free - _MONITORING_CONNECTIONS) // 2):
        raise BadInput(
            f"writers: {writers} are too many for {name}, where {limit} leaves {free} connections; labkit needs "
            f"{_MONITORING_CONNECTIONS} for monitoring, and uses at most half of the rest"
            f"{f'; use at most {max_writers}' if max_writers else ''}"
        )


def _wait_for_scratch_table_on_replicas(cluster: Cluster, created_lsn: int, deadline_s: float) -> None:
    """Wait until every replica has labkit's table. Raises WaitTimeout, which names each replica that lacks it."""
    try:
        wait_until(
            lambda: all(map(_has_scratch_table, cluster.replicas())),
            deadline_s,
            f"every replica to have {SCRATCH_TABLE}",
        )
    except WaitTimeout as error:
        for node in [node for node in cluster.replicas() if not _has_scratch_table(node)]:
            with node.session() as connection:
                reason = stall_diagnosis.explain_replica_lag(connection, created_lsn, deadline_s)
            error.reason += f"; {node.name} ({node.host}:{node.port}): {reason or 'its replay is behind'}"
        raise


def _has_scratch_table(node: Node) -> bool:
    with node.session() as connection:
        return bool(table_ownership.is_created_by_labkit(connection, SCRATCH_TABLE))


def _drop_scratch_table(node: Node) -> None:
    """Drop labkit's table on a primary, if it exists there."""
    try:
        with node.session(connect_timeout=2) as connection:
            connection.execute("SET lock_timeout = '5s'; SET synchronous_commit = local")  # the replicas may be down
            if table_ownership.is_created_by_labkit(connection, SCRATCH_TABLE):
                connection.execute(_TERMINATE_WRITERS_SQL)
                connection.execute(f"DROP TABLE {SCRATCH_TABLE}")
    except ClusterError as error:
        print_notice(
            f"{SCRATCH_TABLE} could not be removed from {node.name} ({error.reason}); "
            f"run DROP TABLE {SCRATCH_TABLE} there"
        )

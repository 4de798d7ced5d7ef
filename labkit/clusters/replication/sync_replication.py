"""Synchronous replication settings: applied to a cluster by reload, and verified on the servers."""

import contextlib
import re
import time
from collections.abc import Collection, Iterator, Mapping, Sequence

from labkit._internal.lsn import parse_lsn
from labkit._internal.notices import log
from labkit._internal.number_formatting import format_quantity
from labkit._internal.sync_replication_setting import ASYNC, REMOTE_LEVELS, SyncReplicationSetting
from labkit.clusters import sql
from labkit.clusters.logs import node_log, server_log
from labkit.clusters.node import Node, query_role_or_none
from labkit.clusters.replication import disconnection, topology
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, WaitTimeout

_SHORT_STATEMENT_S = 1.0
SYNC_STANDBY_LOG_LINE = re.compile(
    r'standby "(.*)" is now a (?:synchronous standby with priority \d+|candidate for quorum.*)'
)


def check_enough_replicas(
    wanted: SyncReplicationSetting,
    replicas: Sequence[Node],
    available: Collection[str],
    cut: Collection[str] = (),
    cascaded: Sequence[str] = (),
) -> None:
    """Raise BadInput if `wanted` is invalid or needs more than the `available` replicas; name each other one's fix."""
    down, frozen, disconnected, not_streaming = [], [], [], []
    for node in replicas:
        if node.name in (*available, *cut, *cascaded):
            continue
        if not node.control.running():
            down.append(node.name)
        elif node.is_frozen():
            frozen.append(node.name)
        elif disconnection.is_disconnected(node):
            disconnected.append(node.name)
        else:
            not_streaming.append(node.name)
    wanted.check_satisfiable(
        len(available),
        down,
        sorted(cut),
        cascaded,
        disconnected=disconnected,
        not_streaming=not_streaming,
        frozen=frozen,
    )


def apply_sync_setting(
    nodes: Sequence[Node],
    primary: Node,
    wanted: SyncReplicationSetting,
    deadline_s: float = 15.0,
    cut: Collection[str] = (),
) -> dict[str, str]:
    """Set synchronous replication on every node, so that it survives a failover; wait until the primary enforces it.

    Each node lists the others in synchronous_standby_names; on a replica the setting has no effect until promotion.
    Three things are verified on the primary: the setting, pg_stat_replication.sync_state of every reachable replica,
    and, if labkit can read the log, a line for each replica that became synchronous. The function also waits until
    earlier commits have reached k replicas, where `wanted` is FIRST k or ANY k.

    `cut` names the replicas that are partitioned from the primary. They are configured too, but come last in
    synchronous_standby_names, and are neither counted nor waited for. Nor are cascaded or disconnected replicas, which
    cannot acknowledge commits. They are listed all the same, so that they count once they stream from a primary.

    Return the sync_state of each reachable replica. Raises BadInput if fewer than k direct standbys are reachable, and
    ClusterError if a server fails. Raises WaitTimeout, after restoring the previous settings, if the primary does not
    enforce the new ones in time.
    """
    # Skip hung servers: they are running, but can neither be configured nor acknowledge a commit.
    running = [node for node in nodes if node is primary or query_role_or_none(node) is not None]
    replicas = [node for node in running if node is not primary]
    others = [node for node in nodes if node is not primary]
    cascaded = [node.name for node in replicas if topology.read_upstream(node, others)]
    direct_standbys = _list_connected_replicas(replicas, excluded=[*cut, *cascaded])
    check_enough_replicas(wanted, others, direct_standbys, cut, cascaded)
    expected = wanted.expected_sync_states(direct_standbys)
    all_states = {node.name: expected.get(node.name, ASYNC) for node in replicas if node.name not in cut}
    deadline = time.monotonic() + deadline_s
    standby_order = sorted((node.name for node in nodes), key=lambda name: name in cut)

    def configure_node(node: Node, setting: SyncReplicationSetting) -> None:
        node.configure(build_node_settings(setting, [name for name in standby_order if name != node.name]))

    with (
        primary._own_session() as connection,
        restore_sync_settings_on_timeout(running) as previous,
        restore_primary_on_abort(primary, replicas),
    ):
        states_before = _read_sync_states(connection)
        flushed_lsn = sql.read_wal_position(connection).flushed or 0

        # The order of the changes matters. A failover cannot query a dead primary, so it reads
        # synchronous_standby_names on the replicas, and assumes that every acknowledged commit is on that many
        # replicas. A replica's value must therefore never require more replicas than the primary's. To lower the
        # number, change the replicas first. To raise it, change the primary first.
        weaker = min(wanted, previous[primary.name], key=lambda setting: setting.guaranteed_replicas)
        for node in replicas:
            if previous[node.name].guaranteed_replicas > weaker.guaranteed_replicas:
                configure_node(node, weaker)
        configure_node(primary, wanted)
        if wanted.guaranteed_replicas and previous[primary.name].level not in REMOTE_LEVELS:
            _warn_if_statements_keep_old_level(primary, connection)

        wait_until(
            lambda: _is_applied(connection, wanted, expected, flushed_lsn),
            deadline - time.monotonic(),
            f"replicas to stream with sync_state {expected}",
            primary,
        )
        wait_until_enforced(primary, connection, wanted, max(0.0, deadline - time.monotonic()))
        for node in replicas:
            configure_node(node, wanted)

        newly_synchronous = _select_synchronous(expected) - _select_synchronous(states_before)
        if newly_synchronous and _is_log_readable(primary, connection):
            _wait_until_logged_as_synchronous(primary, newly_synchronous, max(0.0, deadline - time.monotonic()))
    return all_states


def _list_connected_replicas(replicas: Sequence[Node], excluded: Collection[str]) -> list[str]:
    """Return the names of the replicas that are neither `excluded` nor disconnected by `Node.disconnect`."""
    return [node.name for node in replicas if node.name not in excluded and not disconnection.is_disconnected(node)]


def _read_sync_states(connection: sql.Connection) -> dict[str, str]:
    """Return pg_stat_replication.sync_state by application_name."""
    return {row["application_name"]: row["sync_state"] for row in sql.read_pg_stat_replication(connection)}


def _select_synchronous(sync_states: Mapping[str, str]) -> set[str]:
    """Return the names of the replicas whose sync_state lets them acknowledge commits."""
    return {name for name, state in sync_states.items() if state in _SYNCHRONOUS_STATES}


def _is_applied(
    connection: sql.Connection, wanted: SyncReplicationSetting, expected: Mapping[str, str], flushed_lsn: int
) -> bool:
    """Return whether the replicas stream with the `expected` sync_state, and synchronous_commit is as wanted."""
    following = sql.list_streaming_replicas(connection, flushed_lsn) & expected.keys()
    states = {name: state for name, state in _read_sync_states(connection).items() if name in following}
    if states != expected:
        return False
    return sql.read_settings(connection, ["synchronous_commit"])["synchronous_commit"] == wanted.level


def _wait_until_logged_as_synchronous(primary: Node, names: set[str], deadline_s: float) -> None:
    """Wait for the log line "is now a synchronous standby" of each of these replicas. Raises WaitTimeout.

    The primary writes it at the replica's next status report, within wal_receiver_status_interval. An older line counts
    too, because the primary writes no new one if the replica was already synchronous at its previous report.
    """
    wait_until(
        lambda: names <= set(read_logged_sync_standbys(primary)),
        deadline_s,
        f"the server log to report {', '.join(sorted(names))} as synchronous",
        primary,
        interval_s=0.05,
    )


def _is_log_readable(node: Node, connection: sql.Connection) -> bool:
    """Return whether the node's log file exists, and its settings send LOG messages there in a form labkit reads."""
    settings = sql.read_settings_fast(connection, server_log.LOGGING_SETTINGS)
    return not server_log.describe_unreadable_logging(settings) and bool(node.control.log_tail())


def _warn_if_statements_keep_old_level(primary: Node, connection: sql.Connection) -> None:
    """Warn if running statements keep the old synchronous_commit: a backend reloads only between statements."""
    ((changed_at,),) = connection.execute("SELECT clock_timestamp()")
    query = (
        "SELECT FROM pg_stat_activity WHERE backend_type = 'client backend' AND state = 'active' AND query_start < %s"
    )

    def count_older_statements() -> int:
        return connection.execute(query, (changed_at,)).rowcount

    try:
        wait_until(lambda: not count_older_statements(), _SHORT_STATEMENT_S, "running statements to end")
    except WaitTimeout:
        older = format_quantity(count_older_statements(), "statement")
        log.warning(
            "%s: %s began before synchronous_commit was raised, and will wait for no replica", primary.name, older
        )


def apply_sync_setting_without_waiting(nodes: Sequence[Node], wanted: SyncReplicationSetting) -> set[str]:
    """Apply `wanted` to every reachable primary, even with too few replicas. Return the names of the changed nodes.

    A replica gets the new setting only if that does not raise the required number of synchronous replicas. A failover
    reads this number on the replicas to rule out data loss. The replicas must therefore not get a higher number until
    the primary enforces it, and this function does not wait for that. Raises BadInput, ClusterError.
    """
    roles, configured = {node: query_role_or_none(node) for node in nodes}, set()
    replicas = [node for node in nodes if roles[node] == "replica"]
    cascaded = list(topology.read_upstreams(replicas))
    wanted.check_satisfiable(len(nodes) - 1 - len(cascaded), cascaded=cascaded)
    for node in sorted((node for node in nodes if roles[node]), key=lambda node: roles[node] == "primary"):
        with node._own_session() as connection:
            if (
                roles[node] == "primary"
                or read_sync_setting(connection).guaranteed_replicas >= wanted.guaranteed_replicas
            ):
                others = [other.name for other in nodes if other is not node]
                sql.alter_system_and_reload(connection, build_node_settings(wanted, others))
                configured.add(node.name)
    return configured


def wait_until_enforced(
    primary: Node, connection: sql.Connection, setting: SyncReplicationSetting, deadline_s: float
) -> None:
    """Wait until the primary enforces `setting` (FIRST k or ANY k), and earlier commits have reached k replicas too.

    A failover relies on the setting to mean that every acknowledged commit is on k replicas. Raises WaitTimeout.
    """
    if not setting.guaranteed_replicas:
        return
    deadline = time.monotonic() + deadline_s

    def is_enforced() -> bool:
        synchronous = sum(row["sync_state"] in _SYNCHRONOUS_STATES for row in sql.read_pg_stat_replication(connection))
        return synchronous >= setting.k and read_sync_setting(connection) == setting

    wait_until(is_enforced, deadline_s, f"commits to wait for {setting}", primary)
    flushed_lsn = sql.flush_wal(connection)

    def has_replicated() -> bool:
        flushed = [
            parse_lsn(row["flush_lsn"]) for row in sql.read_pg_stat_replication(connection) if _is_sync_candidate(row)
        ]
        return sum(lsn >= flushed_lsn for lsn in flushed) >= setting.k

    awaited = f"earlier commits to reach {format_quantity(setting.k, 'replica')}"
    wait_until(has_replicated, max(0.0, deadline - time.monotonic()), awaited, primary)


def _is_sync_candidate(row: Mapping[str, object]) -> bool:
    """Return whether the replica in a pg_stat_replication row is in synchronous_standby_names and has a flush LSN."""
    return bool(row["sync_priority"] and row["flush_lsn"])


@contextlib.contextmanager
def restore_primary_on_abort(primary: Node, replicas: Sequence[Node]) -> Iterator[None]:
    """Restore the previous synchronous replication settings if the block is interrupted, or a node rejects a change.

    A replica must never require more replicas than the primary enforces. So the replicas are restored first, and one
    whose number has been lowered keeps the lower number.
    """
    before = {node: node.settings(_SETTINGS) for node in [*replicas, primary]}
    try:
        yield
    except WaitTimeout:
        raise
    except (ClusterError, KeyboardInterrupt) as error:
        with contextlib.suppress(ClusterError):
            for node, settings in before.items():
                current = node.settings(_SETTINGS)
                is_raise = _parse_settings(settings).guaranteed_replicas > _parse_settings(current).guaranteed_replicas
                if current != settings and (node is primary or not is_raise):
                    node.configure(settings)
            error.add_note("The primary has its previous synchronous replication settings.")
        raise


@contextlib.contextmanager
def restore_sync_settings_on_timeout(nodes: Sequence[Node]) -> Iterator[dict[str, SyncReplicationSetting]]:
    """Yield each node's current synchronous replication setting, and restore them if the block raises WaitTimeout.

    Otherwise commits could hang, waiting for replicas that never became synchronous.
    """
    before = {node.name: node.settings(_SETTINGS) for node in nodes}
    try:
        yield {name: _parse_settings(values) for name, values in before.items()}
    except WaitTimeout as error:
        for node in nodes:
            node.configure(before[node.name])
        error.reason += "; the previous settings were restored"
        raise


_SYNCHRONOUS_STATES = ("sync", "quorum")
_SETTINGS = ("synchronous_standby_names", "synchronous_commit")


def build_node_settings(wanted: SyncReplicationSetting, others: Sequence[str]) -> Mapping[str, str | None]:
    """Return synchronous_standby_names and synchronous_commit for a node whose possible replicas are `others`."""
    return {"synchronous_standby_names": wanted.format_standby_names(others), "synchronous_commit": wanted.level}


def read_logged_sync_standbys(node: Node) -> list[str]:
    """Return the replicas that the node's log reports as synchronous standbys, in log order."""
    return [match[1] for match in SYNC_STANDBY_LOG_LINE.finditer(node_log.read_raw_tail(node, 2000))]


def read_sync_setting(connection: sql.Connection) -> SyncReplicationSetting:
    """Return a server's synchronous replication setting. Raises BadInput for a value that PostgreSQL would reject."""
    return _parse_settings(sql.read_settings(connection, _SETTINGS))


def _parse_settings(values: Mapping[str, str]) -> SyncReplicationSetting:
    return SyncReplicationSetting.from_standby_names(values["synchronous_standby_names"], values["synchronous_commit"])

"""Waits that keep `labkit.audit` from counting rows as lost which are still on their way to the audited node."""

import contextlib
import time

from labkit._internal.remedies import make_text_remedy
from labkit.clusters import sql
from labkit.clusters.node import Node, query_role_or_none
from labkit.clusters.queries import connection_reuse
from labkit.clusters.replication import disconnection, replica_lag, subscriptions
from labkit.clusters.waiting import becomes_true_within, wait_until
from labkit.errors import ClusterError, WaitTimeout

_ARRIVAL_TIMEOUT_S = 10.0
_REPLAY_TIMEOUT_S, _TORN_RECORD_WAIT_S = 10.0, 1.0
_REPLAY_WAITS_FOR_WAL_SQL = """
SELECT FROM pg_stat_activity
WHERE backend_type = 'startup' AND wait_event IN ('RecoveryWalStream', 'RecoveryRetrieveRetryInterval')"""


def find_live_primary(node: Node) -> Node | None:
    """Return another member of the node's cluster that responds as primary, if there is one."""
    others = (other for other in node._cluster_nodes if other.name != node.name and not other.is_standalone)
    return next((other for other in others if not other.is_frozen() and query_role_or_none(other) == "primary"), None)


def find_wal_source(node: Node, connection: sql.Connection) -> Node | None:
    """Return the live primary, if the node has a WAL receiver and has not diverged from that primary."""
    primary = find_live_primary(node) if disconnection.has_connected_wal_receiver(connection) else None
    if primary is None or replica_lag.find_diverged_replicas(primary, [node]):
        return None
    return primary


def wait_for_arrival(node: Node, connection: sql.Connection, wal_source: Node | None) -> str:
    """Wait until a subscriber, or a replica of `wal_source`, has all commits of the primary; else return a warning."""
    is_subscriber = subscriptions.subscribes_to_cluster(node, connection)
    primary = find_live_primary(node) if is_subscriber else wal_source
    if primary is None:
        return ""

    def has_arrived(lsn: int) -> bool:
        if not is_subscriber:
            return (sql.read_wal_position(connection).received or 0) >= lsn
        slot = subscriptions.read_slowest_slots(primary, node._cluster_nodes).get(node.name)
        is_copying = node.name in subscriptions.find_unfinished_copies(node._cluster_nodes)
        return slot is None or (slot.lsn >= lsn and not is_copying)  # A failover may have lost the slot.

    with contextlib.suppress(ClusterError), connection_reuse.reuse_connections():
        with primary._own_session() as source:
            flushed_lsn = sql.flush_wal(source)
        if becomes_true_within(lambda: has_arrived(flushed_lsn), _ARRIVAL_TIMEOUT_S):
            return ""
    return f"{node.name} is still behind {primary.name}, so the missing rows may yet arrive; audit again later"


def wait_for_replay(node: Node, connection: sql.Connection) -> None:
    """Wait until a replica has replayed all received WAL: rows in that WAL survive a promotion, so are not lost."""
    if sql.read_role(connection) != "replica":
        return
    received = sql.read_wal_position(connection).received or 0
    torn_record_deadline = time.monotonic() + _TORN_RECORD_WAIT_S

    def has_replay_finished() -> bool:
        if (sql.read_wal_position(connection).replayed or 0) >= received:
            return True
        # If the primary was killed, the received WAL may end in the middle of a record, and replay never reaches that
        # LSN. Replay has then finished once the startup process waits for more WAL.
        is_overdue = time.monotonic() > torn_record_deadline
        return is_overdue and connection.execute(_REPLAY_WAITS_FOR_WAL_SQL).fetchone() is not None

    try:
        wait_until(has_replay_finished, _REPLAY_TIMEOUT_S, "replay", node)
    except WaitTimeout as error:
        reason = "the node has received WAL that it has not replayed, so rows would wrongly count as lost"
        raise ClusterError(
            reason, remedy=make_text_remedy("promote the node, or resume its WAL replay and remove any replay delay")
        ) from error

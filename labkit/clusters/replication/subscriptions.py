"""Logical subscribers, among a cluster's standalone nodes or external to it, and their replication slots.

A subscriber's position comes from its slots, because pg_stat_replication has no row for it while its apply worker keeps
exiting after a conflict. The slots advance even while a table's initial copy keeps failing, so the lag is unknown until
pg_subscription_rel shows every table as copied.
"""

import contextlib
import re
from collections.abc import Collection, Container, Iterable, Sequence
from typing import Literal, NamedTuple

from labkit._internal.names import EXTERNAL_SUBSCRIBER_PREFIX
from labkit.clusters.capabilities import SupportsOfflineFileAccess
from labkit.clusters.node import Node
from labkit.clusters.replication import topology
from labkit.clusters.sql import Connection
from labkit.errors import ClusterError

Kind = Literal["subscriber", "standalone"]

SUBSCRIPTIONS_QUERY = "SELECT subslotname::text, subconninfo FROM pg_subscription WHERE subslotname IS NOT NULL"
# confirmed_flush_lsn trails the apply position until the subscriber has flushed its WAL, so prefer replay_lsn.
LOGICAL_SLOTS_QUERY = """
SELECT slot_name::text, (greatest(confirmed_flush_lsn, replay_lsn) - '0/0')::bigint AS lsn,
       coalesce(state, CASE WHEN active THEN 'unknown' ELSE 'disconnected' END) AS state, sync_state,
       extract(epoch FROM replay_lag)::float8 AS replay_lag_s
FROM pg_replication_slots LEFT JOIN pg_stat_replication ON pid = active_pid WHERE confirmed_flush_lsn IS NOT NULL"""
SUBSCRIBED_DATABASES_QUERY = """
SELECT DISTINCT datname::text, datname = current_database()
FROM pg_subscription JOIN pg_database d ON d.oid = subdbid"""
# pg_subscription_rel covers one database. In the states s and r, a table's changes come through the main slot.
UNCOPIED_TABLES_QUERY = """
SELECT subslotname::text, srrelid::regclass::text FROM pg_subscription_rel JOIN pg_subscription s ON s.oid = srsubid
WHERE srsubstate NOT IN ('s', 'r') AND subslotname IS NOT NULL ORDER BY 2"""
_TABLE_SYNC_SLOT = re.compile(r"pg_\d+_sync_\d+_\d+")  # exists only while a subscription copies a table
_MAX_LISTED_TABLES = 3
PG_SUBSCRIPTION_FILE, _MAX_CATALOG_BYTES, _NAME_BYTES = "global/6100", 2**20, 64


class LogicalSlot(NamedTuple):
    """A logical slot: the LSN up to which its subscriber has applied changes, and its row of pg_stat_replication."""

    slot_name: str
    lsn: int
    state: str
    sync_state: str | None
    replay_lag_s: float | None


def select_cluster_slots(subscriptions: Iterable[Sequence[str]], nodes: Collection[Node]) -> set[str]:
    """Return the slot of each row of SUBSCRIPTIONS_QUERY whose publisher is a member among `nodes`."""
    members = [node for node in nodes if not node.is_standalone]
    return {slot for slot, conninfo in subscriptions if topology.find_upstream(conninfo, members)}


def subscribes_to_cluster(node: Node, connection: Connection) -> bool:
    """Return whether a node, queried through `connection`, has a subscription to a member of its cluster."""
    return node.is_standalone and bool(
        select_cluster_slots(connection.execute(SUBSCRIPTIONS_QUERY), node._cluster_nodes)
    )


class StoredSlotNames:
    """The slot names in the pg_subscription file of a node that cannot be queried, for testing with `in`."""

    def __init__(self, node: Node) -> None:
        self._catalog = b""
        with contextlib.suppress(ClusterError):
            if isinstance(node.control, SupportsOfflineFileAccess):
                self._catalog = node.control.read_file(PG_SUBSCRIPTION_FILE, 0, _MAX_CATALOG_BYTES)

    def __contains__(self, name: object) -> bool:
        return str(name).encode().ljust(_NAME_BYTES, b"\0") in self._catalog


def read_subscribed_slots(nodes: Collection[Node]) -> dict[str, list[tuple[Node, LogicalSlot]]]:
    """Map the name of each standalone node that subscribes to the cluster to its slots, each with its publisher."""
    standalone = [node for node in nodes if node.is_standalone]
    slots: dict[str, tuple[Node, LogicalSlot]] = {}
    for member in [node for node in nodes if standalone and not node.is_standalone and not node.is_frozen()]:
        with contextlib.suppress(ClusterError), member._own_session(connect_timeout=2) as connection:
            is_primary = connection.info.parameter_status("in_hot_standby") != "on"
            for slot in map(LogicalSlot._make, connection.execute(LOGICAL_SLOTS_QUERY)):
                if is_primary or slot.slot_name not in slots:  # A replica may hold a synchronized copy of the slot.
                    slots[slot.slot_name] = member, slot
    subscribed = {}
    for node in standalone if slots else ():
        names = _read_slot_names(node, nodes)
        if own := [slots[name] for name in sorted(slots) if name in names]:
            subscribed[node.name] = own
    return subscribed


def select_external_slots(
    slots: Iterable[LogicalSlot], slots_of_nodes: Collection[Container[str]]
) -> dict[str, LogicalSlot]:
    """Return the slots that no node's subscription uses, each under the name `slot NAME`."""
    return {
        EXTERNAL_SUBSCRIBER_PREFIX + slot.slot_name: slot
        for slot in sorted(slots, key=lambda slot: slot.slot_name)
        if not _TABLE_SYNC_SLOT.fullmatch(slot.slot_name) and not any(slot.slot_name in own for own in slots_of_nodes)
    }


def read_slowest_slots(primary: Node, nodes: Collection[Node]) -> dict[str, LogicalSlot]:
    """Map each subscriber to its slowest slot: first the nodes, then the primary's external subscribers."""
    subscribed = {name: [slot for _, slot in slots] for name, slots in read_subscribed_slots(nodes).items()}
    with primary._own_session() as connection:
        on_primary = list(map(LogicalSlot._make, connection.execute(LOGICAL_SLOTS_QUERY)))
    slowest = {name: min(own, key=lambda s: (s.lsn, s.state == "streaming")) for name, own in subscribed.items()}
    return slowest | select_external_slots(on_primary, [{s.slot_name for s in own} for own in subscribed.values()])


def read_uncopied_tables(node: Node, database: str) -> list[tuple[str, str]]:
    """Return the rows of UNCOPIED_TABLES_QUERY in one database; none if it refuses connections."""
    with contextlib.suppress(ClusterError), node._own_session(connect_timeout=2, dbname=database) as connection:
        return connection.execute(UNCOPIED_TABLES_QUERY).fetchall()
    return []


def find_unfinished_copies(nodes: Collection[Node]) -> dict[str, ClusterError]:
    """Map each responsive subscriber that has not copied all its tables from the cluster to an error naming them."""
    unfinished = {}
    for node in [node for node in nodes if node.is_standalone and not node.is_frozen()]:
        with contextlib.suppress(ClusterError), node._own_session(connect_timeout=2) as connection:
            slots, tables = select_cluster_slots(connection.execute(SUBSCRIPTIONS_QUERY), nodes), list[str]()
            for database, is_current in connection.execute(SUBSCRIBED_DATABASES_QUERY).fetchall():
                rows = connection.execute(UNCOPIED_TABLES_QUERY) if is_current else read_uncopied_tables(node, database)
                tables += [table for slot, table in rows if slot in slots]
            if tables:
                unfinished[node.name] = ClusterError(describe_unfinished_copy(tables), node=node.name)
    return unfinished


def describe_unfinished_copy(tables: Sequence[str]) -> str:
    """Explain why a subscriber that has yet to copy `tables` has no lag."""
    more = f" and {len(tables) - _MAX_LISTED_TABLES} more" if len(tables) > _MAX_LISTED_TABLES else ""
    return (
        f"the initial table copy of {', '.join(tables[:_MAX_LISTED_TABLES])}{more} has not finished, so the lag is "
        "unknown; if the copy keeps failing, the subscriber's log has the reason"
    )


def query_kinds(nodes: Collection[Node]) -> dict[str, Kind | None]:
    """Map the name of each standalone node to `subscriber` or `standalone`; None if the node is unresponsive."""
    kinds: dict[str, Kind | None] = {}
    for node in [node for node in nodes if node.is_standalone]:
        kinds[node.name] = None
        with contextlib.suppress(ClusterError), node._own_session(connect_timeout=2) as connection:
            has_subscription = connection.execute("SELECT FROM pg_subscription").rowcount
            kinds[node.name] = "subscriber" if has_subscription else "standalone"
    return kinds


def _read_slot_names(node: Node, nodes: Collection[Node]) -> Container[str]:
    if not node.is_frozen():
        with contextlib.suppress(ClusterError), node._own_session(connect_timeout=2) as connection:
            return select_cluster_slots(connection.execute(SUBSCRIPTIONS_QUERY), nodes)
    return StoredSlotNames(node)

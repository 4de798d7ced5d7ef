"""Which node replicates from which: the upstream in each node's primary_conninfo, and the slots that go with it."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING

from psycopg.conninfo import conninfo_to_dict

from labkit._internal.names import DISCONNECTED_PREFIX
from labkit._internal.notices import log, log_notice
from labkit._internal.remedies import make_text_remedy
from labkit._internal.sync_replication_setting import ASYNC, SyncReplicationSetting
from labkit.clusters import sql
from labkit.clusters.capabilities import SupportsOfflineFileAccess
from labkit.errors import ClusterError

if TYPE_CHECKING:
    from labkit.clusters.node import Node

OWN_WAL_FILE = "labkit_has_own_wal"
"""Marks the data directory of a standalone standby that has run as a primary. A pg_rewind that rewinds deletes it."""
# Skip a slot that a client other than the replica of that name is using.
_REPLICA_SLOTS_QUERY = """
SELECT slot_name::text FROM pg_replication_slots LEFT JOIN pg_stat_replication ON pid = active_pid
WHERE slot_type = 'physical' AND (NOT active OR application_name = slot_name)"""


def parse_own_slot(primary_slot_name: str) -> str:
    """Return the slot that a replica with this setting uses while it is connected; empty if it uses none."""
    return primary_slot_name.removeprefix(DISCONNECTED_PREFIX)


def find_upstream(primary_conninfo: str, nodes: Iterable[Node]) -> Node | None:
    """Return the node that `primary_conninfo` points to; None if it is none of `nodes`.

    Of several hosts in the connection string, the first that is a node counts.
    """
    keywords, nodes = conninfo_to_dict(primary_conninfo), list(nodes)
    hosts = str(keywords.get("host") or keywords.get("hostaddr") or "").split(",")
    ports = str(keywords.get("port")).split(",")
    for host, port in zip(hosts, ports if len(ports) > 1 else ports * len(hosts), strict=False):
        spellings = {host, "127.0.0.1"} if host == "localhost" or host.startswith("/") else {host}
        for node in nodes:
            if any(name in spellings and str(n) == port for name, n in (*node._addresses, (node.host, node.port))):
                return node
    return None


def read_primary_conninfo(node: Node) -> str | None:
    """Return a replica's primary_conninfo, from its files if it is stopped. None for a primary, or if it is unknown."""
    with contextlib.suppress(ClusterError):
        if not node.control.running():
            if isinstance(node.control, SupportsOfflineFileAccess) and "standby.signal" in node.control.list_files("."):
                return node.control.read_setting("primary_conninfo")
        elif not node.is_frozen():
            with node._own_session(connect_timeout=2) as connection:
                # pg_settings hides primary_conninfo from unprivileged users.
                query = "SELECT setting FROM pg_settings WHERE name = 'primary_conninfo' AND pg_is_in_recovery()"
                return next((str(setting) for (setting,) in connection.execute(query)), None)
    return None


def read_upstream(node: Node, nodes: Iterable[Node]) -> Node | None:
    """Return the one of `nodes` that the replica `node` is configured to stream from; None if there is none."""
    return find_upstream(read_primary_conninfo(node) or "", nodes)


def read_upstreams(nodes: Collection[Node]) -> dict[str, Node]:
    """Map the name of each replica to the one of `nodes` that it is configured to stream from."""
    return {node.name: upstream for node in nodes if (upstream := read_upstream(node, nodes))}


def list_upstream_chain(node: Node, upstreams: Mapping[str, Node]) -> list[Node]:
    """Return the upstream of `node`, that node's upstream, and so on. A cycle is listed once."""
    chain: list[Node] = []
    while (upstream := upstreams.get(node.name)) and upstream not in chain:
        chain.append(node := upstream)
    return chain


def check_can_follow(replica: Node, to: Node) -> None:
    """Raise ClusterError if `replica` would get no WAL from the primary by streaming from `to`."""
    if to.is_standalone and not replica.is_standalone:
        raise ClusterError(f"it cannot stream from {to.name}, which is no replica of the cluster", node=replica.name)
    check_has_no_own_wal(replica, to)
    chain = [to]
    while chain[-1]._identity != replica._identity:
        upstream = read_upstream(chain[-1], replica._cluster_nodes)
        if upstream is None or upstream in chain:
            return
        chain.append(upstream)
    if len(chain) == 1:
        raise ClusterError("a replica cannot stream from itself", node=replica.name)
    cycle = " → ".join(node.name for node in (replica, *chain))
    remedy = make_text_remedy(f"repoint {chain[-2].name} to the primary first")
    raise ClusterError(f"streaming from {to.name} would make a cycle ({cycle})", node=replica.name, remedy=remedy)


def check_has_no_own_wal(replica: Node, to: Node) -> None:
    """Raise ClusterError if a standalone node that has run as a primary is to stream from the member `to`.

    If their timeline IDs match, the WAL receiver overwrites the node's last checkpoint, so it cannot start again.
    """
    if replica.is_standalone and not to.is_standalone and (replica.data_directory / OWN_WAL_FILE).exists():
        remedies = ["remove the node, and take a new base backup", "run pg_rewind first, if the node was promoted"]
        raise ClusterError(
            f"it has run as a primary and written WAL of its own, so it cannot stream from {to.name}",
            node=replica.name,
            remedy=[make_text_remedy(text) for text in remedies],
        )


def warn_if_commits_hang(replica: Node) -> None:
    """Warn if the primary has too few synchronous standbys, now that `replica` streams from another replica."""
    for node in list_upstream_chain(replica, read_upstreams(replica._cluster_nodes))[-1:]:
        with contextlib.suppress(ClusterError), node._own_session(connect_timeout=2) as connection:
            names, level = sql.read_settings(connection, ["synchronous_standby_names", "synchronous_commit"]).values()
            setting = SyncReplicationSetting.from_standby_names(names, level)
            if sql.read_role(connection) == "primary" and setting.guaranteed_replicas > sum(
                row["sync_state"] != ASYNC and row["application_name"] != replica._application_name
                for row in sql.read_pg_stat_replication(connection)
            ):
                message = "commits hang: they wait for %s, and the cascaded replica %s cannot acknowledge them"
                log.warning(message, setting, replica.name)


def drop_abandoned_slots(holders: Iterable[Node], replicas: Collection[Node]) -> None:
    """On each of `holders`, drop the slots of those `replicas` that labkit has pointed to another node.

    labkit names a replica's slot after the replica. Other slots stay, and so does the slot of a replica that is not
    streaming, which may still need the WAL. Unresponsive holders are skipped.
    """
    for holder in holders:
        with contextlib.suppress(ClusterError):
            if holder.is_frozen() or not holder.control.running():
                continue
            with holder._own_session(connect_timeout=2) as connection:
                slots = {name for (name,) in connection.execute(_REPLICA_SLOTS_QUERY)}
                for replica in replicas:
                    if replica.name in slots and _streams_from_another_node(replica, holder):
                        sql.drop_slot(connection, replica.name)


@contextlib.contextmanager
def drop_custom_slot_on_exit(replica: Node, connection: sql.Connection) -> Iterator[None]:
    """Wrap the repointing of an added node, and drop its former slot if the user has given that another name."""
    is_added = getattr(getattr(replica.control, "state", None), "added", False)
    former = read_upstream(replica, replica._cluster_nodes) if is_added else None
    slot = parse_own_slot(sql.read_settings(connection, ["primary_slot_name"])["primary_slot_name"]) if former else ""
    yield
    if former is None or slot in ("", *(node.name for node in replica._cluster_nodes)):
        return
    try:
        with former._own_session(connect_timeout=2) as source:
            sql.drop_slot(source, slot)
    except ClusterError as error:
        log_notice("%s: the unused slot %s retains WAL until you drop it: %s", former.name, slot, error.reason)


def _streams_from_another_node(replica: Node, holder: Node) -> bool:
    conninfo = read_primary_conninfo(replica) if replica.control.running() else None
    upstream = find_upstream(conninfo or "", replica._cluster_nodes)
    # Any other primary_conninfo was written by the user or by an HA manager, who then also manage the slots.
    if upstream is None or upstream._identity == holder._identity or conninfo != replica.source(upstream):
        return False
    with contextlib.suppress(ClusterError), replica._own_session(connect_timeout=2) as connection:
        return sql.read_upstream_address(connection) in upstream._addresses
    return False

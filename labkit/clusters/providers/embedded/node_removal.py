"""Removing a node from an embedded cluster, with its replication slots and its place in synchronous_standby_names."""

import contextlib
import json
import re
import shutil
from collections.abc import Collection, Sequence

from psycopg.conninfo import conninfo_to_dict

from labkit._internal import interrupts, paths
from labkit._internal.notices import log, log_notice, print_notice
from labkit._internal.number_formatting import join_with_and
from labkit._internal.remedies import make_text_remedy
from labkit._internal.sync_replication_setting import SyncReplicationSetting, list_standby_names
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node, query_role_or_none
from labkit.clusters.providers.embedded import added_nodes, cpu_quota, state
from labkit.clusters.providers.embedded.manual_start import find_upstream_by_port
from labkit.clusters.providers.embedded.network import OnDemandRelays
from labkit.clusters.providers.embedded.server import get_embedded_server
from labkit.clusters.replication import disconnection, pending_sync_config, sync_replication, topology
from labkit.clusters.system import server_account_files
from labkit.errors import BadInput, ClusterError, Declined

_STANDBY_NAMES = "synchronous_standby_names"
_SYNC_DEADLINE_S = 15.0
# A subscription also has a slot for each table that it is still copying.
_SUBSCRIPTIONS_QUERY = """
SELECT subname, subconninfo, coalesce(subslotname, ''), format('pg_%s_sync_\\d+_%s', oid, system_identifier)
FROM pg_subscription, pg_control_system() WHERE NOT pg_is_in_recovery()"""

_Slots = set[tuple[str, str]]
"""Replication slots, each as the name of its node and a regular expression for its own name."""


def remove_node(cluster: Cluster, node: Node | str) -> None:
    """Stop a node and delete it. Raises Declined, with nothing changed, if the cluster depends on the node."""
    if not isinstance(node, Node | str):
        raise BadInput(f"node: {node!r} is not a node or the name of one")
    with added_nodes.lock_nodes(cluster, "remove_node()") as recorded:
        name, names = node if isinstance(node, str) else node.name, [other.name for other in cluster.nodes]
        if name not in names:
            print_notice(
                f"cluster {cluster.name} has no node {name} to remove, only {join_with_and(names)}", stderr=True
            )
            return
        target = cluster.node(node)
        others = [other for other in cluster.nodes if other is not target]
        _check_removable(cluster, target, others)
        slots, sender_names = _list_slots_and_names(target, start_if_stopped=True)
        slots |= {(other.name, name) for other in others}
        for other in others:
            slots_in_use = _list_slots_and_names(other)[0]
            slots -= slots_in_use
            if any(owner == name for owner, _ in slots_in_use):
                log.warning("%s subscribes to %s, and gets no more changes once that node is removed", other.name, name)
        with_data = [other for other in others if get_embedded_server(other).state.has_data]
        _remove_from_standby_names(with_data, sender_names, name)
        entry = next(entry for entry in recorded.nodes if entry.name == name)
        with interrupts.defer_sigterm():
            get_embedded_server(target).stop("immediate")
            for other in with_data:
                _drop_slots(other, [pattern for owner, pattern in slots if owner == other.name])
            entry.ready = False  # the next `up` finishes an interrupted removal
            state.write_cluster_state(paths.clusters_folder(), recorded)
            if cluster._network:
                cluster._network.heal(name)
            delete_node_files(cluster, entry)
            recorded.nodes.remove(entry)
            state.write_cluster_state(paths.clusters_folder(), recorded)
            added_nodes.refresh_nodes(cluster, recorded)


def delete_node_files(cluster: Cluster, entry: state.NodeState) -> None:
    """Delete a node's folder and pending settings, and make every Node object for it report the removal."""
    with entry.removals_file.open("ab") as file:
        file.write(b".")
    cpu_quota.remove_quota(entry.data_directory)
    server_account_files.kill_processes_and_delete_folder(entry.folder)
    pending_sync_config.clear_pending_setting(cluster, entry.name)
    # A later node of this name must not inherit what the failover journal says about this one.
    folder = state.get_cluster_folder(paths.clusters_folder(), cluster.name)
    (folder / f"rejoin-{entry.name}.json").unlink(missing_ok=True)
    # An interrupted failover from or to this node cannot be resumed, and its record would block the next one.
    with contextlib.suppress(OSError, ValueError):
        progress = json.loads((folder / "failover.json").read_text(encoding="utf-8"))
        if entry.name in (progress.get("old"), progress.get("promoting")):
            (folder / "failover.json").unlink()


def _check_removable(cluster: Cluster, target: Node, others: Sequence[Node]) -> None:
    # Without a primary, a replica may hold the only copy of a commit, so `primary` may raise.
    if not target.is_standalone and not _is_promoted_added_node(cluster, target) and cluster.primary() is target:
        remedies = [make_text_remedy("`cluster.switchover()` promotes a replica first")] if cluster.replicas() else []
        if isinstance(cluster._network, OnDemandRelays):  # `down` does not apply to a temporary cluster
            remedies.append(cluster._make_remedy("down", "removes the whole cluster", purge=True))
        raise Declined("the primary cannot be removed", node=target.name, remedy=remedies)
    for other in others:
        server = get_embedded_server(other)
        if server.running() and (other.is_frozen() or query_role_or_none(other) is None):
            reason = f"the node cannot be removed while {other.name}, which may have its slot, does not respond"
            raise Declined(reason, node=target.name, remedy=make_text_remedy(f"resume or stop {other.name}"))
        conninfo = server.read_auto_conf().get("primary_conninfo", "")
        if (server.data_directory / "standby.signal").exists() and find_upstream_by_port(other, conninfo) is target:
            call = f"cluster.node({other.name!r}).repoint(cluster.primary())"
            remedy = make_text_remedy(f"run `{call}` first, or remove {other.name} first")
            raise Declined(f"the node cannot be removed: {other.name} streams from it", node=target.name, remedy=remedy)


def _is_promoted_added_node(cluster: Cluster, node: Node) -> bool:
    """Return whether an added node runs as a second primary, as after a manual promotion."""
    primaries = [name for name, role in cluster.roles().items() if role == "primary"]
    return get_embedded_server(node).state.added and node.name in primaries and len(primaries) == 2


def _list_slots_and_names(node: Node, *, start_if_stopped: bool = False) -> tuple[_Slots, set[str]]:
    """Return the slots that a node uses on the other nodes, and its values of application_name there."""
    server, slots, names = get_embedded_server(node), set[tuple[str, str]](), {node.name}
    settings = server.read_auto_conf()
    is_standby = (server.data_directory / "standby.signal").exists()
    upstream = find_upstream_by_port(node, settings.get("primary_conninfo", ""))
    if upstream and (is_standby or (start_if_stopped and not node.is_standalone)):  # a promotion leaves the slot behind
        slots.add((upstream.name, re.escape(topology.parse_own_slot(settings.get("primary_slot_name", "")))))
        slots.add((upstream.name, disconnection.format_held_slot_name(node.name)))
    if is_standby:
        return slots, names
    if not server.has_run or (server.data_directory / "recovery.signal").exists():
        return slots, names
    was_running = server.running()
    if not start_if_stopped and not was_running:
        return slots, names
    try:
        server.start()  # only a running server can list its subscriptions
        node._wait_ready()
        with node._own_session() as connection:
            for subscription, conninfo, slot, table_slots in connection.execute(_SUBSCRIPTIONS_QUERY):
                if publisher := find_upstream_by_port(node, conninfo):
                    names.add(str(conninfo_to_dict(conninfo).get("application_name", subscription)).lower())
                    slots |= {(publisher.name, re.escape(slot)), (publisher.name, table_slots)}
    except ClusterError as error:
        log_notice("%s: the slots of its subscriptions, if any, stay on the publishers: %s", node.name, error.reason)
    finally:
        if not was_running:
            server.stop("immediate")
    return slots, names


def _remove_from_standby_names(nodes: Sequence[Node], removed: Collection[str], target: str) -> None:
    """Remove the names `removed` from each node's synchronous_standby_names. Raises Declined if commits would hang."""
    changes, enforcing = {}, []
    for node in nodes:
        value = get_embedded_server(node).read_setting(_STANDBY_NAMES)
        listed = list_standby_names(value)
        if not {"*", *removed} & {name.lower() for name in listed}:
            continue
        setting = SyncReplicationSetting.from_standby_names(value)
        kept = [name for name in listed if name.lower() not in removed]
        if query_role_or_none(node) == "primary":
            _check_commits_complete(node, setting, kept, removed, target)
            enforcing.append(node)
        if kept != listed:
            quoted = [name if re.fullmatch(r"\*|(?!any$|first$)[a-z]\w*", name) else _quote(name) for name in kept]
            changes[node] = setting.format_standby_names(quoted) if kept else ""
    for node, value in changes.items():
        server = get_embedded_server(node)
        if server.running():
            with node._own_session() as connection:
                sql.alter_system_and_reload(connection, {_STANDBY_NAMES: value})
        else:
            server.update_auto_conf({_STANDBY_NAMES: value})
    for node in enforcing:  # the removed node may be the only replica that has an acknowledged commit
        with node._own_session() as connection:
            setting = sync_replication.read_sync_setting(connection)
            sync_replication.wait_until_enforced(node, connection, setting, _SYNC_DEADLINE_S)


def _quote(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def _check_commits_complete(
    primary: Node, setting: SyncReplicationSetting, kept: Sequence[str], removed: Collection[str], target: str
) -> None:
    with primary._own_session() as connection:
        connected = [name.lower() for name in sql.list_streaming_replicas(connection, 0)]
    allowed = {name.lower() for name in kept}
    if sum(name not in removed and bool(allowed & {name, "*"}) for name in connected) < setting.k:
        raise Declined(
            f"without the node, too few replicas stream for {setting}, and commits on {primary.name} would hang",
            node=target,
            remedy=make_text_remedy("lower the setting first, for example with `cluster.synchronous('off')`"),
        )


def _drop_slots(node: Node, patterns: Sequence[str]) -> None:
    server = get_embedded_server(node)
    for slot in server.list_files("pg_replslot"):
        if not any(re.fullmatch(pattern, slot) for pattern in patterns):
            continue
        if not server.running():
            shutil.rmtree(server.data_directory / "pg_replslot" / slot)
            continue
        with node._own_session() as connection:
            sql.drop_slot(connection, slot)

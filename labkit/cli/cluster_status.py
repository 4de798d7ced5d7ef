"""Reads a cluster's status as JSON values, for `labkit status` and `labkit up`."""

import contextlib
import dataclasses
from collections.abc import Sequence
from typing import Any

from labkit._internal import files
from labkit._internal.lsn import format_lsn
from labkit._internal.remedies import Remedy
from labkit.cli import error_text, manager_status
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster, ReplicaLag
from labkit.clusters.node import Node
from labkit.clusters.providers import server_exits
from labkit.clusters.providers.attach.provider import AttachedCluster
from labkit.clusters.providers.interface import ClusterWasMoved
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS
from labkit.clusters.queries import connection_reuse
from labkit.clusters.replication import disconnection, stall_diagnosis, subscription_errors, subscriptions, topology
from labkit.clusters.reservation.marker_files import find_killed_run_of_cluster
from labkit.course.exercises.live_cluster.exercise import build_start_exercise_remedy, read_current_exercise
from labkit.errors import ClusterError, LabkitError
from labkit.failover import offline_state, progress_journal, split_brain
from labkit.kit import up_down
from labkit.managers.managed_cluster import ManagedCluster


@dataclasses.dataclass
class _ReplicationState:
    """The state of a cluster's replication. After a failed query, it has the results of the earlier ones."""

    problems: list[LabkitError] = dataclasses.field(default_factory=list)
    lags: dict[str, ReplicaLag] = dataclasses.field(default_factory=dict)
    paused_replicas: dict[str, ClusterError] = dataclasses.field(default_factory=dict)
    inactive_slots: list[sql.InactiveSlot] = dataclasses.field(default_factory=list)
    competing_primaries: list[split_brain.CompetingPrimary] = dataclasses.field(default_factory=list)


def read_status_to_print(cluster: Cluster, *, with_notes: bool) -> dict[str, Any]:
    """Return a cluster's status. Its "notes", which only the text shows, are the errors in the subscribers' logs."""
    status = read_cluster_status(cluster)
    if with_notes:
        status["notes"] = _describe_subscription_errors(cluster, status["nodes"])
    return status


def read_cluster_status(cluster: Cluster) -> dict[str, Any]:
    """Return a cluster's current status as JSON values. Values of an unresponsive node are None."""
    interrupted_failover = progress_journal.describe_unfinished_operation(cluster)
    replication = _read_replication_state(cluster, is_failover_unfinished=bool(interrupted_failover))
    problems, lags, paused = replication.problems, replication.lags, replication.paused_replicas
    problems += _find_killed_run_errors(cluster)
    if interrupted_failover:
        problems.append(interrupted_failover)
    if problems and (task := read_current_exercise(cluster)):
        problems, paused = [_build_exercise_notice(cluster, task)], {}
    refused = cluster.refused_logins if isinstance(cluster, AttachedCluster) else ()
    nodes = [
        _describe_node(node, lags.get(node.name), login_refused=node.name in refused, replay_paused=node.name in paused)
        for node in cluster.nodes
    ]
    _add_topology(cluster, nodes)
    node_names = {node.name for node in cluster.nodes}
    manager = None
    if isinstance(cluster, ManagedCluster):
        roles = {node["name"]: node["role"] for node in nodes}
        manager, manager_problems = manager_status.read_manager_status(cluster, roles)
        problems += manager_problems
    return {
        "name": cluster.name,
        "provider": cluster.provider,
        "version": cluster.version,
        "binaries": cluster.binaries,
        "manager": manager,
        "problem": _format_problems(problems),
        "nodes": nodes,
        "external_subscribers": [dataclasses.asdict(lag) for lag in lags.values() if lag.name not in node_names],
        "inactive_slots": [dataclasses.asdict(slot) for slot in replication.inactive_slots],
        "conflicting_primaries": [dataclasses.asdict(competitor) for competitor in replication.competing_primaries],
    }


def _read_replication_state(cluster: Cluster, *, is_failover_unfinished: bool) -> _ReplicationState:
    """Query the replicas' lag, the primary's slots, and the problems of replication."""
    if not has_running_node(cluster):
        return _ReplicationState(problems=[cluster._stopped_error])
    state = _ReplicationState()
    try:
        state.lags = {lag.name: lag for lag in cluster.lag()}
        if isinstance(cluster, AttachedCluster):  # without a primary, the error of `lag` lists these problems
            state.problems += map(ClusterError, cluster.problems)
        if not is_failover_unfinished:
            state.problems += cluster._find_non_replicating_nodes().values()
        primary = next(node for node in cluster._member_nodes if node.name not in state.lags)
        state.problems += _find_blocked_commit_errors(cluster, primary)
        with primary._own_session() as connection:
            state.inactive_slots = sql.list_inactive_slots(connection)
    except ClusterError as error:
        state.competing_primaries = _find_competing_primaries(cluster)
        if state.competing_primaries:
            state.problems.append(split_brain.build_split_brain_error(cluster, state.competing_primaries))
        else:
            state.problems.append(error)
    state.paused_replicas = cluster._find_paused_replicas()
    state.problems += state.paused_replicas.values()
    state.problems += map(ClusterError, disconnection.describe_leftovers(cluster.nodes))
    return state


def _find_competing_primaries(cluster: Cluster) -> list[split_brain.CompetingPrimary]:
    if not PROVIDER_DECLARATIONS[cluster.provider].owns_servers:
        return []
    try:
        return split_brain.find_competing_primaries(cluster)
    except ClusterError:  # a primary may have failed in the meantime
        return []


def _find_killed_run_errors(cluster: Cluster) -> list[ClusterError]:
    """Return a list with one error if a killed run has left the servers running; otherwise an empty list."""
    run = find_killed_run_of_cluster(cluster.provider, cluster.name)
    if not run or not has_running_node(cluster):
        return []
    remedies = [cluster._make_remedy("down", "stops them"), cluster._make_remedy("up", "keeps them")]
    return [ClusterError(f"run {run} was killed and left its servers running", remedy=remedies)]


def _describe_subscription_errors(cluster: Cluster, nodes: Sequence[dict[str, Any]]) -> list[str]:
    """Describe the errors of the responsive subscribers, unless a student must find them in an exercise."""
    subscribers = [node for node, status in zip(cluster.nodes, nodes, strict=True) if status["role"] == "subscriber"]
    if not subscribers or read_current_exercise(cluster):
        return []
    return [line for node in subscribers for line in subscription_errors.describe_subscription_errors(node)]


@connection_reuse.reuse_connections()
def _add_topology(cluster: Cluster, nodes: Sequence[dict[str, Any]]) -> None:
    """Add to each node's status its kind, its upstream and its recovery_min_apply_delay."""
    slots, kinds = subscriptions.read_subscribed_slots(cluster.nodes), subscriptions.query_kinds(cluster.nodes)
    for node, status in zip(cluster.nodes, nodes, strict=True):
        upstream, delay_s = None, None
        if status["role"] or not status["running"]:
            upstream = topology.read_upstream(node, cluster.nodes)
        if status["role"] == "replica":
            with contextlib.suppress(ClusterError), node._own_session() as connection:
                delay_s = stall_diagnosis.read_apply_delay_s(connection)
        kind = "member"
        if node.is_standalone:
            kind = "subscriber" if node.name in slots else kinds[node.name] or "standalone"
            upstream = slots[node.name][0][0] if node.name in slots else upstream
            status["role"] = status["role"] and kind
        status.update(kind=kind, upstream=upstream and upstream.name, apply_delay_s=delay_s)


def has_running_node(cluster: Cluster) -> bool:
    return any(node.control.running() for node in cluster.nodes)


def _find_blocked_commit_errors(cluster: Cluster, primary: Node) -> list[ClusterError]:
    """Return a list with one error if commits hang for lack of synchronous replicas; otherwise an empty list."""
    try:
        stall_diagnosis.check_enough_sync_replicas(primary, deadline_s=0.0)
    except ClusterError as error:
        if not isinstance(cluster, ManagedCluster):
            timeline = offline_state.read_timeline(primary) or 0
            on_older_timeline = [
                node for node in cluster._member_nodes if 0 < (offline_state.read_timeline(node) or 0) < timeline
            ]
            old_primaries = [node for node in on_older_timeline if offline_state.has_standby_signal(node) is False]
            remedies = [
                cluster._make_remedy("failover", "makes the replicas follow it", old=node.name)
                for node in old_primaries
            ]
            error.remedies = tuple(remedies) or error.remedies
        return [error]
    return []


def _build_exercise_notice(cluster: Cluster, task: str) -> ClusterError:
    """Return the status message for an exercise's cluster. It does not reveal the fault that the student must find."""
    if has_running_node(cluster):
        return ClusterError(f"the exercise {task}: find out what is wrong here, and fix it")
    return ClusterError(f"the exercise {task}, stopped", remedy=build_start_exercise_remedy(task, cluster.name))


def _describe_node(node: Node, lag: ReplicaLag | None, *, login_refused: bool, replay_paused: bool) -> dict[str, Any]:
    running = login_refused or node.control.running()
    role = lsn = None
    if running and not login_refused:
        try:
            position = node.lsn()
        except ClusterError:
            running = node.control.running()
        else:
            role, lsn = position.role, format_lsn(position.highest_lsn)
    return {
        "name": node.name,
        "running": running,
        "login_refused": login_refused,
        "role": role,
        "host": node.host,
        "port": node.port,
        "lsn": lsn,
        "lag_bytes": lag.lag_bytes if lag else None,
        "lag_s": lag.lag_s if lag else None,
        "replication": lag.state if lag else None,
        "replay_paused": replay_paused,
        "sync_state": lag.sync_state if lag else None,
        **node.control.describe_location(),
    }


def read_status_by_name(name: str, provider_name: str, *, with_notes: bool) -> dict[str, Any]:
    try:
        cluster = up_down.find_cluster(name, provider=provider_name)
    except ClusterWasMoved as error:
        return _describe_unusable_cluster(name, provider_name, error)
    except OSError as error:  # the files of a moved cluster are rewritten when it is first opened
        if not files.is_disk_full(error):
            raise
        no_room = ClusterError(f"its files cannot be updated ({error.strerror})", remedy=server_exits.FREE_SPACE_REMEDY)
        return _describe_unusable_cluster(name, provider_name, no_room)
    if cluster:
        return read_status_to_print(cluster, with_notes=with_notes)
    remedies = [
        Remedy("up", "completes it", name=name, provider=provider_name),
        Remedy("down", "removes it", name=name, provider=provider_name),
    ]
    incomplete = ClusterError("creation is in progress or was interrupted", remedy=remedies)
    return _describe_unusable_cluster(name, provider_name, incomplete)


def _describe_unusable_cluster(name: str, provider_name: str, error: ClusterError) -> dict[str, Any]:
    problem = _format_problems([error])
    unknown = dict.fromkeys(("version", "binaries", "manager"))
    lists = "nodes", "external_subscribers", "inactive_slots", "conflicting_primaries"
    empty: dict[str, list[Any]] = {key: [] for key in lists}
    return {"name": name, "provider": provider_name, **unknown, "problem": problem, **empty}


def _format_problems(problems: Sequence[LabkitError]) -> str | None:
    return ";\n".join(map(error_text.format_error, problems)) or None

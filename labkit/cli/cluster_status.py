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


def read_status_to_print(cluster: Cluster, *, with_notes: bool) -> dict[str, Any]:
    """Return a cluster's status. Its "notes", which only the text shows, are the errors in the subscribers' logs."""
    status = read_cluster_status(cluster)
    if with_notes:
        status["notes"] = _describe_subscription_errors(cluster, status["nodes"])
    return status


def read_cluster_status(cluster: Cluster) -> dict[str, Any]:
    """Return a cluster's current status as JSON values. Values of an unresponsive node are None."""
    lags: dict[str, ReplicaLag] = {}
    problems: list[LabkitError] = []
    paused: dict[str, ClusterError] = {}
    slots: list[sql.InactiveSlot] = []
    primaries: list[split_brain.CompetingPrimary] = []
    interrupted_failover = progress_journal.describe_unfinished_operation(cluster)
    if not has_running_node(cluster):
        problems.append(cluster._stopped_error)
    else:
        try:
            lags = {lag.name: lag for lag in cluster.lag()}
            if isinstance(cluster, AttachedCluster):  # without a primary, the error of `lag` lists these problems
                problems += map(ClusterError, cluster.problems)
            problems += [] if interrupted_failover else cluster._find_non_replicating_nodes().values()
            primary = next(node for node in cluster._member_nodes if node.name not in lags)
            problems += _find_blocked_commit_errors(cluster, primary)
            with primary._own_session() as connection:
                slots = sql.list_inactive_slots(connection)
        except ClusterError as error:
            with contextlib.suppress(ClusterError):  # a primary may have failed in the meantime
                if PROVIDER_DECLARATIONS[cluster.provider].owns_servers:
                    primaries = split_brain.find_competing_primaries(cluster)
            problems.append(split_brain.build_split_brain_error(cluster, primaries) if primaries else error)
        paused = cluster._find_paused_replicas()
        problems += paused.values()
        problems += map(ClusterError, disconnection.describe_leftovers(cluster.nodes))
    if (run := find_killed_run_of_cluster(cluster.provider, cluster.name)) and has_running_node(cluster):
        remedies = [cluster._make_remedy("down", "stops them"), cluster._make_remedy("up", "keeps them")]
        problems.append(ClusterError(f"run {run} was killed and left its servers running", remedy=remedies))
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
        "inactive_slots": [dataclasses.asdict(slot) for slot in slots],
        "conflicting_primaries": [dataclasses.asdict(competitor) for competitor in primaries],
    }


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

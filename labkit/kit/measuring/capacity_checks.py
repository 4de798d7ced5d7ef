"""Checks that a load fits: its connections within `max_connections`, and its processes within this machine's limits."""

import math
from collections import Counter
from collections.abc import Mapping, Sequence

from labkit._internal.names import shorten_arm_name
from labkit._internal.number_formatting import MIB
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS, ProviderName
from labkit.clusters.queries.connection_reuse import reuse_connections
from labkit.clusters.system import resource_limits
from labkit.errors import BadInput
from labkit.kit.parameters.load_parameters import (
    OBSERVER_CONNECTIONS,
    SPARE_CONNECTIONS,
    ReadLoadParameters,
    ScriptParameters,
    find_connection_count_problems,
)
from labkit.kit.parameters.server_parameters import ServerParameters
from labkit.loadgen.generator import server_limits
from labkit.loadgen.routing import ServingNodes, resolve_arm
from labkit.loadgen.routing.arms import Arm

# Estimates of the memory and tasks (processes and threads) that a run needs. They are lower bounds, so that no run is
# refused that could have succeeded.
_MAIN_PROCESS_BYTES = 200 * MIB
_PROCESS_BYTES = 60 * MIB
_PROCESS_TASKS = 2
_SERVER_TASKS = 5
# SPARE_CONNECTIONS also covers superuser_reserved_connections (3), the built-in samplers (2) and an ad hoc query.
_SPARE_FOR_SAMPLED_QUERIES = SPARE_CONNECTIONS - 6


def check_resource_limits(p: ServerParameters) -> None:
    """Raise BadInput if a run would exceed this user's CPU, memory or task limits, and so be killed midway."""
    limits, values = resource_limits.read_current_limits(), p.as_dict()
    process_counts = {name: values[name] for name in ("processes", "service_processes") if name in values}
    processes = sum(process_counts.values())
    problems = [
        f"{name}: {number} exceeds the {limits.cores:g} cores available to you; use at most {max_processes}"
        for name, number in process_counts.items()
        if limits.cores and number > (max_processes := max(2, math.ceil(limits.cores)))
    ]
    subject = f"{' and '.join(process_counts)}: {processes} processes need" if processes > 1 else "the run needs"
    memory = _MAIN_PROCESS_BYTES + processes * _PROCESS_BYTES
    if limits.memory_bytes and memory > limits.memory_bytes:
        problems.append(
            f"{subject} at least {memory // MIB:,} MiB of memory; you have {limits.memory_bytes // MIB:,} MiB"
        )
    tasks = processes * _PROCESS_TASKS
    if p.provider == "embedded":  # each connection is a backend process on this machine
        # The connections of a load on a `url` go to the user's backend instead.
        connections = 0 if "url" in values else values.get("connections", values.get("writers", 0))
        per_cluster = _SERVER_TASKS * (1 + values.get("replicas", 0)) + connections
        tasks += per_cluster * values.get("at_once", 1)
    if limits.tasks and tasks > limits.tasks:
        problems.append(
            f"servers, connections and load generators need at least {tasks:,} processes and threads; your limit is "
            f"{limits.tasks:,}"
        )
    if problems:
        raise BadInput(problems)


def resolve_nodes_per_arm(p: ReadLoadParameters, cluster: Cluster) -> Mapping[Arm, ServingNodes]:
    """Return the nodes and the connection count of each measured arm, under the name that the run records.

    Raises BadInput if an arm is invalid for this cluster, or has too few or too many connections for its nodes.
    """
    policy = p.balancing_policy
    with reuse_connections():  # Close them before the check, which would count them as taken.
        arms = {
            arm.rename_for_policy(policy): resolve_arm(arm, cluster, p.connections, policy) for arm in p.measured_arms
        }
    check_connection_counts(p, arms)
    return arms


def check_connection_counts(p: ReadLoadParameters, arms: Mapping[Arm, ServingNodes]) -> None:
    """Raise BadInput if an arm has too few connections to divide among its nodes, or more than a server allows.

    On an attached server, a load may use at most half of the free connections.
    """
    requested, provider = p.connections, p.provider
    per_arm = {arm: (arm_nodes.connections, len(arm_nodes.nodes)) for arm, arm_nodes in arms.items()}
    problems = find_connection_count_problems(requested, per_arm, p.generator_count)
    peak: dict[str, tuple[int, Arm, Node]] = {}
    for arm, arm_nodes in arms.items():
        for node, count in arm_nodes.connections_by_node:
            if count > peak.get(node.name, (0,))[0]:
                peak[node.name] = count, arm, node
    for count, arm, node in peak.values():
        prefix = f"connections: {requested} means {count} to {node.name} in {shorten_arm_name(arm)}"
        if count <= (limit := query_connection_limit(node, provider)):
            continue
        if PROVIDER_DECLARATIONS[provider].owns_servers:
            problems.append(
                f"{prefix}; these and {SPARE_CONNECTIONS} spare connections need max_connections of at least "
                f"{count + SPARE_CONNECTIONS}, but it is set to {limit + SPARE_CONNECTIONS}"
            )
        else:
            hint = f"; use at most {max_requested}" if (max_requested := requested * limit // count) else ""
            problems.append(
                f"{prefix}; on attached servers labkit uses at most half of the free connections, {limit} according to "
                f"{server_limits.count_free_connections(node)[1]}{hint}"
            )
    if problems:
        raise BadInput(problems)


def check_sampled_query_connections(
    p: ReadLoadParameters, arms: Mapping[Arm, ServingNodes], query_nodes: Sequence[Node], *, interleaved: bool
) -> None:
    """Raise BadInput if the queries of `sample=`, one per item of `query_nodes`, would take the load's connections."""
    spare = _SPARE_FOR_SAMPLED_QUERIES if PROVIDER_DECLARATIONS[p.provider].owns_servers else 0
    for node, queries in Counter(query_nodes).items():
        limit = query_connection_limit(node, p.provider)
        counts = [dict(arm_nodes.connections_by_node).get(node, 0) for arm_nodes in arms.values()]
        # Arms are interleaved only if the connections of all of them fit at once.
        load = sum(counts) if interleaved and sum(counts) <= limit else max(counts)
        if queries > (room := limit + spare - load):
            raise BadInput(
                f"sample: each query needs its own connection, {queries} on {node.name}, but the load's {load} "
                f"connections leave room for {room}; use fewer queries or fewer connections"
            )


def query_connection_limit(node: Node, provider: ProviderName) -> int:
    """Return how many connections a load may open to a node: on an attached server, half of its free connections."""
    if PROVIDER_DECLARATIONS[provider].owns_servers:
        return int(node.settings(["max_connections"])["max_connections"]) - SPARE_CONNECTIONS
    return server_limits.count_free_connections(node)[0] // 2


def check_session_connection_limit(p: ScriptParameters, cluster: Cluster) -> None:
    """Raise BadInput if the client sessions together need more connections to a node than the node's limit."""
    sessions, connections, provider = p.session_count, p.session_connections_per_node, p.provider
    node_limits = {node.name: query_connection_limit(node, provider) for node in cluster.nodes}
    name, limit = min(node_limits.items(), key=lambda item: item[1])
    if connections > limit:
        is_attached = not PROVIDER_DECLARATIONS[provider].owns_servers
        why = "; on attached servers labkit uses at most half of the free connections" if is_attached else ""
        max_sessions = max(0, limit - OBSERVER_CONNECTIONS) * sessions // (connections - OBSERVER_CONNECTIONS)
        raise BadInput(
            f"sessions: {sessions} sessions need {connections} connections to {name}, where the limit is {limit}"
            f"{why}; use at most {max_sessions}"
        )

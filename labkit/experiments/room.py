"""Whether there is room for a load: on the servers for its connections, on this machine for its processes."""

from __future__ import annotations

import math
from collections.abc import Mapping

from labkit._internal.units import MIB
from labkit.clusters import resource_limits
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.declared import DECLARED, ProviderName
from labkit.errors import BadInput
from labkit.experiments.load_parameters import (
    OBSERVERS,
    SPARE_CONNECTIONS,
    ReadingUsers,
    TakesScripts,
    too_few_connections,
)
from labkit.experiments.server_parameters import OnServers
from labkit.loadgen.generator import limits
from labkit.loadgen.routing import Serving, serving
from labkit.loadgen.routing.arms import Arm

# The least that each takes, so that nothing is refused that could have run.
_LAB_BYTES = 200 * MIB
_PROCESS_BYTES = 60 * MIB
_PROCESS_TASKS = 2
_SERVER_TASKS = 5


def check_allowance(p: OnServers) -> None:
    """Refuse a run that needs more than this user is given: the system would end it half-way. Raises BadInput."""
    given, asked = resource_limits.given(), p.as_dict()
    started = {name: asked[name] for name in ("processes", "service_processes") if name in asked}
    processes = sum(started.values())
    problems = [
        f"{name}: {number} are more than the {given.cores:g} cores that you are given; use at most {most}"
        for name, number in started.items()
        if given.cores and number > (most := max(2, math.ceil(given.cores)))
    ]
    whose = f"{' and '.join(started)}: {processes} need" if processes > 1 else "the run needs"
    if (memory := _LAB_BYTES + processes * _PROCESS_BYTES) > given.memory_bytes:
        problems.append(f"{whose} {memory // MIB:,} MiB of memory at least; you have {given.memory_bytes // MIB:,} MiB")
    tasks = processes * _PROCESS_TASKS
    if p.provider == "embedded":  # a connection is a process of the server's
        one = _SERVER_TASKS * (1 + asked.get("replicas", 0)) + asked.get("connections", asked.get("writers", 0))
        tasks += one * asked.get("at_once", 1)
    if given.tasks and tasks > given.tasks:
        problems.append(
            f"servers, connections and load generators are {tasks:,} processes and threads at least; you are given "
            f"{given.tasks:,}"
        )
    if problems:
        raise BadInput(problems)


def serving_arms(p: ReadingUsers, cluster: Cluster) -> Mapping[Arm, Serving]:
    """Who serves in each arm that is measured. Raises BadInput, also if its connections do not fit."""
    arms = {arm: serving(arm, cluster, p.connections, p.picked_by) for arm in p.measured}
    check_connections(p, arms)
    return arms


def check_connections(p: ReadingUsers, arms: Mapping[Arm, Serving]) -> None:
    """Refuse before any load connections that are too few to share out, or more than a server allows.

    Of a server of others at most half of what is free is taken. Raises BadInput.
    """
    asked, provider = p.connections, p.provider
    shared_out = {arm: (who.connections, len(who.nodes)) for arm, who in arms.items()}
    problems = too_few_connections(asked, shared_out, p.generators)
    most: dict[str, tuple[int, Arm, Node]] = {}
    for arm, who in arms.items():
        for node, count in who.by_node:
            if count > most.get(node.name, (0,))[0]:
                most[node.name] = count, arm, node
    for count, arm, node in most.values():
        to_it = f"connections: {asked} are {count} to {node.name} in {arm}"
        if count <= (room := most_connections(node, provider)):
            continue
        if DECLARED[provider].owns:
            problems.append(
                f"{to_it}; these and {SPARE_CONNECTIONS} to spare need max_connections of at least "
                f"{count + SPARE_CONNECTIONS}, it is {room + SPARE_CONNECTIONS} there"
            )
        else:
            fits = f"; use at most {fitting}" if (fitting := asked * room // count) else ""
            problems.append(
                f"{to_it}; on servers of others labkit takes at most half of those that are free, {room} there by "
                f"{limits.free_connections(node)[1]}{fits}"
            )
    if problems:
        raise BadInput(problems)


def most_connections(node: Node, provider: ProviderName) -> int:
    """How many a load may open to a node: of a server of others half of what is free."""
    if DECLARED[provider].owns:
        return int(node.settings(["max_connections"])["max_connections"]) - SPARE_CONNECTIONS
    return limits.free_connections(node)[0] // 2


def check_sessions(p: TakesScripts, cluster: Cluster) -> None:
    """Refuse sessions that need more connections to a node, all together, than it allows them. Raises BadInput."""
    sessions, connections, provider = p.asking, p.to_each_node, p.provider
    found = {node.name: most_connections(node, provider) for node in cluster.nodes}
    name, most = min(found.items(), key=lambda room: room[1])
    if connections > most:
        why = "" if DECLARED[provider].owns else "; on servers of others labkit takes at most half of what is free"
        raise BadInput(
            f"sessions: {sessions} need {connections} connections to {name}, where they may have {most}{why}; use at "
            f"most {max(0, most - OBSERVERS) * sessions // (connections - OBSERVERS)}"
        )

"""Helpers for commands on clusters with an HA manager: the manager's status, and checks of the arguments."""

from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

import psutil

from labkit._internal.number_formatting import format_quantity
from labkit._internal.remedies import Remedy
from labkit.clusters.system.background_agents import BackgroundAgent
from labkit.errors import BadInput, ClusterError, LabkitError
from labkit.managers import manager_record
from labkit.managers.managed_cluster import ManagedCluster
from labkit.managers.manager_metadata import MANAGER_DECLARATIONS


def parse_timing_options(pairs: Mapping[str, str]) -> dict[str, int]:
    """Parse the values of --timing. Raises BadInput naming every value that is not an integer."""
    if invalid := {name: text for name, text in pairs.items() if not text.removeprefix("-").isdecimal()}:
        raise BadInput([f"timing: {name} must be a whole number, not {text!r}" for name, text in invalid.items()])
    return {name: int(text) for name, text in pairs.items()}


def read_manager_status(
    cluster: ManagedCluster, roles: Mapping[str, str | None]
) -> tuple[dict[str, Any], list[LabkitError]]:
    """Return the manager's view of the cluster as JSON values, and a list of problems.

    `roles` are the roles that the servers themselves report. A role that differs from the manager's view is listed as a
    problem.
    """
    record = manager_record.read(cluster.name)
    status: dict[str, Any] = {
        "name": cluster.manager,
        "preset": record.preset if record else None,
        "timings": dict(record.timings) if record else {},
        "stores": len(cluster.stores),
        "primary": None,
        "members": [],
    }
    agent_problems = _describe_agent_problems(cluster)
    have_agents_ended = all(problem == "has ended" for problem in agent_problems.values())
    if have_agents_ended and not any(roles.values()):
        return status, []  # the whole cluster is stopped
    problems: list[LabkitError] = []
    if record and not record.ready:
        remedy = cluster._make_remedy("up", "finishes the adoption")
        problems.append(ClusterError(f"{cluster.title} was interrupted while adopting the cluster", remedy=remedy))
    not_working = [f"{title} {problem}" for title, problem in agent_problems.items() if problem]
    if not_working:
        problems.append(ClusterError(", ".join(not_working), remedy=cluster._make_remedy("up", "starts it again")))
    try:
        members = cluster.members()
    except ClusterError as error:
        return status, [*problems, error]
    leader = next((member.node for member in members if member.role == "primary"), None)
    status["members"] = [asdict(member) for member in members]
    status["primary"] = leader
    problems += _find_leader_mismatch(cluster, leader, roles)
    return status, problems


def _find_leader_mismatch(
    cluster: ManagedCluster, leader: str | None, roles: Mapping[str, str | None]
) -> list[ClusterError]:
    """Return a list with one error if the manager and the servers disagree on the primary; otherwise an empty list."""
    primaries = [node for node, role in roles.items() if role == "primary"]
    if not leader and not primaries:
        return []
    if primaries == [leader]:
        return []
    reported = " and ".join(primaries) or "no node"
    reason = f"{cluster.title} reports {leader or 'no node'} as primary, but the servers report {reported}"
    return [ClusterError(reason)]


def _describe_agent_problems(cluster: ManagedCluster) -> dict[str, str]:
    """Return title -> problem for each agent of the manager and each member of its DCS."""
    agents = {f"{cluster.title} of {node}": agent for node, agent in cluster.agents.items()}
    agents |= {agent.name: agent for agent in cluster.stores}
    return {title: _describe_agent_problem(agent) for title, agent in agents.items()}


def _describe_agent_problem(agent: BackgroundAgent) -> str:
    """Return "has ended" or "is paused" for an agent process that is not working, and "" otherwise."""
    process = agent.process()
    if process is None:
        return "has ended"
    return "is paused" if process.status() == psutil.STATUS_STOPPED else ""


def format_manager_line(status: Mapping[str, Any]) -> str:
    """Format one line with the manager's name, its settings and, if it lists any members, its primary."""
    declared = MANAGER_DECLARATIONS[status["name"]]
    changed = [f"{name}={value}" for name, value in status["timings"].items()]
    stores = [f"{format_quantity(status['stores'], 'member')} of {declared.store}"] if status["stores"] > 1 else []
    settings = ", ".join([f"preset {status['preset']}", *changed, *stores])
    primary_text = f" says: {status['primary'] or 'no node'} is primary" if status["members"] else ""
    return f"manager {declared.title} ({settings}){primary_text}"


def format_member_states(status: Mapping[str, Any] | None) -> dict[str, str]:
    """Return node name -> role and state as the manager reports them; empty without a manager."""
    return {member["node"]: f"{member['role']}, {member['state']}" for member in (status or {"members": []})["members"]}


def require_managed_cluster(cluster: object, name: str) -> ManagedCluster:
    """Return the cluster as a ManagedCluster. Raises BadInput if it has no manager."""
    if isinstance(cluster, ManagedCluster):
        return cluster
    remedy = Remedy("up", "lets Patroni adopt it", name=name, manager="patroni")
    raise BadInput(f"cluster {name} has no manager that could make another node primary", remedy=remedy)

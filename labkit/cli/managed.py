"""What a cluster's manager says, beside what its servers say."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

import psutil

from labkit._internal.remedies import Remedy
from labkit._internal.units import count
from labkit.clusters.system.agents import Agent
from labkit.errors import BadInput, ClusterError, LabkitError
from labkit.ha.managers import record
from labkit.ha.managers.declared import DECLARED
from labkit.ha.managers.managed_cluster import ManagedCluster


def whole_numbers(pairs: Mapping[str, str]) -> dict[str, int]:
    """Timings as they are given in words. Raises BadInput naming each that is no whole number."""
    if wrong := {name: text for name, text in pairs.items() if not text.removeprefix("-").isdecimal()}:
        raise BadInput([f"timing: {name} must be a whole number, not {text!r}" for name, text in wrong.items()])
    return {name: int(text) for name, text in pairs.items()}


def view(cluster: ManagedCluster, roles: Mapping[str, str | None]) -> tuple[dict[str, Any], list[LabkitError]]:
    """What the manager says, as plain values, and what is wrong: beside `roles`, which the servers give themselves."""
    known = record.read(cluster.name)
    said: dict[str, Any] = {
        "name": cluster.manager,
        "preset": known.preset if known else None,
        "timings": dict(known.timings) if known else {},
        "stores": len(cluster.stores),
        "primary": None,
        "members": [],
    }
    agents = {f"{cluster.title} of {node}": agent for node, agent in cluster.agents.items()}
    agents |= {agent.name: agent for agent in cluster.stores}
    states = {who: _state(agent) for who, agent in agents.items()}
    if not any(roles.values()) and set(states.values()) <= {"has ended"}:
        return said, []  # stopped as a whole
    problems: list[LabkitError] = []
    if known and not known.ready:
        helps = cluster.remedy("up", "finishes that")
        problems.append(ClusterError(f"{cluster.title} was cut off while it took the cluster over", remedy=helps))
    if silent := [f"{who} {state}" for who, state in states.items() if state]:
        problems.append(ClusterError(", ".join(silent), remedy=cluster.remedy("up", "starts it again")))
    try:
        members = cluster.members()
    except ClusterError as error:
        return said, [*problems, error]
    said["members"] = [asdict(member) for member in members]
    said["primary"] = leader = next((member.node for member in members if member.role == "primary"), None)
    primaries = [node for node, role in roles.items() if role == "primary"]
    if primaries != ([leader] if leader else []):
        theirs = " and ".join(primaries) or "no node"
        reason = f"{cluster.title} calls {leader or 'no node'} primary, but the servers name {theirs}"
        problems.append(ClusterError(reason))
    return said, problems


def _state(agent: Agent) -> str:
    """What is wrong with a program, the end of a sentence; empty if it works."""
    process = agent.process()
    if process is None:
        return "has ended"
    return "is paused" if process.status() == psutil.STATUS_STOPPED else ""


def in_words(said: Mapping[str, Any]) -> str:
    """One line: who manages, how, and who is primary by its word, if it says anything."""
    declared = DECLARED[said["name"]]
    changed = [f"{name}={value}" for name, value in said["timings"].items()]
    stores = [f"{count(said['stores'], 'member')} of {declared.store}"] if said["stores"] > 1 else []
    how = ", ".join([f"preset {said['preset']}", *changed, *stores])
    word = f" says: {said['primary'] or 'no node'} is primary" if said["members"] else ""
    return f"manager {declared.title} ({how}){word}"


def of_each(said: Mapping[str, Any] | None) -> dict[str, str]:
    """Node -> what the manager says of it, in its own words; empty without one."""
    return {member["node"]: f"{member['role']}, {member['state']}" for member in (said or {"members": []})["members"]}


def check_managed(cluster: object, name: str) -> ManagedCluster:
    """The cluster as one that has a manager. Raises BadInput if it has none."""
    if isinstance(cluster, ManagedCluster):
        return cluster
    helps = Remedy("up", "has Patroni take it over", name=name, manager="patroni")
    raise BadInput(f"cluster {name} has no manager that could make another node primary", remedy=helps)

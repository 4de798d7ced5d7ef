"""What Patroni's API says of a cluster, judged. Pure.

`members` are those of GET /cluster, `config` is that of GET /config.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

_LEADS = ("leader", "standby_leader")


def leads(member: Mapping[str, Any]) -> bool:
    return member["role"] in _LEADS


def synchronous(members: Sequence[Mapping[str, Any]]) -> list[str]:
    """The replicas that have every commit according to Patroni; while it has any, it promotes no others."""
    return sorted(member["name"] for member in members if member["role"] in ("sync_standby", "quorum_standby"))


def commits_wait(members: Sequence[Mapping[str, Any]], config: Mapping[str, Any], running: Collection[str]) -> bool:
    """Whether commits wait for as many of the replicas that run as the configuration asks for.

    With `quorum` those are all that may be promoted, whatever k is, and more only if k asks for more.
    """
    mode, k = config.get("synchronous_mode"), int(config.get("synchronous_node_count") or 1)
    able = [m["name"] for m in members if m["name"] in running and m.get("tags", {}).get("failover_priority") != 0]
    expected = {"quorum": max(k, len(able))}.get(str(mode), k) if mode else 0
    return len(synchronous(members)) == expected


def lacks(
    members: Sequence[Mapping[str, Any]],
    config: Mapping[str, Any],
    nodes: Collection[str],
    primary: str,
    streaming: Collection[str],
    timeline: int,
) -> str:
    """What keeps a cluster of these nodes from being whole, the end of a sentence; empty if nothing does.

    `primary`, `streaming` and `timeline` come from the servers themselves: what Patroni says may be a cycle old.
    """
    leaders = [member["name"] for member in members if leads(member)]
    if absent := set(nodes) - {member["name"] for member in members}:
        return f"Patroni does not know {', '.join(sorted(absent))}"
    if leaders != [primary]:
        return f"{primary} is primary, Patroni's leader is {', '.join(leaders) or 'none'}"
    if missing := set(nodes) - set(streaming) - {primary}:
        return f"{', '.join(sorted(missing))} does not stream from {primary}"
    for member in members:
        state, on = member["state"], member.get("timeline")
        if (state, on) != ("running" if member["name"] == primary else "streaming", timeline):
            return f"Patroni says of {member['name']}: {state}, timeline {on} (of {timeline})"
    if not commits_wait(members, config, streaming):
        return f"the synchronous replicas are so far: {', '.join(synchronous(members)) or 'none'}"
    return ""

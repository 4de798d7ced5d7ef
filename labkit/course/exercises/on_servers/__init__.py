"""Exercises on live servers: each breaks or changes something on a cluster, and can tell whether it was solved."""

from __future__ import annotations

from collections.abc import Mapping

from labkit.course.exercises.on_servers import commits, connections, promotion, replicas
from labkit.course.exercises.on_servers.exercise import Exercise

EXERCISES: Mapping[str, Exercise] = {
    each.name: each
    for each in (
        connections.FIND_PRIMARY,
        replicas.STALE,
        replicas.SLOT,
        commits.VISIBLE,
        connections.PAUSE,
        commits.SURVIVE,
        promotion.BY_HAND,
        promotion.UNPROMOTABLE,
        commits.STILL,
        connections.FAILOVER,
    )
}
"""By name, in the order of the course."""

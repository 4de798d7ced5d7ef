"""Exercises that are solved on a live cluster.

Each one breaks or reconfigures a new cluster, and then checks the student's repair or diagnosis against the servers.
`exercise` has the shared class and helpers, and `psql_console` runs the student's SQL from a notebook.
"""

from __future__ import annotations

from collections.abc import Mapping

from labkit.course.exercises.on_servers import commits, connections, promotion, replicas
from labkit.course.exercises.on_servers.exercise import Exercise

EXERCISES: Mapping[str, Exercise] = {
    exercise.name: exercise
    for exercise in (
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
"""All exercises on live servers by name, in course order."""

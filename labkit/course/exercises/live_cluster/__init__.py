"""Exercises that are solved on a live cluster.

Each one breaks or reconfigures a new cluster, and then checks the student's repair or diagnosis against the servers.
`exercise` has the shared class and helpers, and `psql_console` runs the student's SQL from a notebook.
"""

from collections.abc import Mapping

from labkit.course.exercises.live_cluster import broken_replicas, connection_strings, promotion, synchronous_commit
from labkit.course.exercises.live_cluster.exercise import LiveClusterExercise

EXERCISES: Mapping[str, LiveClusterExercise] = {
    exercise.name: exercise
    for exercise in (
        connection_strings.FIND_PRIMARY,
        broken_replicas.FIND_THE_STALE_REPLICA,
        broken_replicas.BRING_A_REPLICA_BACK,
        synchronous_commit.BE_SEEN_BY_ALL,
        connection_strings.SURVIVE_A_PAUSE,
        synchronous_commit.SURVIVE_A_REPLICA,
        promotion.PROMOTE_BY_HAND,
        promotion.MAKE_IT_PROMOTABLE,
        synchronous_commit.HAVE_COMMITS_END,
        connection_strings.FOLLOW_THE_PRIMARY,
    )
}
"""All exercises on live servers by name, in course order."""

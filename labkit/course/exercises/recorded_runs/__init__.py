"""Exercises that are graded against a recorded run.

The student either enters a prediction as a parameter before the run, or works out an answer from its results. `grading`
has the shared classes and checks; every other module defines the exercises of one topic.
"""

from collections.abc import Mapping
from dataclasses import replace

from labkit.course.exercises.recorded_runs import (
    capacity,
    consistency_and_routing,
    failovers,
    own_experiments,
    read_load,
)
from labkit.course.exercises.recorded_runs.grading import RecordedRunExercise
from labkit.experiments.catalogue import EXPERIMENTS

RUN_EXERCISES: Mapping[str, RecordedRunExercise] = {
    exercise.name: replace(exercise, lesson=exercise.lesson or EXPERIMENTS[exercise.experiment].notebook)
    for exercise in (
        *read_load.EXERCISES,
        *capacity.EXERCISES,
        *consistency_and_routing.EXERCISES,
        *failovers.EXERCISES,
        *own_experiments.EXERCISES,
    )
}
"""All exercises on recorded runs by name. One that names no `lesson` gets its experiment's notebook."""

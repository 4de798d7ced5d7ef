"""Exercises on recorded runs: a prediction that was a parameter of one, or a figure to be read from it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from labkit.course.exercises.on_runs import failovers, limits, own, reads, users
from labkit.course.exercises.on_runs.judging import RunExercise
from labkit.experiments.catalogue import EXPERIMENTS

RUN_EXERCISES: Mapping[str, RunExercise] = {
    each.name: replace(each, lesson=each.lesson or EXPERIMENTS[each.experiment].notebook)
    for each in (*reads.EXERCISES, *limits.EXERCISES, *users.EXERCISES, *failovers.EXERCISES, *own.EXERCISES)
}
"""By name, each with its lesson."""

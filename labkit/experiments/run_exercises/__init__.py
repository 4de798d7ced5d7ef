"""Exercises on recorded runs: a prediction that was a parameter of one, or a figure to be read from it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from labkit.experiments.catalogue import EXPERIMENTS
from labkit.experiments.run_exercises import failovers, limits, own, reads, users
from labkit.experiments.run_exercises.judging import RunExercise

RUN_EXERCISES: Mapping[str, RunExercise] = {
    each.name: replace(each, lesson=each.lesson or EXPERIMENTS[each.experiment].notebook)
    for each in (*reads.EXERCISES, *limits.EXERCISES, *users.EXERCISES, *failovers.EXERCISES, *own.EXERCISES)
}
"""By name, each with its lesson."""

"""Runs the concurrency-sweep experiment: a closed workload at each number of users, on each arm."""

from __future__ import annotations

import dataclasses
import functools
from concurrent.futures import Executor

from labkit._internal.units import count
from labkit.experiments.concurrency_sweep.parameters import ConcurrencySweep
from labkit.experiments.interventions import intervene
from labkit.experiments.read_load import reading
from labkit.experiments.rounds import measure, plan_rounds
from labkit.experiments.run_setup import on_cluster, recorded
from labkit.loadgen.generator.arrivals import Closed
from labkit.results.store import Run


def concurrency_sweep(parameters: ConcurrencySweep, executor: Executor | None = None) -> Run:
    """Measure a closed workload at every number of users on every arm, in alternately ascending and descending rounds.

    Raises LabkitError; the run is then marked failed and keeps what was measured.
    """
    p = parameters
    if p.run_id:
        return recorded(p)
    seconds = len(p.arms) * len(p.levels) * p.rounds * (p.warmup_s + p.step_s) + p.interventions_s
    doing = f"trying {count(len(p.levels), 'number')} of users, in {count(p.rounds, 'round')}"
    with on_cluster(p) as (run, cluster), reading(p, run, cluster, seconds, executor, doing=doing) as reads:
        levels = [functools.partial(dataclasses.replace, when=Closed(users)) for users in p.levels]
        plan = plan_rounds(reads, p.rounds, Closed(1), p.step_s, levels)
        measure(reads, plan, p.repeat_disturbed)
        intervene(reads, plan, p)
    return run

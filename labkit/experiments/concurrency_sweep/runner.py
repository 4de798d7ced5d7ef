"""Runs the concurrency-sweep experiment: a closed-loop load with each number of users, on each arm."""

import dataclasses
import functools
from concurrent.futures import Executor

from labkit._internal.number_formatting import format_quantity
from labkit.experiments.concurrency_sweep.parameters import ConcurrencySweep
from labkit.experiments.shared.bottleneck_interventions import rerun_with_one_factor_changed
from labkit.kit.measuring.measured_rounds import measure_rounds, plan_rounds
from labkit.kit.measuring.prepared_load import prepare_read_load
from labkit.kit.measuring.run_lookup import open_recorded_run
from labkit.kit.measuring.run_setup import open_run_and_cluster
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.results.store import Run


def concurrency_sweep(parameters: ConcurrencySweep, executor: Executor | None = None) -> Run:
    """Measure a closed workload at every number of users on every arm, in alternately ascending and descending rounds.

    Raises LabkitError; the run is then marked failed and keeps what was measured.
    """
    p = parameters.adapt_to_executor(executor)
    if p.run_id:
        return open_recorded_run(p)
    seconds = len(p.arms) * len(p.levels) * p.rounds * (p.warmup_s + p.step_s) + p.interventions_s
    doing = f"measuring {format_quantity(len(p.levels), 'concurrency level')} in {format_quantity(p.rounds, 'round')}"
    with (
        open_run_and_cluster(p) as (run, cluster),
        prepare_read_load(p, run, cluster, seconds, executor, activity=doing) as reads,
    ):
        levels = [functools.partial(dataclasses.replace, arrivals=ClosedLoop(users)) for users in p.levels]
        plan = plan_rounds(reads, p.rounds, ClosedLoop(1), p.step_s, levels)
        measure_rounds(reads, plan, p.repeat_disturbed)
        rerun_with_one_factor_changed(reads, plan, p)
    return run

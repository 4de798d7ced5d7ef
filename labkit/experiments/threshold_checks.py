"""The thresholds of an experiment: validation against its parameters before the run, and the check after it."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import TYPE_CHECKING

from labkit._internal.names import PRIMARY_ONLY
from labkit.analysis.statistics.intervals import MIN_ROUNDS
from labkit.analysis.thresholds import evaluation, parser, targets
from labkit.analysis.thresholds.parser import Threshold
from labkit.analysis.thresholds.run_checks import find_threshold_problems_in_runs
from labkit.analysis.thresholds.targets import ThresholdTarget
from labkit.errors import RunError
from labkit.experiments.concurrency_sweep.parameters import ConcurrencySweep
from labkit.experiments.durability_matrix.parameters import DurabilityMatrix
from labkit.experiments.failover.parameters import Failover
from labkit.experiments.managed_failover.parameters import ManagedFailover
from labkit.experiments.read_scaling.parameters import ReadScaling
from labkit.kit.measuring.run_lookup import open_recorded_run
from labkit.results.run_selection import open_exact_run
from labkit.results.store import Run

if TYPE_CHECKING:
    from labkit.kit.parameters.server_parameters import ServerParameters


def find_threshold_problems_in_parameters(thresholds: Sequence[Threshold], p: ServerParameters) -> list[str]:
    """Return the reasons why the thresholds could not be evaluated on a future run with these parameters."""
    if p.run_id:
        open_exact_run(p.run_id, p.experiment)
        return find_threshold_problems_in_runs(thresholds, [open_recorded_run(p)])
    if getattr(p, "resume", ""):
        return targets.list_unmatched_threshold_errors(thresholds, p.experiment, None, None)
    planned, compared = _list_planned_targets(p), None
    if targets.has_failover_trials(p.experiment):
        compared = []
    elif planned is not None:
        arms = [target.names[1] for target in planned]
        baseline = PRIMARY_ONLY if PRIMARY_ONLY in arms else next(iter(arms), None)
        compared = [target for target in planned if target.names[1] != baseline]
    problems = targets.list_unmatched_threshold_errors(thresholds, p.experiment, planned, compared)
    name = next((name for name in ("rounds", "kills", "trials") if hasattr(p, name)), "")
    if not problems and (repetitions := getattr(p, name, 1)) < MIN_ROUNDS and (name or isinstance(p, Failover)):
        remedy = (
            f"set {name} to {MIN_ROUNDS} or more, not {repetitions}"
            if name
            else "run durability-matrix, which repeats the failover"
        )
        unit = "rounds" if name == "rounds" else "trials"
        message = f"this threshold is evaluated with a confidence interval, which needs {MIN_ROUNDS} {unit}; {remedy}"
        problems += [
            parser.format_threshold_error(item.text, message) for item in thresholds if not item.is_count_or_maximum
        ]
    return problems


def _list_planned_targets(p: ServerParameters) -> list[ThresholdTarget] | None:
    """Return what the run will measure and a threshold can name: its workloads and arms, or its failover settings.

    Return None if these are known only at run time.
    """
    if isinstance(p, ConcurrencySweep):
        return [
            ThresholdTarget.for_load(name, str(arm), vus)
            for name in p.workload_names
            for arm in p.measured_arms
            for vus in p.levels
        ]
    if type(p) is ReadScaling:
        return [ThresholdTarget.for_load(name, str(arm)) for name in p.workload_names for arm in p.measured_arms]
    if isinstance(p, DurabilityMatrix):
        return [ThresholdTarget((str(mode), mode.level, str(fault))) for mode, fault in p.combinations]
    if isinstance(p, Failover):
        return [ThresholdTarget((str(p.mode), p.level, str(p.fault)))]
    if isinstance(p, ManagedFailover) and "external" not in p.manager:
        combinations = itertools.product(p.manager, p.presets, p.modes, [p.level], p.faults)
        return [ThresholdTarget(tuple(map(str, names))) for names in combinations]
    return None


def raise_unless_thresholds_pass(thresholds: Sequence[Threshold], run: Run, *, strict: bool) -> None:
    """Raise RunError, with the verdicts, unless the run passes the thresholds."""
    if not (verdicts := evaluation.evaluate_thresholds(thresholds, [run], strict=strict)):
        error = RunError(f"run {run.id}\n{verdicts}")
        error.exit_code = 1
        raise error

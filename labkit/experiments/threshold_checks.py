"""Threshold checks: validation against the parameters before a run starts, and evaluation on the finished run."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import TYPE_CHECKING

from labkit._internal.names import PRIMARY_ONLY
from labkit.analysis.statistics.intervals import MIN_ROUNDS
from labkit.analysis.statistics.run_pairing import explain_duplicate_run
from labkit.analysis.thresholds import evaluation, parser, targets
from labkit.analysis.thresholds.parser import Threshold
from labkit.analysis.thresholds.results import ThresholdReport
from labkit.analysis.thresholds.targets import ThresholdTarget
from labkit.errors import BadInput, RunError
from labkit.experiments.concurrency_sweep.parameters import ConcurrencySweep
from labkit.experiments.durability_matrix.parameters import DurabilityMatrix
from labkit.experiments.failover.parameters import Failover
from labkit.experiments.managed_failover.parameters import ManagedFailover
from labkit.experiments.read_scaling.parameters import ReadScaling
from labkit.kit.measuring.run_lookup import open_recorded_run
from labkit.results.run_selection import RunReference, open_exact_run, resolve_runs
from labkit.results.store import Run

if TYPE_CHECKING:
    from labkit.kit.parameters.server_parameters import ServerParameters


def expect(
    run: RunReference | Sequence[RunReference],
    *thresholds: str,
    against: RunReference | Sequence[RunReference] = (),
    strict: bool = True,
) -> ThresholdReport:
    """Check thresholds against a run's 95 % confidence intervals. Each verdict is "held", "broken" or "cannot tell".

        assert labkit.expect(run, "p99 < 500 ms", "errors < 0.1 %")
        assert labkit.expect("with index", "requests/s > -30 %", against="before")  # five runs each

    `run` and `against` are each a run, its name, several runs, or their label. Without `against`, a label means its
    newest run. A signed limit, such as +10 %, is a change relative to the runs in `against`, or else to the run's own
    baseline arm. docs/papermill.md#thresholds lists all thresholds.

    The result is true if the runs are valid and every threshold held. With `strict=False`, "cannot tell" passes too.
    It has the methods `table()` and `junit(path)`. Raises BadInput listing every invalid threshold.
    """
    parsed, problems = parser.parse_thresholds(thresholds)
    baseline_runs = resolve_runs(against, open_exact_run)
    # Without `against`, a label selects only its newest run, as in `labkit report`. Averaging it with older runs of the
    # same label could hide a regression.
    runs = [open_exact_run(run)] if isinstance(run, str) and not baseline_runs else resolve_runs(run, open_exact_run)
    if not thresholds:
        problems.append("specify a threshold, such as 'p99 < 50 ms'")
    if not runs:
        problems.append("specify a run")
    if runs:
        problems += find_threshold_problems_in_runs(parsed, runs, baseline_runs)
    if problems:
        raise BadInput(problems, subject="thresholds")
    return evaluation.evaluate_thresholds(parsed, runs, baseline_runs, strict=strict)


def find_threshold_problems_in_runs(
    thresholds: Sequence[Threshold], runs: Sequence[Run], against: Sequence[Run] = ()
) -> list[str]:
    """Return the reasons why the thresholds cannot be evaluated on these recorded runs. Raises RunUnreadable."""
    all_runs = [*against, *runs]
    if len(experiments := dict.fromkeys(run.experiment for run in all_runs)) > 1:
        return [f"these are runs of {' and '.join(experiments)}; only runs of the same experiment can be compared"]
    # A run that is compared with itself would always pass.
    duplicates = [why for pair in itertools.combinations(all_runs, 2) if (why := explain_duplicate_run(*pair))]
    return duplicates + evaluation.list_unmatched_threshold_errors(thresholds, runs, against)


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

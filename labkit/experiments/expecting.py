"""Thresholds of an experiment: checked against its parameters before it starts, and against its run afterwards."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import TYPE_CHECKING

from labkit._internal.names import PRIMARY_ONLY
from labkit.analysis.statistics import compare
from labkit.analysis.statistics.intervals import FEWEST
from labkit.analysis.thresholds import judging, subjects, written
from labkit.analysis.thresholds.results import Decisions
from labkit.analysis.thresholds.subjects import Subject
from labkit.analysis.thresholds.written import Threshold
from labkit.errors import BadInput, RunError
from labkit.experiments.concurrency_sweep.parameters import ConcurrencySweep
from labkit.experiments.durability_matrix.parameters import DurabilityMatrix
from labkit.experiments.failover.parameters import Failover
from labkit.experiments.managed_failover.parameters import ManagedFailover
from labkit.experiments.read_scaling.parameters import ReadScaling
from labkit.experiments.recorded import recorded
from labkit.results.finding import Given, as_runs, exactly
from labkit.results.store import Run

if TYPE_CHECKING:
    from labkit.experiments.server_parameters import OnServers


def expect(
    run: Given | Sequence[Given], *thresholds: str, against: Given | Sequence[Given] = (), strict: bool = False
) -> Decisions:
    """Whether a run holds thresholds, each judged by its 95 % range: held, broken, or cannot tell.

        assert labkit.expect(run, "p99 < 50 ms", "errors < 0.1 %", "replicas: requests/s > +20 %")
        assert labkit.expect("with index", "p99 < +10 %", against="before")

    `run` and `against` are each a run, its name, several runs, or their label; without `against` a label is its newest
    run. A limit with a sign is a change: from the runs `against`, or without them from the arm that the run itself
    compares with. docs/thresholds.md lists all.

    The result is true unless a threshold is broken or a run is not valid; with `strict` only if all held. It has
    `table()` and `junit(path)`. Raises BadInput with all thresholds that are wrong.
    """
    read, problems = written.read(thresholds)
    others = as_runs(against, exactly)
    # As in `labkit report`: earlier runs of a label must not hide what the newest one broke.
    runs = [exactly(run)] if isinstance(run, str) and not others else as_runs(run, exactly)
    problems += ["name a threshold, such as 'p99 < 50 ms'"] * (not thresholds) + ["name a run"] * (not runs)
    if runs:
        problems += unfit(read, runs, others)
    if problems:
        raise BadInput(problems, subject="thresholds")
    return judging.judged(read, runs, others, strict=strict)


def unfit(thresholds: Sequence[Threshold], runs: Sequence[Run], against: Sequence[Run] = ()) -> list[str]:
    """Why the thresholds cannot be held against recorded runs, one sentence each. Raises RunUnreadable."""
    every = [*against, *runs]
    if len(kinds := dict.fromkeys(run.experiment for run in every)) > 1:
        return [f"these are runs of {' and '.join(kinds)}; only runs of the same experiment compare"]
    # A run beside itself would pass whatever had happened.
    twice = [why for pair in itertools.combinations(every, 2) if (why := compare.one_run(*pair))]
    return twice + judging.misfits(thresholds, runs, against)


def unplanned(thresholds: Sequence[Threshold], p: OnServers) -> list[str]:
    """The same of a run that these parameters are going to make, as far as they tell."""
    if p.run_id:
        exactly(p.run_id, p.experiment)
        return unfit(thresholds, [recorded(p)])
    if getattr(p, "resume", ""):
        return subjects.misfits(thresholds, p.experiment, None, None)
    planned, compared = _planned(p), None
    if subjects.has_trials(p.experiment):
        compared = []
    elif planned is not None:
        arms = [each.names[1] for each in planned]
        compared = [each for each in planned if each.names[1] != (PRIMARY_ONLY if PRIMARY_ONLY in arms else arms[0])]
    found = subjects.misfits(thresholds, p.experiment, planned, compared)
    name = next((name for name in ("rounds", "kills", "trials") if hasattr(p, name)), "")
    if not found and (repeated := getattr(p, name, 1)) < FEWEST and (name or isinstance(p, Failover)):
        more = f"set {name} to {FEWEST} or more, not {repeated}" if name else "run durability-matrix for that"
        few = f"it is judged by a range, which takes {FEWEST} {'rounds' if name == 'rounds' else 'trials'}; {more}"
        found += [written.about(each.text, few) for each in thresholds if not each.is_counted]
    return found


def _planned(p: OnServers) -> list[Subject] | None:
    """What will be measured; None where only the drive knows."""
    if isinstance(p, ConcurrencySweep):
        return [Subject.of_load(name, str(arm), vus) for name in p.asked for arm in p.measured for vus in p.levels]
    if type(p) is ReadScaling:
        return [Subject.of_load(name, str(arm)) for name in p.asked for arm in p.measured]
    if isinstance(p, DurabilityMatrix):
        return [Subject((str(mode), mode.level, str(fault))) for mode, fault in p.cells]
    if isinstance(p, Failover):
        return [Subject((str(p.mode), p.level, str(p.fault)))]
    if isinstance(p, ManagedFailover) and "external" not in p.manager:
        tried = itertools.product(p.manager, p.presets, p.modes, [p.level], p.faults)
        return [Subject(tuple(map(str, names))) for names in tried]
    return None


def demand(thresholds: Sequence[Threshold], run: Run) -> None:
    """Raises RunError, with the verdicts, unless the run passes."""
    if not (found := judging.judged(thresholds, [run])):
        error = RunError(f"run {run.id}\n{found}")
        error.exit_code = 1
        raise error

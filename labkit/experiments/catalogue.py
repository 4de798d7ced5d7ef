"""The experiments by name, one entry each: parameters, findings, notebook; and the report that these make of a run."""

from __future__ import annotations

import difflib
import importlib
import shlex
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar, cast, get_args
from weakref import WeakKeyDictionary

from labkit import paths
from labkit.analysis.answers import html, text
from labkit.analysis.charts import Chart
from labkit.analysis.report import findings as in_short
from labkit.analysis.report.findings import Answers, Findings
from labkit.analysis.words import Sentences
from labkit.checkers import evidence
from labkit.errors import BadInput, LabkitError, RunDamaged, RunError
from labkit.experiments import collected
from labkit.experiments.concurrency_sweep import findings as concurrency_sweep
from labkit.experiments.concurrency_sweep.parameters import ConcurrencySweep
from labkit.experiments.cpu_budget import findings as cpu_budget
from labkit.experiments.cpu_budget.parameters import CpuBudget
from labkit.experiments.durability_matrix import findings as durability_matrix
from labkit.experiments.durability_matrix.parameters import DurabilityMatrix
from labkit.experiments.failover import findings as failover
from labkit.experiments.failover.parameters import Failover
from labkit.experiments.managed_failover import findings as managed_failover
from labkit.experiments.managed_failover.parameters import ManagedFailover
from labkit.experiments.max_throughput import findings as max_throughput
from labkit.experiments.max_throughput.parameters import MaxThroughput
from labkit.experiments.measuring_honestly import findings as measuring_honestly
from labkit.experiments.measuring_honestly.parameters import MeasuringHonestly
from labkit.experiments.parameters import FailIf
from labkit.experiments.promotion_crash import findings as promotion_crash
from labkit.experiments.promotion_crash.parameters import PromotionCrash
from labkit.experiments.quorum_commit import findings as quorum_commit
from labkit.experiments.quorum_commit.parameters import QuorumCommit
from labkit.experiments.read_consistency import findings as read_consistency
from labkit.experiments.read_consistency.parameters import ReadConsistency
from labkit.experiments.read_scaling import findings as read_scaling
from labkit.experiments.read_scaling.parameters import ReadScaling
from labkit.experiments.routing import findings as routing
from labkit.experiments.routing.parameters import Routing
from labkit.experiments.server_parameters import OnServers
from labkit.experiments.service import findings as service
from labkit.experiments.service.parameters import ThroughAService
from labkit.experiments.streaming_replication import findings as streaming_replication
from labkit.experiments.streaming_replication.parameters import StreamingReplication
from labkit.run.schema import Scalar, Summary
from labkit.run.schema.answer import Answer
from labkit.run.store import Run

T = TypeVar("T")
_KEPT: WeakKeyDictionary[Run, dict[object, object]] = WeakKeyDictionary()


@dataclass(frozen=True)
class Experiment:
    """One kind of run. `key_parameters` are those that a list of runs shows."""

    parameters: type[OnServers]
    findings: Findings
    notebook: str
    key_parameters: tuple[str, ...]

    @property
    def name(self) -> str:
        return self.parameters.experiment

    @property
    def answers(self) -> Answers:
        """The module `answer` of its folder."""
        return cast(Answers, importlib.import_module(f"{__package__}.{self.name.replace('-', '_')}.answer"))

    @property
    def notebook_path(self) -> Path:
        return paths.notebooks() / self.notebook


_READ_KEYS = ("users", "vus", "connections", "duration_s", "rounds")
_BUDGET_KEYS = ("replicas", "node_cpus", "vus", "connections", "duration_s", "rounds")
_ALL = (
    Experiment(ReadScaling, read_scaling, "01_read_scaling.ipynb", _READ_KEYS),
    Experiment(CpuBudget, cpu_budget, "02_where_replicas_help.ipynb", _BUDGET_KEYS),
    Experiment(
        StreamingReplication,
        streaming_replication,
        "06_streaming_replication.ipynb",
        ("provider", "replicas", "commits", "levels"),
    ),
    Experiment(
        ReadConsistency,
        read_consistency,
        "07_what_users_see.ipynb",
        ("policies", "scenarios", "mode", "levels", "sessions", "rounds"),
    ),
    Experiment(Failover, failover, "11_failover.ipynb", ("mode", "level", "fault", "writers")),
    Experiment(
        DurabilityMatrix,
        durability_matrix,
        "12_durability_matrix.ipynb",
        ("modes", "levels", "faults", "kills"),
    ),
    Experiment(
        ManagedFailover,
        managed_failover,
        "14_who_should_promote.ipynb",
        ("manager", "presets", "faults", "modes", "trials"),
    ),
    Experiment(QuorumCommit, quorum_commit, "10_quorum_commit.ipynb", ("modes", "levels", "writers", "rounds")),
    Experiment(PromotionCrash, promotion_crash, "13_the_promotion_that_crashed.ipynb", ("causes",)),
    Experiment(
        MaxThroughput,
        max_throughput,
        "04_max_throughput.ipynb",
        ("arm", "p99_limit_ms", "users", "connections"),
    ),
    Experiment(
        ConcurrencySweep,
        concurrency_sweep,
        "05_concurrency_sweep.ipynb",
        ("levels", "users", "connections", "rounds"),
    ),
    Experiment(
        MeasuringHonestly,
        measuring_honestly,
        "03_measuring_honestly.ipynb",
        ("vus", "rate", "stall_s", "comparisons"),
    ),
    Experiment(ThroughAService, service, "08_through_a_service.ipynb", _READ_KEYS),
    Experiment(Routing, routing, "09_who_chooses_the_replica.ipynb", ("routes", "conditions", "rounds")),
)
EXPERIMENTS = {experiment.name: experiment for experiment in _ALL}


def experiment(name: str) -> Experiment:
    """The experiment of that name. Raises BadInput listing those that exist."""
    if name in EXPERIMENTS:
        return EXPERIMENTS[name]
    near = difflib.get_close_matches(name, EXPERIMENTS, n=1)
    hint = f"did you mean {near[0]!r}?" if near else f"there are: {', '.join(EXPERIMENTS)}"
    raise BadInput(f"unknown experiment {name!r}; {hint}")


def answer(run: Run) -> Answer:
    """What a run found: the question, the answer, the rows that carry it, the doubt, and what to ask next.

    Raises RunUnreadable if nothing of the run was finished.
    """
    if nothing := evidence.nothing_finished(run):
        raise nothing
    kind = experiment(run.experiment)
    return in_short.completed(run, kind.findings, _kept(run, kind.answers.answer))


def picture(run: Run) -> Chart | None:
    """The one figure that shows the answer of a run; None if there is nothing to draw."""
    return _kept(run, experiment(run.experiment).answers.picture)


def _kept(run: Run, make: Callable[[Run], T]) -> T:
    """Made once for a finished run, as long as its record stays the same: one report asks for it several times."""
    if run.status == "started":
        return make(run)
    made, key = _KEPT.setdefault(run, {}), (make, run.record.model_dump_json())
    if key not in made:
        made[key] = make(run)
    return cast(T, made[key])


def verdicts(run: Run, fail_if: FailIf = "never") -> Sentences:
    """The answer of a run as a list of sentences.

    With `fail_if` "invalid" it raises RunError for a run that is not valid; with "disturbed" also for one in which
    other programs took CPU.
    """
    if fail_if not in get_args(FailIf):
        raise BadInput(f"fail_if: {fail_if!r} is not among {', '.join(get_args(FailIf))}")
    found = answer(run)
    reasons = [f"is not valid: {'; '.join(found.problems)}"] if found.problems and fail_if != "never" else []
    if fail_if == "disturbed" and in_short.disturbed(run):
        reasons.append("was disturbed: other programs took CPU while it was measured")
    if reasons:
        error = RunError(f"run {run.id} {', and '.join(reasons)} (fail_if is {fail_if})")
        error.exit_code = 1
        raise error
    return text.sentences(found)


def summary(run: Run) -> Summary:
    """What a script wants to know of a run."""
    return in_short.summary(run, experiment(run.experiment).findings, answer(run))


def shown(run: Run) -> dict[str, Any]:
    """What a notebook shows of a run, by MIME type: its answer, or its state as long as it has none."""
    state = f"run {run.id}: {run.state}"
    if run.state == "running":
        return {"text/plain": state}
    try:
        found, figure = answer(run), picture(run)
    except LabkitError:  # the cells that read it say what is wrong
        return {"text/plain": state}
    return {
        "text/plain": f"{text.text(found)}\n\n{state}",
        "text/html": html.in_notebook(found, figure, state),
        collected.FIGURES_MIME: collected.figures(run, found, changed(run)),
    }


def changed(run: Run) -> dict[str, Scalar]:
    """The parameters of a run that have not their defaults. One that labkit no longer has is left out."""
    usual = defaults(run.experiment)
    given = {name: value for name, value in run.parameters.items() if name in usual and name != "run_id"}
    return {name: value for name, value in given.items() if value != usual[name]}


def defaults(name: str) -> dict[str, Scalar]:
    """The parameters of an experiment, with what they are unless they are set."""
    return {row["name"]: row["default"] for row in experiment(name).parameters.table()}


def command(run: Run) -> str:
    """The line for a shell that drives a run of the same parameters."""
    words = [f"-p {shlex.quote(f'{name}={value}')}" for name, value in changed(run).items()]
    return " ".join(["labkit run", run.experiment, *words])


def report(run: Run) -> Path:
    """Draw a recorded run with the original notebook of its experiment, as one HTML page; returns the page's path.

    A notebook shows the path as a link.
    The page lies in the run's `derived/`, beside the executed notebook. Raises LabkitError, as the notebook does, and
    RunUnreadable if no block was finished; where that is because a part is damaged, or missing of a run that was cut
    off, the error says what is missing, the run's summary says that all is unknown, and an older page is removed.
    """
    # Only here: the lists of experiments do without it.
    from labkit.analysis.report import report as pages

    kind = experiment(run.experiment)
    try:
        if nothing := evidence.nothing_finished(run):
            raise nothing
        executed = pages.execute(kind.notebook_path, {"run_id": run})
        return collected.LinkedPath(pages.publish(executed, run, summary(run), picture(run), command(run)))
    except LabkitError as error:
        if missing := evidence.problems(run):
            error.exit_code = RunDamaged.exit_code
            for problem in missing:
                if problem != error.reason:
                    error.add_note(f"Not valid: {problem}.")
            run.keep_summary(in_short.unknown(run, error.reason))
            run.page.unlink(missing_ok=True)  # one from before would still claim what it showed
        raise

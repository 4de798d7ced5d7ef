"""The experiments by name, and the answer and the report that each makes of a run."""

from __future__ import annotations

import difflib
import importlib
import shlex
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast, get_args
from weakref import WeakKeyDictionary

from labkit.analysis.answers import html, text
from labkit.analysis.charts import Chart
from labkit.analysis.charts.markup import tag
from labkit.analysis.charts.notebook import Output, display_outputs, html_output
from labkit.analysis.report import findings as in_short
from labkit.analysis.words import Sentences
from labkit.errors import BadInput, LabkitError, RunDamaged, RunError
from labkit.experiments import collected, from_caller
from labkit.experiments.declared import RUN_KINDS, Experiment, RunKind
from labkit.experiments.parameters import FailIf
from labkit.results.checkers import evidence
from labkit.results.schema import Scalar, Summary
from labkit.results.schema.answer import Answer
from labkit.results.store import Run

if TYPE_CHECKING:
    from labkit.analysis.thresholds.results import Decisions

T = TypeVar("T")
_KEPT: WeakKeyDictionary[Run, dict[object, object]] = WeakKeyDictionary()

_FOLDERS = (
    # generated: experiments
    "read_scaling",
    "cpu_budget",
    "measuring_honestly",
    "max_throughput",
    "concurrency_sweep",
    "streaming_replication",
    "read_consistency",
    "service",
    "routing",
    "quorum_commit",
    "failover",
    "durability_matrix",
    "promotion_crash",
    "managed_failover",
    # end of generated
)
_ALL: list[Experiment] = [importlib.import_module(f"{__package__}.{each}.parameters").EXPERIMENT for each in _FOLDERS]
EXPERIMENTS = {experiment.name: experiment for experiment in _ALL}


def experiment(name: str) -> Experiment:
    """The experiment of that name. Raises BadInput listing those that exist."""
    if name in EXPERIMENTS:
        return EXPERIMENTS[name]
    near = difflib.get_close_matches(name, EXPERIMENTS, n=1)
    hint = f"did you mean {near[0]!r}?" if near else f"there are: {', '.join(EXPERIMENTS)}"
    raise BadInput(f"unknown experiment {name!r}; {hint}")


def kind_of(run: Run) -> Experiment | RunKind:
    """What reads a recorded run. Raises BadInput if it is of an experiment that this labkit does not have."""
    return RUN_KINDS.get(run.experiment) or experiment(run.experiment)


def answer(run: Run) -> Answer:
    """What a run found: the question, the answer, the rows that carry it, the doubt, and what to ask next.

    Raises RunUnreadable if nothing of the run was finished.
    """
    if nothing := evidence.nothing_finished(run):
        raise nothing
    kind = kind_of(run)
    return in_short.completed(run, kind.findings, _kept(run, kind.answers.answer))


def picture(run: Run) -> Chart | None:
    """The one figure that shows the answer of a run; None if there is nothing to draw."""
    return _kept(run, kind_of(run).answers.picture)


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
    found = run.answer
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
    return in_short.summary(run, kind_of(run).findings, answer(run))


def shown(run: Run) -> dict[str, Any]:
    """What a notebook shows of a run, by MIME type: its answer, or its state as long as it has none."""
    state = _state(run)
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


def display(run: Run, bundle: Mapping[str, Any]) -> None:
    """Show a run in a notebook's cell, with text and images in place of the styled HTML of its MIME bundle."""
    if "text/html" not in bundle:  # it has no answer
        display_outputs([Output(bundle)])
        return
    found, figure = answer(run), picture(run)
    question = Output({**bundle, **html_output(tag("em", found.question)).data})
    images = figure.outputs() if figure else []
    display_outputs([question, html.summary_output(found), *images, html.next_output(found, _state(run))])


def _state(run: Run) -> str:
    return f"run {run.id}{f' ({run.label})' * bool(run.label)}: {run.state}"


def changed(run: Run) -> dict[str, Scalar]:
    """The parameters of a run that differ from their defaults. One that labkit no longer has is left out."""
    usual = {} if run.experiment in RUN_KINDS else defaults(run.experiment)
    given = {name: value for name, value in run.parameters.items() if name in usual and name != "run_id"}
    # labkit records no command. One in a run.json is somebody else's, and the line that repeats a run gets pasted.
    given |= {name: from_caller.NOT_RECORDED for name in from_caller.COMMANDS if given.get(name)}
    return {name: value for name, value in given.items() if value != usual[name]}


def defaults(name: str) -> dict[str, Scalar]:
    """The parameters of an experiment, with their defaults."""
    return {row["name"]: row["default"] for row in experiment(name).parameters.table()}


def command(run: Run) -> str:
    """The line for a shell that drives a run of the same parameters; empty if no experiment made it."""
    if run.experiment in RUN_KINDS:
        return ""
    words = [f"-p {shlex.quote(f'{name}={value}')}" for name, value in changed(run).items()]
    return " ".join(["labkit run", run.experiment, *words, *[f"--label {shlex.quote(run.label)}"] * bool(run.label)])


def report_notebook(run: Run) -> dict[str, Any]:
    """Build the notebook of a run's report from its experiment's report.md, without executing it."""
    from labkit.analysis.report import template

    kind = kind_of(run)
    parameters = kind.parameters.table() if isinstance(kind, Experiment) else ()
    return template.run_notebook(kind.report_template, kind.question, parameters)


def report(run: Run, judged: Decisions | None = None) -> Path:
    """Render the report of a recorded run as one HTML page, and return the page's path.

    A notebook shows the path as a link. The verdicts `judged` stand at the top of the page. The page lies in the run's
    `derived/`, beside the executed notebook.

    Raises LabkitError, as the report's cells do, and RunUnreadable if no block was finished. If a part of the run is
    damaged or missing, the error names it, the run's summary says that all is unknown, and an older page is removed.
    """
    # Only here: the lists of experiments do without it.
    from labkit.analysis.report import report as pages

    notebook = report_notebook(run)
    try:
        if nothing := evidence.nothing_finished(run):
            raise nothing
        executed = pages.execute(notebook, {"run_id": run}, run.notebook)
        return collected.LinkedPath(pages.publish(executed, run, summary(run), picture(run), command(run), judged))
    except LabkitError as error:
        if missing := evidence.problems(run):
            error.exit_code = RunDamaged.exit_code
            for problem in missing:
                if problem != error.reason:
                    error.add_note(f"Not valid: {problem}.")
            run.keep_summary(in_short.unknown(run, error.reason))
            run.page.unlink(missing_ok=True)  # one from before would still claim what it showed
        raise


def report_at(run: Run, html: Path) -> Path:
    """The page of `report` in a file of one's choice; nothing is written into the run's directory.

    Raises BadInput if that file cannot be written, and what `report` raises.
    """
    from labkit.analysis.report import report as pages

    if nothing := evidence.nothing_finished(run):
        raise nothing
    if html.is_dir():
        raise BadInput(f"path: {html} is a directory; name a file, such as {html / 'report.html'}")
    with tempfile.TemporaryDirectory() as folder:
        executed = pages.execute(report_notebook(run), {"run_id": run}, Path(folder) / "report.ipynb")
        try:
            page = pages.export_run(executed.path, html, run, summary(run), picture(run), command(run))
        except OSError as error:
            raise BadInput(f"path: {html} cannot be written ({error.strerror}); name another file") from error
    return collected.LinkedPath(page)

"""The registry of experiments, and the functions that build a run's summary and report with its experiment's code."""

from __future__ import annotations

import difflib
import importlib
import shlex
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast, get_args

from labkit.analysis.charts import Chart
from labkit.analysis.charts.markup import tag
from labkit.analysis.charts.notebook_output import CellOutput, build_html_output, display_outputs
from labkit.analysis.formatting import SentenceList
from labkit.analysis.frames.host_cpu import name_other_programs_in
from labkit.analysis.frames.per_run_cache import cache_per_run
from labkit.analysis.report import run_summary as summaries
from labkit.analysis.summaries import html, plain_text
from labkit.analysis.summaries.caveats import prepend_observed_facts
from labkit.errors import BadInput, LabkitError, RunDamaged, RunError, RunInvalid
from labkit.experiments import notebook_results
from labkit.experiments.experiment_declaration import RUN_KINDS, Experiment, NonExperimentRunKind
from labkit.kit.parameters import sensitive_parameters
from labkit.kit.parameters.base import FailIf
from labkit.results.checkers import completeness
from labkit.results.schema import Scalar, Summary
from labkit.results.schema.answer import Answer
from labkit.results.store import Run

if TYPE_CHECKING:
    from labkit.analysis.thresholds.results import ThresholdReport


# The folder of each experiment. Update this list with `make generated`, not by hand.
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
_ALL: list[Experiment] = [
    importlib.import_module(f"{__package__}.{folder_name}.parameters").EXPERIMENT for folder_name in _FOLDERS
]
EXPERIMENTS = {experiment.name: experiment for experiment in _ALL}


def get_experiment(name: str) -> Experiment:
    """Return the experiment with this name. Raises BadInput with a close match or the list of experiments."""
    if name in EXPERIMENTS:
        return EXPERIMENTS[name]
    close_matches = difflib.get_close_matches(name, EXPERIMENTS, n=1)
    hint = f"did you mean {close_matches[0]!r}?" if close_matches else f"there are: {', '.join(EXPERIMENTS)}"
    raise BadInput(f"unknown experiment {name!r}; {hint}")


def get_run_kind(run: Run) -> Experiment | NonExperimentRunKind:
    """Return the Experiment or NonExperimentRunKind that analyses this run. Raises BadInput if there is none."""
    return RUN_KINDS.get(run.experiment) or get_experiment(run.experiment)


def build_answer(run: Run) -> Answer:
    """Return a run's `Answer`: the question, the conclusion, the key numbers, warnings and follow-up questions.

    Raises RunUnreadable if no block of the run finished.
    """
    if no_results := completeness.make_no_results_error(run):
        raise no_results
    kind = get_run_kind(run)
    answer = _build_with_cache(run, kind.summary_module.summarize_run)
    return prepend_observed_facts(run, summaries.add_run_warnings(run, kind.findings, answer))


def build_answer_chart(run: Run) -> Chart | None:
    """Return the main chart of a run's summary, or None if there is nothing to plot."""
    return _build_with_cache(run, get_run_kind(run).summary_module.build_summary_chart)


def _build_with_cache[T](run: Run, build: Callable[[Run], T]) -> T:
    """Return `build(run)`. For a finished run, cache the result until the run's record changes."""
    return cast(T, _build_for_record(run, build, run.record.model_dump_json()))


@cache_per_run
def _build_for_record(run: Run, build: Callable[[Run], object], _record_json: str) -> object:
    return build(run)


def verdicts(run: Run, fail_if: FailIf = "never") -> SentenceList:
    """Return the conclusions of a run as a list of sentences.

    With `fail_if="invalid"`, raise RunInvalid, a RunError, for an invalid run. With "disturbed", also raise RunError if
    other programs used CPU during the measurement.
    """
    if fail_if not in get_args(FailIf):
        raise BadInput(f"fail_if: {fail_if!r} is not among {', '.join(get_args(FailIf))}")
    run_answer = run.answer
    reasons = [f"is not valid: {'; '.join(run_answer.problems)}"] if run_answer.problems and fail_if != "never" else []
    if fail_if == "disturbed" and summaries.had_cpu_interference(run):
        reasons.append(f"was disturbed: {name_other_programs_in(run)} used CPU during the measurement")
    if reasons:
        error_type = RunInvalid if run_answer.problems else RunError
        error = error_type(f"run {run.id} {', and '.join(reasons)} (fail_if is {fail_if})")
        error.exit_code = 1
        raise error
    return plain_text.list_summary_sentences(run_answer)


def build_summary(run: Run) -> Summary:
    """Return the machine-readable summary of a run."""
    return summaries.build_summary(run, get_run_kind(run).findings, build_answer(run))


def build_mime_bundle(run: Run) -> dict[str, Any]:
    """Return a run's notebook representations by MIME type: its summary if there is one, else a status line."""
    state = _format_status_line(run)
    if run.state == "running":
        return {"text/plain": state}
    try:
        run_answer, figure = build_answer(run), build_answer_chart(run)
    except LabkitError:  # a later notebook cell that reads the run's results will raise this error
        return {"text/plain": state}
    metadata = notebook_results.build_run_metadata(run, run_answer, find_changed_parameters(run))
    return {
        "text/plain": f"{plain_text.render_summary(run_answer, spare=5)}\n\n{state}",
        "text/html": html.render_for_notebook(run_answer, figure, state),
        notebook_results.FIGURES_MIME: metadata,
    }


def display_run(run: Run, bundle: Mapping[str, Any]) -> None:
    """Show a run's summary in a notebook as text and images, instead of the styled HTML in its MIME `bundle`."""
    if "text/html" not in bundle:  # the run has no summary
        display_outputs([CellOutput(bundle)])
        return
    run_answer, figure = build_answer(run), build_answer_chart(run)
    question = CellOutput({**bundle, **build_html_output(tag("em", run_answer.question)).data})
    images = figure.to_cell_outputs() if figure else []
    summary = html.build_summary_output(run_answer)
    follow_ups = html.build_follow_up_questions_output(run_answer, _format_status_line(run))
    display_outputs([question, summary, *images, follow_ups])


def _format_status_line(run: Run) -> str:
    return f"{run.caption}: {run.state}"


def find_changed_parameters(run: Run) -> dict[str, Scalar]:
    """Return the run's parameters that differ from their defaults, omitting any that labkit no longer has."""
    default_values = {} if run.experiment in RUN_KINDS else get_default_parameters(run.experiment)
    recorded = {name: value for name, value in run.parameters.items() if name in default_values and name != "run_id"}
    # labkit never records parameters that hold shell commands, so someone else put any such value into run.json. Mask
    # it, because these parameters go into the rerun command, which users paste into a shell.
    recorded |= {
        name: sensitive_parameters.NOT_RECORDED
        for name in sensitive_parameters.COMMAND_PARAMETERS
        if recorded.get(name)
    }
    return {name: value for name, value in recorded.items() if value != default_values[name]}


def get_default_parameters(name: str) -> dict[str, Scalar]:
    """Return the default value of each parameter of an experiment."""
    return {row["name"]: row["default"] for row in get_experiment(name).parameters.table()}


def build_rerun_command(run: Run) -> str:
    """Return the shell command that repeats a run with the same parameters; empty for a load test or an import."""
    if run.experiment in RUN_KINDS:
        return ""
    options = [f"-p {shlex.quote(f'{name}={value}')}" for name, value in find_changed_parameters(run).items()]
    return " ".join(
        ["labkit run", run.experiment, *options, *([f"--label {shlex.quote(run.label)}"] if run.label else [])]
    )


def build_report_notebook(run: Run) -> dict[str, Any]:
    """Build the notebook of a run's report from its experiment's report.md, without executing it."""
    from labkit.analysis.report import template

    kind = get_run_kind(run)
    parameters = kind.parameters.table() if isinstance(kind, Experiment) else ()
    return template.build_run_notebook(kind.report_template, kind.question, parameters)


def report(run: Run, judged: ThresholdReport | None = None) -> Path:
    """Render the report of a recorded run as one HTML page, and return the page's path.

    A notebook shows the path as a link. Threshold verdicts passed as `judged` appear at the top. The page is
    written to the run's `derived/` directory, next to the executed notebook.

    Raises RunUnreadable if no block finished, and passes on any LabkitError from the report's cells. If the run's data
    is damaged or incomplete, the error lists the damage. In that case any older HTML report is removed, and the saved
    summary marks all results as unknown.
    """
    # Import the report renderer only here, so that listing the experiments does not load it.
    from labkit.analysis.report import report as pages

    notebook = build_report_notebook(run)
    try:
        if no_results := completeness.make_no_results_error(run):
            raise no_results
        executed = pages.execute_notebook(notebook, {"run_id": run}, run.notebook_path)
        return notebook_results.HtmlPagePath(
            pages.save_summary_and_report(
                executed, run, build_summary(run), build_answer_chart(run), build_rerun_command(run), judged
            )
        )
    except LabkitError as error:
        if problems := completeness.find_missing_or_damaged_data(run):
            error.exit_code = RunDamaged.exit_code
            for problem in problems:
                if problem != error.reason:
                    error.add_note(f"Not valid: {problem}.")
            run.save_summary(summaries.build_damaged_run_summary(run, error.reason))
            run.report_path.unlink(
                missing_ok=True
            )  # an earlier HTML report would show results that are no longer valid
        raise


def render_report_to(run: Run, html: Path) -> Path:
    """Render the same page as `report` to the file `html`, without writing to the run's directory.

    Raises the same errors as `report`, or BadInput if the file cannot be written.
    """
    from labkit.analysis.report import report as pages

    if no_results := completeness.make_no_results_error(run):
        raise no_results
    if html.is_dir():
        raise BadInput(f"path: {html} is a directory; specify a file, such as {html / 'report.html'}")
    with tempfile.TemporaryDirectory() as folder:
        executed = pages.execute_notebook(build_report_notebook(run), {"run_id": run}, Path(folder) / "report.ipynb")
        try:
            page = pages.write_run_report(
                executed.path, html, run, build_summary(run), build_answer_chart(run), build_rerun_command(run)
            )
        except OSError as error:
            raise BadInput(f"path: {html} cannot be written ({error.strerror}); specify another file") from error
    return notebook_results.HtmlPagePath(page)

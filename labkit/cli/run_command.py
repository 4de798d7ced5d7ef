"""`labkit run`: run an experiment. Slow imports are inside the functions, so that output starts without delay."""

from __future__ import annotations

import contextlib
import sys
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import psutil

from labkit._internal import interrupts, paths
from labkit.cli import help_text, threshold_options
from labkit.cli.options import add_label_options, as_json_option, full_summary_option, no_report_option
from labkit.errors import BadInput, LabkitError, RunError
from labkit.experiments import quick_preset
from labkit.kit.parameters.base import Parameters, parse_assignments, read_yaml
from labkit.results import run_labels

if TYPE_CHECKING:
    from labkit.analysis.thresholds.results import ThresholdReport
    from labkit.experiments.experiment_declaration import Experiment
    from labkit.results.store import Run


class _RunCommand(click.Command):
    """A command whose help depends on the experiment.

    click prints the help before it has parsed the experiment's name, so the raw arguments are saved for the help text.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.meta[__name__] = list(args)
        return super().parse_args(ctx, args)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        help_text.write_experiment_help(formatter, ctx.meta.get(__name__, ()))


@click.command("run", cls=_RunCommand)
@click.argument("experiment")
@click.option("-p", "--parameter", "pairs", multiple=True, metavar="NAME=VALUE", help="Set a parameter; repeatable.")
@click.option(
    "-f",
    "--file",
    "file",
    type=click.Path(path_type=Path),
    help="Read parameters from a YAML file; see configs/experiments/ for examples.",
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="Only show which statements your script would send to which server. Each runs once, read-only.",
)
@add_label_options
@threshold_options.add_threshold_options
@no_report_option
@full_summary_option
@as_json_option
def run_experiment_command(
    experiment: str,
    pairs: tuple[str, ...],
    file: Path | None,
    dry_run: bool,
    label: str,
    note: str,
    expectations: threshold_options.ThresholdOptions,
    no_report: bool,
    full: bool,
    as_json: bool,
) -> None:
    """Run EXPERIMENT, print its summary and write its report. Progress goes to standard error.

    \b
    Exit codes:
      0         the run finished and is valid
      1         a threshold is violated, or the run is not valid (a wrong response, over 1 % errors)
      2         bad parameters, or the experiment could not run
      130, 143  interrupted by Ctrl-C or SIGTERM; the measurements so far are kept
    """
    if not dry_run:
        click.echo(f"Preparing to run {experiment}.", err=True)
    spec, parameters = _validate_arguments(experiment, file, pairs, label, note, expectations)
    if dry_run:
        click.echo(_dry_run_user_scripts(spec, parameters))
        return
    if not no_report:
        click.echo(_describe_duration(spec, parameters), err=True)
    # Imported late, so that invalid parameters are rejected before these slow imports.
    from labkit.analysis import run_answers
    from labkit.analysis.report import run_report
    from labkit.cli import summary_output

    try:
        with run_labels.label_new_runs(label, note):
            recorded = _run_experiment(parameters)
        verdicts = _evaluate_thresholds(recorded, expectations)
        page = None if no_report else run_report.report(recorded, verdicts)
    except KeyboardInterrupt as error:
        hint = "any measurements so far are kept: `labkit runs` lists the run"
        click.echo(f"{interrupts.describe_interrupt(error)}; {hint}", err=True)
        click.get_current_context().exit(interrupts.interrupt_exit_code(error))
    summary_output.print_result_and_exit_on_failure(recorded, page, as_json=as_json, full=full, verdicts=verdicts)
    # Depending on `fail_if`, raise RunError if the run is invalid or if other programs competed with it for the CPU.
    run_answers.verdicts(recorded, parameters.fail_if)


def _evaluate_thresholds(recorded: Run, expectations: threshold_options.ThresholdOptions) -> ThresholdReport | None:
    try:
        return expectations.evaluate([recorded])
    except BadInput as error:
        error.add_note(f"The run is kept: `labkit report {recorded.id} --expect …` checks it.")
        raise


def _run_experiment(parameters: Parameters) -> Run:
    """Run the experiment and store its summary, or open the recorded run that `run_id` names."""
    from labkit.analysis import run_answers
    from labkit.experiments import run_by_name

    try:
        with contextlib.redirect_stdout(sys.stderr):  # standard output is for the result
            recorded = run_by_name.run(parameters)
    except BaseException as error:
        interrupts.run_cleanups(f"the experiment ended with {type(error).__name__}")
        if isinstance(error, LabkitError | OSError | psutil.AccessDenied) or not isinstance(error, Exception):
            raise  # the root command prints its own message for these exceptions
        # An uncaught exception would give exit code 1, which means "finished, but not valid". So raise RunError
        # instead.
        raise RunError(f"the experiment failed unexpectedly:\n{traceback.format_exc().rstrip()}") from error
    if not parameters.as_dict().get("run_id"):
        # Store the summary, so that `labkit runs` need not read every request.
        recorded._save_summary(run_answers.build_summary(recorded))
    return recorded


def _describe_duration(experiment: Experiment, parameters: Parameters) -> str:
    """Return the message that is printed before a run: what happens next, and roughly how long it will take."""
    values = parameters.as_dict()
    if values.get("run_id"):
        return "Rendering the report of a recorded run; nothing is measured."
    if outlook := parameters.describe_expected_duration():
        return outlook
    steps = f"Next: {'set up the servers, ' if values.get('provider') != 'attach' else ''}measure, write the report."
    if limit_s := values.get("time_limit_s"):
        return f"{steps} Measuring ends after about {limit_s:g} s, or sooner."
    default_duration = f"about {experiment.duration} on 2 cores"
    if all(values.get(row["name"], row["default"]) == row["default"] for row in experiment.parameters.table()):
        return f"{steps} This takes {default_duration}."
    return f"{steps}\nWith the defaults this takes {default_duration}; your parameters may change that."


def _dry_run_user_scripts(experiment: Experiment, parameters: Parameters) -> str:
    from labkit.kit.measuring import user_scripts
    from labkit.kit.parameters.load_parameters import ScriptParameters

    if not isinstance(parameters, ScriptParameters):
        raise BadInput(f"--dry-run: {experiment.name} takes no scripts")
    return user_scripts.dry_run(parameters)


def _validate_arguments(
    name: str,
    file: Path | None,
    pairs: tuple[str, ...],
    label: str,
    note: str,
    expectations: threshold_options.ThresholdOptions,
) -> tuple[Experiment, Parameters]:
    """Return the experiment and its validated parameters. Raises BadInput listing every problem."""
    from labkit.experiments import catalogue

    problems = run_labels.validate_label_and_note(label, note)
    values: dict[str, Any] = {}
    with _collect_input_problems(problems):
        values |= read_yaml(paths.resolve_in_project(file)) if file else {}
    with _collect_input_problems(problems):
        parse_assignments(pairs)
    # Even if some name=value pairs are malformed, keep the others, so that their values are validated too.
    values |= dict(pair.split("=", 1) for pair in pairs if "=" in pair)
    with _collect_input_problems(problems):
        experiment = catalogue.get_experiment(name)
        parameters = experiment.parameters.build(quick_preset.apply_preset(experiment.parameters, values))
        if expectations.thresholds:
            from labkit.experiments.threshold_checks import find_threshold_problems_in_parameters

            problems += find_threshold_problems_in_parameters(expectations.thresholds, parameters)
    problems += [*expectations.problems, *run_labels.validate_label_applies_to_new_run(values, label, note)]
    if problems:
        raise BadInput(problems, subject="command")
    return experiment, parameters


@contextlib.contextmanager
def _collect_input_problems(problems: list[str]) -> Iterator[None]:
    try:
        yield
    except BadInput as error:
        problems += error.problems

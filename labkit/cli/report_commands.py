"""Commands that read recorded runs: `labkit report`, `compare` and `export`."""

import json
from pathlib import Path
from typing import Any

import click

from labkit.analysis.report import pdf, run_report, tables
from labkit.analysis.report.run_summary import to_json_records
from labkit.analysis.statistics import compare
from labkit.analysis.summaries import run_comparison
from labkit.analysis.thresholds.results import ThresholdReport
from labkit.cli import summary_output, threshold_options
from labkit.cli.options import as_json_option, full_summary_option, make_output_option, no_report_option, print_result
from labkit.cli.short_run_names import format_shortest_path, make_run_name_shortener
from labkit.errors import BadInput, LabkitError
from labkit.results.checkers import completeness
from labkit.results.schema.answer import Answer
from labkit.results.store import Run, open_run


def _import_renderer() -> Any:
    """Import the report renderer. It is slow to load, and an unknown run name should be rejected without that wait."""
    from labkit.analysis.report import report

    return report


@click.command("report")
@click.argument("run_name", metavar="RUN")
@make_output_option("Write a copy of the report to this file.")
@click.option("--pdf", "as_pdf", is_flag=True, help="Write the report as PDF; needs Chromium, Chrome or Edge.")
@threshold_options.add_threshold_options
@no_report_option
@full_summary_option
@as_json_option
def report_command(
    run_name: str,
    output: Path | None,
    as_pdf: bool,
    expectations: threshold_options.ThresholdOptions,
    no_report: bool,
    full: bool,
    as_json: bool,
) -> None:
    """Print the summary of a recorded RUN and write its report again.

    RUN is a run's label, its id or part of its id (as in `labkit runs`), its directory, or `latest`.

    The exit code is 1 if the run is not valid, was interrupted, is still running, or has a damaged file. The report
    then begins with these problems. A violated threshold also exits with 1. A run without a finished block has no
    report.
    """
    if no_report and (output or as_pdf):
        raise BadInput("--no-report writes no file; omit -o and --pdf")
    recorded = expectations.open_run(run_name)
    expectations.validate([recorded])
    verdicts = expectations.evaluate([recorded])
    if no_report:
        summary_output.print_result_and_exit_on_failure(recorded, None, as_json=as_json, full=full, verdicts=verdicts)
        return
    if as_pdf:
        pdf.find_browser()  # fail before the slow rendering if no browser is installed
    page = run_report.report(recorded, verdicts)
    if as_pdf:
        page = pdf.print_to_pdf(page)
    if output is not None:
        output.write_bytes(page.read_bytes())
        page = output.resolve()
    summary_output.print_result_and_exit_on_failure(recorded, page, as_json=as_json, full=full, verdicts=verdicts)


def _require_measurements(recorded: Run) -> Run:
    """Return `recorded` unchanged. Raises RunUnreadable if the run finished no measurement."""
    if error := completeness.make_no_results_error(recorded):
        raise error
    return recorded


@click.command(
    "compare", epilog=f"Runs of these experiments can be compared: {', '.join(compare.COMPARABLE_EXPERIMENTS)}."
)
@click.argument("runs_a", metavar="A")
@click.argument("runs_b", metavar="B")
@threshold_options.add_threshold_options
@no_report_option
@full_summary_option
@as_json_option
def compare_command(
    runs_a: str,
    runs_b: str,
    expectations: threshold_options.ThresholdOptions,
    no_report: bool,
    full: bool,
    as_json: bool,
) -> None:
    """Test whether the candidate runs B differ from the baseline runs A, and write a comparison report.

    A and B are each one run, or several runs with the same parameters, separated by commas. All must be of one
    experiment. A significant difference needs three runs each in A and B. If A is `previous`, it is the run before B.
    A label stands for all runs that have it. If A or B mixes scripts, numbers of users, rates or connections, each
    is compared separately.

    With --expect, the exit code is 1 unless the runs are valid and every threshold held. --expect also works for
    failover runs.
    """
    a, b = compare.open_baseline_and_candidate(runs_a, runs_b, expectations.open_run)
    for run in (*a, *b):
        run._warn_if_sample()
    if a and b:
        expectations.validate(b, a)
    experiments = {run.experiment for run in (*a, *b)}
    if len(experiments) > 1 or not experiments.issubset(compare.COMPARABLE_EXPERIMENTS):
        _print_each_run_result(a, b)
    is_incomparable = bool(a and b) and b[0].experiment not in compare.COMPARABLE_EXPERIMENTS
    if is_incomparable and (verdicts := expectations.evaluate(b, a)) is not None:
        print_result(as_json, {"thresholds": verdicts.as_json()}, str(verdicts))
    else:
        compare.check_comparable(a, b)  # check first, so that a rejected comparison writes no JUnit file
        verdicts = expectations.evaluate(b, a)
        _print_comparison(a, b, verdicts, no_report=no_report, full=full, as_json=as_json)
    if verdicts is not None and not verdicts.passed:
        click.get_current_context().exit(1)


def _print_comparison(
    a: list[Run], b: list[Run], verdicts: ThresholdReport | None, *, no_report: bool, full: bool, as_json: bool
) -> None:
    for recorded in (*a, *b):
        _require_measurements(recorded)
    answer = run_comparison.summarize_comparison(a, b)
    if verdicts is not None:
        answer = run_comparison.apply_threshold_verdict(verdicts.waive_allowed_errors(answer), verdicts, a, b)
    page = None if no_report else _import_renderer().write_comparison_report(a, b, answer, verdicts)
    report = {"report": format_shortest_path(page)} if page else {}
    if as_json:
        _print_comparison_json(a, b, answer, verdicts, page)
    elif full:
        footer = {
            name: ", ".join(run.id for run in group) for name, group in compare.pair_display_names_with_runs(a, b)
        }
        summary_output.print_full_summary(
            answer, [tables.parameters(a, b), tables.two_runs(a, b)], footer | report, verdicts
        )
    else:
        name = make_run_name_shortener()
        names_a, names_b = (",".join(name(run.path) for run in group) for group in (a, b))
        baseline, candidate = answer.sides
        footer = {
            "runs": f"{baseline} is {names_a}, {candidate} is {names_b}",
            "more": f"labkit compare {names_a} {names_b} --full",
        }
        summary_output.print_summary(answer, footer | report, verdicts)


def _print_comparison_json(
    a: list[Run], b: list[Run], answer: Answer, verdicts: ThresholdReport | None, page: Path | None
) -> None:
    ids = {name: [run.id for run in group] for name, group in (("a", a), ("b", b))}
    content: dict[str, Any] = {name: group if len(group) > 1 else group[0] for name, group in ids.items()}
    content |= {"parameters": to_json_records(compare.parameters(a, b)), "disturbances": compare.disturbances(a, b)}
    content |= {"differences": to_json_records(compare.runs(a, b)), "report": page and str(page)}
    content |= {} if verdicts is None else {"thresholds": verdicts.as_json()}
    click.echo(json.dumps(content | {"answer": answer.model_dump(mode="json")}, ensure_ascii=False, indent=1))


def _print_each_run_result(a: list[Run], b: list[Run]) -> None:
    """Print the result of each run when the runs cannot be compared. Uses stderr, like the error that follows."""
    find_short_name = make_run_name_shortener()
    for group_name, group in compare.pair_display_names_with_runs(a, b):
        for run in group:
            try:
                result = run.answer.short + (" (not valid)" if run.answer.problems else "")
            except LabkitError:
                result = "no result"
            click.echo(f"{group_name}  {find_short_name(run.path)}  {result}", err=True)


@click.command("export")
@click.argument("run_name", metavar="RUN")
@click.option(
    "--format",
    "name",
    type=click.Choice(["hlog", "k6", "blocks", "trials"]),
    required=True,
    help="The format; see above.",
)
@make_output_option("The file to write.  [default: in the run's derived/]")
def export_command(run_name: str, name: str, output: Path | None) -> None:
    """Write a recorded RUN in a format for other tools.

    \b
    hlog    latencies as an HdrHistogram log
    k6      the summary, as k6 writes it
    blocks  CSV, one row per block of a load test
    trials  CSV, one row per trial of durability-matrix, managed-failover or routing
    """
    from labkit.analysis import export as interchange

    run = open_run(run_name)
    run._warn_if_sample()
    click.echo(interchange.export_run(_require_measurements(run), name, output))

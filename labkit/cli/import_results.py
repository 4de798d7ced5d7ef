"""`labkit import`: turn the logs of pgbench, k6 or JMeter into a run."""

import contextlib
import glob
import json
from collections.abc import Callable, Sequence
from pathlib import Path

import click
from click.core import ParameterSource

from labkit._internal import paths, text_decoding
from labkit._internal.error_text import escape_control_characters
from labkit._internal.names import GET_USER
from labkit._internal.number_formatting import format_quantity
from labkit.analysis.report import run_report
from labkit.analysis.report.run_summary import to_json_records
from labkit.cli import summary_output, threshold_options
from labkit.cli.options import add_label_options, as_json_option, full_summary_option, no_report_option
from labkit.errors import BadInput
from labkit.importers.k6_summaries import comparison, summary_file
from labkit.importers.request_logs import findings, log_import, other_tools, run_writer
from labkit.importers.request_logs.k6 import is_json_log
from labkit.loadgen.workloads import SERVICE_ENDPOINTS
from labkit.results import run_labels
from labkit.results.checkers import completeness
from labkit.results.schema import GeneratorSummary
from labkit.results.store import open_run

_SUMMARY_OPTIONS = ("workload", "run_names")


@click.command("import")
@click.argument("tool", type=click.Choice(list(log_import.READERS)))
@click.argument("files", metavar="[SIDE=]FILES...", nargs=-1, required=True)
@click.option("--by", default="", metavar="COLUMN", help="Group the requests by a column: script, name, label, …")
@click.option("--warmup-s", type=float, default=0.0, metavar="SECONDS", help="Seconds to skip at each round's start.")
@click.option("--encoding", default="", metavar="NAME", help="Log encoding, such as cp1251.  [default: detected]")
@click.option(
    "--workload",
    type=click.Choice(list(SERVICE_ENDPOINTS)),
    default=GET_USER,
    show_default=True,
    help="For a k6 summary: the load that k6 ran.",
)
@click.option(
    "--run",
    "run_names",
    multiple=True,
    metavar="RUN",
    help="For a k6 summary: show it beside this run; repeatable.  [default: the newest]",
)
@add_label_options
@threshold_options.add_threshold_options
@no_report_option
@full_summary_option
@as_json_option
def import_command(
    tool: str,
    files: tuple[str, ...],
    by: str,
    warmup_s: float,
    encoding: str,
    workload: str,
    run_names: tuple[str, ...],
    label: str,
    note: str,
    expectations: threshold_options.ThresholdOptions,
    no_report: bool,
    full: bool,
    as_json: bool,
) -> None:
    """Create a run from another load generator's request logs, and compare groups, such as before and after.

    \b
    labkit import pgbench before='a.*' after='b.*'    logs of pgbench -l
    labkit import k6 old=1.csv new=2.csv              k6 run --out csv=FILE or json=FILE
    labkit import jmeter results.jtl                  CSV or XML

    Each file is a round (one repetition of the test); files that overlap in time form one round. SIDE names a group to
    compare; the first group is the baseline. A group with fewer than three rounds is split into time slices, and its
    confidence intervals are wider.

    A k6 summary (the printed text, or --summary-export) has no individual requests, so no run is created. It is shown
    beside your newest run and the reference report, the homework report that labkit reproduces. SIDE names its column.
    """
    if tool == "k6" and not any(map(_is_k6_log, files)):
        _reject_inapplicable_options(
            lambda name: name not in (*_SUMMARY_OPTIONS, "as_json"), "applies to request logs, not to a summary"
        )
        _print_k6_summaries(files, workload, run_names, as_json=as_json)
        return
    _reject_inapplicable_options(lambda name: name in _SUMMARY_OPTIONS, "applies to a k6 summary, not to request logs")
    if problems := [*expectations.problems, *run_labels.validate_label_and_note(label, note)]:
        raise BadInput(problems, subject="command")
    with run_labels.label_new_runs(label, note):
        run = log_import.import_logs(tool, files, by=by, warmup_s=warmup_s, encoding=encoding)
    try:
        expectations.validate([run])
    except BadInput:
        run_writer.discard_run(run)  # otherwise a retry would add a second run with the same label
        raise
    for remark in dict.fromkeys(remark for block in findings.list_imported_blocks(run) for remark in block.remarks):
        click.echo(remark, err=True)
    verdicts = expectations.evaluate([run])
    page = None if no_report else run_report.report(run, verdicts)
    summary_output.print_result_and_exit_on_failure(run, page, as_json=as_json, full=full, verdicts=verdicts)


def _is_k6_log(argument: str) -> bool:
    """Return whether a file argument of `labkit import k6` is a request log rather than a summary.

    A regular file is recognized by its content. A pipe can be read only once. Like a file of unknown content, it is
    assumed to be a summary unless the argument names a comparison group, as in `before=FILE`.
    """
    group, name = log_import.split_variant_name_and_files(argument)
    file = _resolve_file(name)
    with contextlib.suppress(BadInput, OSError):
        if group is None and file.is_file():
            return _begins_like_k6_log(file)
        if group != "" and all(map(_is_k6_summary_file, _expand_pattern(file))):
            return False
    return group is not None or ".csv" in file.suffixes or "*" in name or file.is_dir()


def _is_k6_summary_file(file: Path) -> bool:
    return file.is_file() and not _begins_like_k6_log(file) and summary_file.looks_like_summary(file)


def _expand_pattern(path: Path) -> list[Path]:
    """Return the files that match a pattern such as `a*.txt`. Return the path itself if it exists or none match."""
    with contextlib.suppress(OSError):
        if not path.exists() and (matches := glob.glob(str(path))):  # noqa: PTH207
            return sorted(map(Path, matches))
    return [path]


def _begins_like_k6_log(file: Path) -> bool:
    with text_decoding.open_text(file) as opened:
        head = opened.stream.read(4096).lstrip()
    is_csv = not head.startswith("{") and ("metric_name" in head.lower() or ".csv" in file.suffixes)
    return is_csv or is_json_log(head)


def _resolve_file(name: str) -> Path:
    # Not every shell expands the tilde in `before=~/a.txt`.
    return paths.resolve_in_project(Path(name).expanduser() if name.startswith("~/") else Path(name))


def _reject_inapplicable_options(is_inapplicable: Callable[[str], bool], reason: str) -> None:
    """Raise BadInput listing every option that the user passed and for which `is_inapplicable(name)` is true."""
    context = click.get_current_context()
    options = {option.name or "": option for option in context.command.params if isinstance(option, click.Option)}
    given = [name for name in options if context.get_parameter_source(name) is ParameterSource.COMMANDLINE]
    if problems := [f"{options[name].opts[0]} {reason}" for name in given if is_inapplicable(name)]:
        raise BadInput(problems)


def _read_k6_summaries(file: Path) -> list[GeneratorSummary]:
    """Read a file's k6 summaries. Raises BadInput, which names the tool if another load generator wrote the file."""
    try:
        return summary_file.read_k6_summaries(file)
    except BadInput as error:
        head = ""
        with contextlib.suppress(BadInput, OSError):
            if file.is_file():  # a pipe cannot be read again
                with text_decoding.open_text(file) as opened:
                    head = other_tools.peek_head(opened.stream)
        if refusal := other_tools.identify_other_tool(file, head):
            raise refusal from error
        raise


def _read_named_summaries(arguments: Sequence[str]) -> dict[str, GeneratorSummary]:
    """Read summaries by group name, or else by file name. Several summaries with one name are numbered.

    As with request logs, a group's name also applies to the files that follow it.
    """
    files_by_name: dict[str, list[Path]] = {}
    group = None
    for argument in arguments:
        new_group, file = log_import.split_variant_name_and_files(argument)
        group = new_group or group
        name = group or escape_control_characters(str(Path(file)))
        files_by_name.setdefault(name, []).extend(_expand_pattern(_resolve_file(file)))
    tests: dict[str, GeneratorSummary] = {}
    for name, files in files_by_name.items():
        summaries = [summary for path in dict.fromkeys(files) for summary in _read_k6_summaries(path)]
        tests |= {f"{name} #{n}" if len(summaries) > 1 else name: test for n, test in enumerate(summaries, 1)}
    return tests


def _print_k6_summaries(files: Sequence[str], workload: str, run_names: Sequence[str], *, as_json: bool) -> None:
    tests = _read_named_summaries(files)
    runs = [*map(open_run, run_names)] or list(filter(None, [comparison.find_newest_comparable_run(workload)]))
    if error := next(filter(None, map(completeness.make_no_results_error, runs)), None):
        raise error
    for run in runs:
        run._warn_if_sample()
    figures = comparison.collect_k6_and_run_results(tests, workload, runs)
    click.echo(
        json.dumps(to_json_records(figures), ensure_ascii=False, indent=1)
        if as_json
        else comparison.format_k6_comparison_table(figures).to_string()
    )
    for name in (name for name, test in tests.items() if isinstance(test, summary_file.IterationSummary)):
        remark = "its figures count iterations. Latency is omitted, because an iteration includes the script's sleep"
        click.echo(f"{name} has no HTTP requests: {remark}.", err=True)
    for name, test in tests.items():
        if isinstance(test, summary_file.FailedChecksSummary):
            failed = format_quantity(test.failed_checks, "k6 check")
            click.echo(f"Warning: {failed} failed in {name}: errors count only failed requests.", err=True)
        elif isinstance(test, summary_file.UncountedErrorsSummary):
            remark = "its errors are unknown, and its figures include any failed requests"
            click.echo(f"Warning: {name} has neither http_req_failed nor checks: {remark}.", err=True)

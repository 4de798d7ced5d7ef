"""Prints the summary of a run in the terminal, followed by the path of its report."""

import json
import math
from collections.abc import Iterable, Mapping
from pathlib import Path

import click
import pandas as pd

from labkit.analysis import run_answers, run_kinds
from labkit.analysis.summaries import measures, plain_text, wide_tables
from labkit.analysis.summaries.line_wrapping import TERMINAL_WIDTH
from labkit.analysis.thresholds.results import ThresholdReport
from labkit.cli.short_run_names import format_shortest_path, make_run_name_shortener
from labkit.results.schema.answer import Answer
from labkit.results.store import Run

MAX_SUMMARY_LINES = 15
"""The summary printed after a run must fit in this many lines of `TERMINAL_WIDTH` columns."""
_SCREEN_LINES = 23  # a standard terminal, without the line of the next prompt


def print_result_and_exit_on_failure(
    run: Run, page: Path | None, *, as_json: bool, full: bool, verdicts: ThresholdReport | None = None
) -> None:
    """Print a run's summary. Exit with 1 if the run is not valid or fails its thresholds."""
    run._warn_if_sample()
    if as_json:
        summary = run_answers.build_summary(run)
        extra = {"report": page and str(page)} | ({} if verdicts is None else {"thresholds": verdicts.as_json()})
        click.echo(json.dumps(summary.as_json() | extra, ensure_ascii=False, indent=1))
        valid = summary.valid
    else:
        answer, findings = run_answers.build_answer(run), run_kinds.get_run_kind(run).findings
        if verdicts is not None:
            answer = verdicts.waive_allowed_errors(answer)
        # Keep `run` and `report` as the last two lines: users' scripts rely on that.
        footer = {"label": run.label, "note": " ".join(run.record.note.split()), "run": run.id}
        footer["report"] = format_shortest_path(page) if page else ""
        footer = {name: text for name, text in footer.items() if text}
        if full:
            print_full_summary(answer, [findings.tabulate_results(run)], footer, verdicts)
        else:
            short_name = make_run_name_shortener()(run.path)
            print_summary(answer, {"more": f"labkit report {short_name} --full"} | footer, verdicts)
        valid = not answer.problems
    if not (valid if verdicts is None else verdicts.passed):
        click.get_current_context().exit(1)


def print_summary(answer: Answer, footer: Mapping[str, str], verdicts: ThresholdReport | None = None) -> None:
    """Print the short summary and its footer in MAX_SUMMARY_LINES lines, or up to a screen if it compares p50 and p99.

    If a long path in the footer wraps, the summary gets fewer lines; the path is never truncated.
    """
    footer_lines = _format_footer(footer)
    room = MAX_SUMMARY_LINES - sum(math.ceil(len(line) / TERMINAL_WIDTH) for line in footer_lines)
    compared_measures = {row.measure for row in answer.rows if row.before is not None}
    compares_latencies = {measures.P50, measures.P99} <= compared_measures
    spare = 1 + (_SCREEN_LINES - MAX_SUMMARY_LINES if compares_latencies else 0)
    summary = plain_text.render_summary(answer, most=room - 1, bold=_make_bold, spare=spare)
    if verdicts is not None:
        summary += f"\n\n{verdicts}\n"
    elif summary.count("\n") + 1 < room:
        summary += "\n"
    click.echo("\n".join([summary, *footer_lines]))


def print_full_summary(
    answer: Answer, tables: Iterable[pd.DataFrame], footer: Mapping[str, str], verdicts: ThresholdReport | None = None
) -> None:
    parts = [wide_tables.fit_to_width(table) for table in tables if not table.empty]
    if verdicts is not None:
        parts.append(str(verdicts))
    summary = plain_text.render_full_summary(answer, bold=_make_bold)
    click.echo("\n\n".join([summary, *parts, "\n".join(_format_footer(footer))]))


def _format_footer(footer: Mapping[str, str]) -> list[str]:
    return [f"{name:<7} {value}" for name, value in footer.items()]


def _make_bold(line: str) -> str:
    return click.style(line, bold=True)  # click.echo strips the style if the output is not a terminal

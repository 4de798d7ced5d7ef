"""Prints the summary of a run in the terminal, followed by the path of its report."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping
from pathlib import Path

import click
import pandas as pd

from labkit.analysis.answers import text, wide_tables
from labkit.analysis.answers.lines import WIDTH
from labkit.analysis.thresholds.results import Decisions
from labkit.cli.run_names import namer, near
from labkit.experiments import catalogue
from labkit.results.schema.answer import Answer
from labkit.results.store import Run

LINES = 15
"""The summary printed after a run must fit in this many lines of `TERMINAL_WIDTH` columns."""


def finish(run: Run, page: Path | None, *, as_json: bool, full: bool, judged: Decisions | None = None) -> None:
    """Print a run's summary. Exit with 1 if the run is not valid or fails its thresholds."""
    if as_json:
        summary = catalogue.summary(run)
        extra = {"report": page and str(page)} | ({} if judged is None else {"thresholds": judged.as_json()})
        click.echo(json.dumps(summary.as_json() | extra, ensure_ascii=False, indent=1))
        valid = summary.valid
    else:
        answer, findings = catalogue.answer(run), catalogue.kind_of(run).findings
        if judged is not None:
            answer = judged.applied_to(answer)
        # Keep `run` and `report` as the last two lines: users' scripts rely on that.
        footer = {"label": run.label, "note": " ".join(run.record.note.split()), "run": run.id}
        footer = {name: text for name, text in footer.items() if text} | ({"report": near(page)} if page else {})
        if full:
            show_all(answer, [findings.table(run)], footer, judged)
        else:
            show(answer, {"more": f"labkit report {namer()(run.path)} --full"} | footer, judged)
        valid = not answer.problems
    if not (valid if judged is None else judged.passed):
        click.get_current_context().exit(1)


def show(answer: Answer, footer: Mapping[str, str], judged: Decisions | None = None) -> None:
    """Print the short summary and its footer. Paths are never truncated: a long one shortens the summary instead."""
    below = _footer_lines(footer)
    room = LINES - sum(math.ceil(len(line) / WIDTH) for line in below)
    above = text.text(answer, most=room - 1, bold=_bold)
    if judged is not None:
        above += f"\n\n{judged}\n"
    elif above.count("\n") + 1 < room:
        above += "\n"
    click.echo("\n".join([above, *below]))


def show_all(
    answer: Answer, tables: Iterable[pd.DataFrame], footer: Mapping[str, str], judged: Decisions | None = None
) -> None:
    """Print the full summary, its tables and the footer."""
    parts = [wide_tables.fitted(table) for table in tables if not table.empty] + [str(judged)] * (judged is not None)
    click.echo("\n\n".join([text.full(answer, bold=_bold), *parts, "\n".join(_footer_lines(footer))]))


def _footer_lines(footer: Mapping[str, str]) -> list[str]:
    return [f"{name:<7} {value}" for name, value in footer.items()]


def _bold(line: str) -> str:
    return click.style(line, bold=True)  # click.echo strips the style if the output is not a terminal

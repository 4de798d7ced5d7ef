"""What a terminal shows of an answer, and of where its report is."""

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
"""What is printed after a run fits so many lines of `WIDTH` columns."""


def finish(run: Run, page: Path | None, *, as_json: bool, full: bool, judged: Decisions | None = None) -> None:
    """Say what a run found. Exits with 1 if it is not valid, or does not pass its thresholds."""
    if as_json:
        summary = catalogue.summary(run)
        more = {"report": page and str(page)} | ({} if judged is None else {"thresholds": judged.as_json()})
        click.echo(json.dumps(summary.as_json() | more, ensure_ascii=False, indent=1))
        valid = summary.valid
    else:
        answer, findings = catalogue.answer(run), catalogue.kind_of(run).findings
        if judged is not None:
            answer = judged.applied_to(answer)
        # Scripts read the lines `run` and `report`, some of them as the last two.
        ending = {"label": run.label, "note": " ".join(run.record.note.split()), "run": run.id}
        ending = {name: text for name, text in ending.items() if text} | ({"report": near(page)} if page else {})
        if full:
            show_all(answer, [findings.table(run)], ending, judged)
        else:
            show(answer, {"more": f"labkit report {namer()(run.path)} --full"} | ending, judged)
        valid = not answer.problems
    if not (valid if judged is None else judged.passed):
        click.get_current_context().exit(1)


def show(answer: Answer, ending: Mapping[str, str], judged: Decisions | None = None) -> None:
    """Print an answer and the lines below it. A path is never cut: a long one takes room from the answer."""
    below = _lines(ending)
    room = LINES - sum(math.ceil(len(line) / WIDTH) for line in below)
    above = text.text(answer, most=room - 1, bold=_bold)
    if judged is not None:
        above += f"\n\n{judged}\n"
    elif above.count("\n") + 1 < room:
        above += "\n"
    click.echo("\n".join([above, *below]))


def show_all(
    answer: Answer, tables: Iterable[pd.DataFrame], ending: Mapping[str, str], judged: Decisions | None = None
) -> None:
    """Print all of an answer, and its tables."""
    whole = [wide_tables.fitted(table) for table in tables if not table.empty] + [str(judged)] * (judged is not None)
    click.echo("\n\n".join([text.full(answer, bold=_bold), *whole, "\n".join(_lines(ending))]))


def _lines(ending: Mapping[str, str]) -> list[str]:
    return [f"{name:<7} {value}" for name, value in ending.items()]


def _bold(line: str) -> str:
    return click.style(line, bold=True)  # click.echo removes it where there is no terminal

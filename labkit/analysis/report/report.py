"""A run's report: its template is executed, and becomes one HTML file that begins with the answer and opens offline."""

from __future__ import annotations

import contextlib
import datetime as dt
from collections.abc import Sequence
from pathlib import Path

from labkit._internal import files
from labkit._internal.units import count
from labkit.analysis.answers import two_runs
from labkit.analysis.charts import Chart
from labkit.analysis.charts.over_time import has_time, over_time, overview
from labkit.analysis.replay import Replay, replay
from labkit.analysis.report import downloads, page
from labkit.analysis.report.executed import Executed as Executed
from labkit.analysis.report.executed import read
from labkit.analysis.report.page import Front
from labkit.analysis.report.template import comparison_notebook
from labkit.analysis.report.template import execute as execute
from labkit.analysis.statistics.compare import label_of
from labkit.analysis.thresholds.results import Decisions
from labkit.errors import RunUnreadable
from labkit.results.schema import Summary
from labkit.results.schema.answer import Answer
from labkit.results.store import Run

_FIRST = ("throughput", "latency")


def export(executed: Path, html: Path, front: Front | None = None) -> Path:
    """Write an executed notebook as one HTML file that requests nothing from anywhere; `front` comes before it."""
    html.parent.mkdir(parents=True, exist_ok=True)
    files.replace(html, page.page(read(executed), front or Front()), durable=False)
    return html


def publish(
    executed: Executed,
    run: Run,
    summary: Summary,
    picture: Chart | None,
    command: str = "",
    judged: Decisions | None = None,
) -> Path:
    """Write the report and the summary of a run, with the command that repeats it; returns the report's path."""
    run.keep_summary(summary)
    return export_run(executed.path, run.page, run, summary, picture, command, judged=judged)


def export_run(
    executed: Path,
    html: Path,
    run: Run,
    summary: Summary,
    picture: Chart | None,
    command: str = "",
    home: str = "",
    judged: Decisions | None = None,
) -> Path:
    """Write the report of a run from its executed notebook, anywhere. `home` is a page that lists it among others."""
    timed = has_time(run)
    front = Front(
        answer=judged.applied_to(summary.answer) if judged is not None and summary.answer else summary.answer,
        picture=picture,
        facts=[*filter(None, [run.label]), *_facts([run]), *filter(None, [run.record.note])],
        command=command,
        over_time=overview(run) if timed else None,
        every_metric=(lambda: over_time(run)) if timed else None,
        downloads=downloads.of_run(run, summary),
        footer=f"Recorded with labkit as {run.id} ({run.state})",
        home=home,
        replay=_replay(run),
        judged=judged,
    )
    return export(executed, html, front)


def _replay(run: Run) -> Replay | None:
    with contextlib.suppress(RunUnreadable):  # the answer names the part that is damaged
        return replay(run)
    return None


def compared(a: Sequence[Run], b: Sequence[Run], answer: Answer, judged: Decisions | None = None) -> Path:
    """Write the page with the answer of the runs b against the runs a, beside the last of b; returns its path."""
    notebook, html = b[-1].comparison(a)
    named = [",".join(run.id for run in side) for side in (a, b)]
    made = execute(comparison_notebook(), {"runs_a": [*a], "runs_b": [*b]}, notebook)
    front = Front(
        answer=answer,
        picture=two_runs.picture(answer),
        facts=[*_facts([*a, *b]), *(f"{name} is {_ends(side)}" for name, side in (("A", a), ("B", b)))],
        command=f"labkit compare {named[0]} {named[1]}",
        over_time=over_time(a, b, metrics=_FIRST) if all(map(has_time, (*a, *b))) else None,
        downloads=downloads.of_sides(a, b),
        footer=f"A {named[0]}; B {named[1]}".replace(",", ", "),
        judged=judged,
    )
    return export(made.path, html, front)


def _ends(side: Sequence[Run]) -> str:
    """The ends of the runs' names, by which `labkit runs` lists them, and their label."""
    ends = ", ".join(run.path.name.rpartition("-")[2] for run in side)
    return f"“{label}” ({ends})" if (label := label_of(side)) else ends


def _facts(runs: Sequence[Run]) -> list[str]:
    """Experiment, date, PostgreSQL's version and cores, as far as they were noted."""
    records = [run.record for run in runs]
    days = [dt.datetime.fromisoformat(record.epoch.utc) for record in records]
    facts = (
        [run.experiment for run in runs],
        [f"{day.day} {day:%b %Y}" for day in days],
        [f"PostgreSQL {record.postgresql.version.partition(' ')[0]}" for record in records if record.postgresql],
        [count(record.host.cores, "core") for record in records if record.host],
    )
    return [", ".join(dict.fromkeys(values)) for values in facts if values]

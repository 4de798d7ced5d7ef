"""The gallery: every run with its answer, its picture and the command that repeats it."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import quote

import jinja2
from pydantic_core import to_json

from labkit._internal.wording import printable
from labkit.analysis.answers.html import with_code
from labkit.analysis.words import arm_words
from labkit.course.site import sources
from labkit.course.site.collect import CollectedRun, Unreadable, reason_of
from labkit.errors import LabkitError
from labkit.experiments import catalogue

_FIGURES = {
    "requests_per_s": "requests, rows or commits per second",
    "p99_ms": "p99, ms",
    "rto_ms": "time without an acknowledged row, ms",
    "rto_p50_ms": "median outage of the trials, ms",
    "lost": "acknowledged rows lost",
}
"""What the runs of several machines are compared by, where an experiment's headline has it."""
_UNKNOWN_HOST, _UNKNOWN_EXPERIMENT = "unknown machine", "unknown experiment"


@dataclass(frozen=True)
class Card:
    """One run as the gallery shows it, in the words of its Answer; without one, `heading` says why.

    `page` is relative to the gallery, `picture` is HTML; empty: there is none.
    """

    id: str
    experiment: str
    machine: str
    host: str
    when: str
    state: str
    heading: str
    parameters: dict[str, Any] = field(default_factory=dict)
    command: str = ""
    headline: list[dict[str, Any]] = field(default_factory=list)
    question: str = ""
    short: str = ""
    tag: str = ""
    page: str = ""
    picture: str = ""


def page_of(found: CollectedRun) -> str:
    """Where a run's report lies, seen from the folder of all reports."""
    return f"{found.machine}/{found.run.experiment}-{found.run.path.name}.html"


def card(found: CollectedRun, notebook: Path | str, folder: Path) -> Card:
    """Write a run's report below `folder`, and say what the gallery shows of it.

    `notebook` is the executed one, or the reason why there is none.
    """
    try:
        return _card(found, notebook, folder)
    except Exception as error:
        return unreadable(Unreadable(found.path, found.machine, reason_of(error)))


def _card(found: CollectedRun, notebook: Path | str, folder: Path) -> Card:
    run = found.run
    host = run.record.host
    facts: dict[str, Any] = {
        "id": run.id,
        "experiment": run.experiment,
        "machine": found.machine,
        "host": f"{host.cores} cores, {host.cpu}" if host else _UNKNOWN_HOST,
        "when": run.record.epoch.utc[:16].replace("T", " "),
        "parameters": {name: value for name, value in run.parameters.items() if name != "run_id"},
        "command": catalogue.command(run),
    }
    reason = str(notebook)
    if isinstance(notebook, Path):
        try:
            return Card(**facts, **_reported(found, notebook, folder, facts["command"]))
        except LabkitError as error:  # a table was damaged after the run was drawn
            reason = error.reason
    return Card(state=run.state, heading=printable(f"No report: {reason}."), **facts)


def _reported(found: CollectedRun, notebook: Path, folder: Path, command: str) -> dict[str, Any]:
    """Write a run's report; gives what a card says only of a run that has one."""
    from labkit.analysis.report import report

    run, name = found.run, page_of(found)
    summary = catalogue.summary(run)
    answer, picture = summary.answer or run.answer, catalogue.picture(run)
    report.export_run(notebook, folder / name, run, summary, picture, command, home="../../runs.html")
    return {
        "state": "not valid" if run.state == "complete" and answer.problems else run.state,
        "question": answer.question,
        "heading": answer.heading,
        "short": answer.short,
        "tag": answer.tag,
        "headline": _headline(summary.headline),
        "page": quote(f"runs/{name}"),
        "picture": picture.html() if picture else "",
    }


def unreadable(found: Unreadable) -> Card:
    """The card of what cannot be read: which run or folder it is, and why."""
    where = found.path
    return Card(
        id=printable(f"{where.parent.name}/{where.name}", keep=""),
        experiment=where.parent.name if where.parent.name in catalogue.EXPERIMENTS else _UNKNOWN_EXPERIMENT,
        machine=found.machine,
        host=_UNKNOWN_HOST,
        when="",
        state="unreadable",
        heading=printable(f"cannot be read: {found.reason.replace(f'{where}/', '')}"),
    )


def _headline(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Of each row what it is about, and the figures that are compared."""
    return [
        {"of": f"{row['workload']}, {arm_words(str(row['arm']))}"}
        | {name: row[name] for name in _FIGURES if row.get(name) is not None}
        for row in rows
    ]


def write(page: Path, cards: list[Card], own: str) -> None:
    """Write the gallery as MyST's Markdown; `own` is the machine whose runs are marked at first."""
    cards = sorted(cards, key=lambda each: each.when, reverse=True)
    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader(Path(__file__).parent / "templates"), autoescape=True, trim_blocks=True
    )
    environment.filters |= {"raw_html": sources.raw_html, "with_code": with_code}
    # All of it ASCII, as MyST breaks lines at several other characters, and without `<`, which may end a script.
    plain = [{name: value for name, value in vars(each).items() if name != "picture"} for each in cards]
    data = json.dumps(json.loads(to_json(plain, inf_nan_mode="strings")), separators=(",", ":"))
    names = {
        name: list(dict.fromkeys(sorted(getattr(each, name) for each in cards)))
        for name in ("experiment", "machine", "host")
    }
    text = environment.get_template("gallery.html.j2").render(
        cards=cards, data=data.replace("<", "\\u003c"), figures=_FIGURES, own=own, names=names
    )
    page.write_text(text, encoding="utf-8")

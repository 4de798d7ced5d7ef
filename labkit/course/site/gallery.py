"""The site's gallery: a card for each run, with its conclusion, its chart and the command that repeats it."""

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import quote

import jinja2
from pydantic_core import to_json

from labkit._internal.error_text import escape_control_characters
from labkit.analysis import run_answers, run_kinds
from labkit.analysis.formatting import arm_label
from labkit.analysis.summaries.html import render_inline_code
from labkit.course.site import doc_pages
from labkit.course.site.run_collection import RunWithMachineName, UnreadableRun, describe_run_error
from labkit.errors import LabkitError
from labkit.experiments import catalogue

_METRIC_LABELS = {
    "requests_per_s": "requests, rows or commits per second",
    "p99_ms": "p99, ms",
    "rto_ms": "time without an acknowledged row, ms",
    "rto_p50_ms": "median outage of the trials, ms",
    "lost": "acknowledged rows lost",
}
"""The headline metrics by which runs from different machines are compared, with their labels."""
_UNKNOWN_HOST, _UNKNOWN_EXPERIMENT = "unknown machine", "unknown experiment"


@dataclass(frozen=True)
class RunCard:
    """The gallery's entry for one run.

    `heading` is the run's main conclusion, or the reason why the run has no report. `page` is the report's URL relative
    to the gallery, and `picture` is the run's chart as HTML. Both are empty if there is no report.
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


def report_path(entry: RunWithMachineName) -> str:
    """Return the path of a run's report, relative to the reports folder."""
    return f"{entry.machine}/{entry.run.experiment}-{entry.run.path.name}.html"


def write_report_and_build_card(entry: RunWithMachineName, notebook: Path | str, folder: Path) -> RunCard:
    """Write a run's report below `folder` and return its gallery card.

    `notebook` is the path of the executed report notebook, or the error message if execution failed.
    """
    try:
        return _build_card(entry, notebook, folder)
    except Exception as error:
        return build_unreadable_run_card(UnreadableRun(entry.path, entry.machine, describe_run_error(error)))


def _build_card(entry: RunWithMachineName, notebook: Path | str, folder: Path) -> RunCard:
    run = entry.run
    host = run.record.host
    facts: dict[str, Any] = {
        "id": run.id,
        "experiment": run.experiment,
        "machine": entry.machine,
        "host": f"{host.cores} cores, {host.cpu}" if host else _UNKNOWN_HOST,
        "when": run.record.epoch.utc[:16].replace("T", " "),
        "parameters": {name: value for name, value in run.parameters.items() if name != "run_id"},
        "command": run_kinds.get_run_kind(run).build_rerun_command(run),
    }
    reason = str(notebook)
    if isinstance(notebook, Path):
        try:
            return RunCard(**facts, **_write_report(entry, notebook, folder, facts["command"]))
        except LabkitError as error:  # a table was damaged after the notebook was executed
            reason = error.reason
    return RunCard(state=run.state, heading=escape_control_characters(f"No report: {reason}."), **facts)


def _write_report(entry: RunWithMachineName, notebook: Path, folder: Path, command: str) -> dict[str, Any]:
    """Write a run's report. Return the `RunCard` fields that come from it, such as the heading and the chart."""
    from labkit.analysis.report import report

    run, name = entry.run, report_path(entry)
    summary = run_answers.build_summary(run)
    answer, picture = summary.answer or run.answer, run_answers.build_answer_chart(run)
    report.write_run_report(notebook, folder / name, run, summary, picture, command, home="../../runs.html")
    return {
        "state": "not valid" if run.state == "complete" and answer.problems else run.state,
        "question": answer.question,
        "heading": answer.heading,
        "short": answer.short,
        "tag": answer.short_warning,
        "headline": _extract_headline_metrics(summary.headline),
        "page": quote(f"runs/{name}"),
        "picture": picture.html() if picture else "",
    }


def build_unreadable_run_card(entry: UnreadableRun) -> RunCard:
    """Return the card for an unreadable run or folder, with its name and the reason."""
    path = entry.path
    return RunCard(
        id=escape_control_characters(f"{path.parent.name}/{path.name}", keep=""),
        experiment=path.parent.name if path.parent.name in catalogue.EXPERIMENTS else _UNKNOWN_EXPERIMENT,
        machine=entry.machine,
        host=_UNKNOWN_HOST,
        when="",
        state="unreadable",
        heading=escape_control_characters(f"cannot be read: {entry.reason.replace(f'{path}/', '')}"),
    )


def _extract_headline_metrics(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the gallery's metrics for each row of a run's results: {"of": "<workload>, <arm>", "p99_ms": 4.2, …}."""
    return [
        {"of": f"{row['workload']}, {arm_label(str(row['arm']))}"}
        | {name: row[name] for name in _METRIC_LABELS if row.get(name) is not None}
        for row in rows
    ]


def write_gallery_page(page: Path, cards: list[RunCard], own: str) -> None:
    """Write the gallery as MyST Markdown. When the page opens, it highlights the runs of the machine named `own`."""
    cards = sorted(cards, key=lambda card: card.when, reverse=True)
    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader(Path(__file__).parent / "templates"), autoescape=True, trim_blocks=True
    )
    environment.filters |= {"raw_html": doc_pages.wrap_in_raw_html_block, "with_code": render_inline_code}
    # Keep the JSON ASCII, because MyST treats several other characters as line breaks. Escape `<`, which could close
    # the script element.
    plain = [{name: value for name, value in vars(card).items() if name != "picture"} for card in cards]
    data = json.dumps(json.loads(to_json(plain, inf_nan_mode="strings")), separators=(",", ":"))
    names = {name: sorted({getattr(card, name) for card in cards}) for name in ("experiment", "machine", "host")}
    text = environment.get_template("gallery.html.j2").render(
        cards=cards, data=data.replace("<", "\\u003c"), figures=_METRIC_LABELS, own=own, names=names
    )
    page.write_text(text, encoding="utf-8")

"""Notebooks as pages of the site: with what a recorded run shows, or as they are where none was recorded."""

from __future__ import annotations

import html
import itertools
import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import nbformat
from nbconvert import MarkdownExporter
from traitlets.config import Config

from labkit.analysis.charts.markup import unstyled
from labkit.analysis.report import figures, html_tables
from labkit.analysis.report.sections import IN_PERSON
from labkit.analysis.statistics import compare
from labkit.course import outline
from labkit.course.runtime.declared import declared
from labkit.course.site import sources
from labkit.errors import LabkitError
from labkit.experiments import catalogue
from labkit.results.store import Run

_TEMPLATE = Path(__file__).parent / "templates" / "lesson"


@dataclass(frozen=True)
class ShownRun:
    """A run that a lesson shows: its id, and its own page, as seen from the lesson."""

    id: str
    page: str


def samples_for(notebook: Path, samples: Sequence[Run]) -> dict[str, Run]:
    """What a lesson shows: parameter of the notebook -> the run that it names; empty if there is none to show.

    Of its experiment, it is the run nearest to the parameters that the notebook has. A notebook that compares runs
    has two of the same load.
    """
    asked = outline.defaults(notebook)
    if "run_id" not in asked:
        return dict(zip(("runs_a", "runs_b"), _most_alike(samples), strict=False))
    lesson = declared(notebook.name)
    experiment, samples = lesson.experiment, [run for run in samples if lesson.sample in run.id] or samples
    asked = catalogue.defaults(experiment) | asked

    def differs(run: Run) -> int:
        return sum(run.parameters.get(name, value) != value for name, value in asked.items() if name != "run_id")

    nearest = min((run for run in samples if run.experiment == experiment), key=differs, default=None)
    return {"run_id": nearest} if nearest else {}


def _most_alike(samples: Sequence[Run]) -> tuple[Run, ...]:
    """Of the runs that can be compared, the two that differ in the fewest parameters, the older one first; or none."""

    def comparable(pair: tuple[Run, Run]) -> bool:
        try:
            compare.comparable(pair[:1], pair[1:])
        except LabkitError:
            return False
        return True

    pairs = filter(comparable, itertools.combinations(sorted(samples, key=lambda run: run.record.epoch.utc), 2))
    return min(pairs, key=lambda pair: len(compare.parameters(pair[:1], pair[1:])), default=())


def write(notebook: Path, page: Path, shown: Sequence[ShownRun]) -> None:
    """Write a notebook as MyST's Markdown, its figures as HTML; `shown` are the runs that these are drawn from."""
    document = nbformat.read(notebook, as_version=4)  # type: ignore[no-untyped-call]
    document.cells = [cell for cell in document.cells if not IN_PERSON.intersection(cell.metadata.get("tags", []))]
    texts = "\n".join(cell.source for cell in document.cells if cell.cell_type == "markdown")
    headings = re.findall(r"(?m)^## +(.+)$", texts)
    for data in (output.get("data", {}) for cell in document.cells for output in cell.get("outputs", [])):
        if "text/html" in data and (chart := unstyled(data["text/html"])) != data["text/html"]:
            data["text/html"] = _linked(chart, headings)
    page.parent.mkdir(parents=True, exist_ok=True)
    _exporter().register_filter("embedded", figures.embedding())  # it counts the figures of one page
    text, _ = _exporter().from_notebook_node(document, resources={"runs": shown})
    page.write_text(text, encoding="utf-8")


def _linked(chart: str, headings: Sequence[str]) -> str:
    """With the links of an answer as Sphinx names the headings, and without those to a heading that is not there."""
    from docutils.nodes import make_id  # type: ignore[import-untyped]

    def link(found: re.Match[str]) -> str:
        heading = html.unescape(found[1])
        return f'<a href="#{make_id(heading)}" title="{found[1]}">{found[2]}</a>' if heading in headings else ""

    return re.sub(r'<a href="#[^"]*" title="([^"]*)">(.*?)</a>', link, chart)


@cache
def _exporter() -> Any:
    """One for all lessons: to make it, and to compile its template, takes longer than a page."""
    filters = {
        "raw_html": sources.raw_html,
        "least_width": figures.least_width,
        "table_width": html_tables.width,
        "with_sentences": html_tables.with_sentences,
    }
    inline = Config({"ExtractOutputPreprocessor": {"enabled": False}})  # figures are no files beside the page
    where = {"template_name": _TEMPLATE.name, "extra_template_basedirs": [str(_TEMPLATE.parent)]}
    return MarkdownExporter(config=inline, filters=filters, **where)  # type: ignore[no-untyped-call]

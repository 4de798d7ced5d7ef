"""Converts lesson notebooks to site pages, with the output of a sample run where one exists."""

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

from labkit.analysis.html_charts.markup import strip_style_sheet
from labkit.analysis.report import html_embedding
from labkit.analysis.report.sections import INTERACTIVE_TAGS
from labkit.analysis.statistics import compare
from labkit.course.runtime.lesson_spec import load_lesson
from labkit.course.site import doc_pages
from labkit.errors import LabkitError
from labkit.results.store import Run

_TEMPLATE = Path(__file__).parent / "templates" / "lesson"


@dataclass(frozen=True)
class LessonRunLink:
    """A run that a lesson shows: its ID, and the URL of its report relative to the lesson."""

    id: str
    page: str


def choose_sample_runs(notebook: Path, samples: Sequence[Run]) -> dict[str, Run]:
    """Choose the sample runs whose results a lesson's page shows. The result is empty if no run fits.

    Most lessons get {"run_id": run}, where `run` is the run of their experiment whose parameters are closest to the
    notebook's. The lesson that compares runs gets {"runs_a": run, "runs_b": run}, with two runs of the same load.
    """
    lesson = load_lesson(notebook.name)
    if not lesson.experiment:
        return dict(zip(("runs_a", "runs_b"), _find_most_similar_run_pair(samples), strict=False))
    experiment, samples = lesson.experiment, [run for run in samples if lesson.sample in run.id] or samples
    parameters = lesson.full_run_parameters()

    def count_differences(run: Run) -> int:
        return sum(run.parameters.get(name, value) != value for name, value in parameters.items() if name != "run_id")

    nearest = min((run for run in samples if run.experiment == experiment), key=count_differences, default=None)
    return {"run_id": nearest} if nearest else {}


def _find_most_similar_run_pair(samples: Sequence[Run]) -> tuple[Run, ...]:
    """Return the two comparable runs that differ in the fewest parameters, older first, or an empty tuple."""

    def is_comparable_pair(pair: tuple[Run, Run]) -> bool:
        try:
            compare.check_comparable(pair[:1], pair[1:])
        except LabkitError:
            return False
        return True

    pairs = filter(is_comparable_pair, itertools.combinations(sorted(samples, key=lambda run: run.record.epoch.utc), 2))
    return min(pairs, key=lambda pair: len(compare.parameters(pair[:1], pair[1:])), default=())


def write_lesson_page(notebook: Path, page: Path, shown: Sequence[LessonRunLink]) -> None:
    """Convert `notebook` to the MyST Markdown file `page`. The page links to the reports of the runs in `shown`."""
    document = nbformat.read(notebook, as_version=4)  # type: ignore[no-untyped-call]
    document.cells = [
        cell for cell in document.cells if not INTERACTIVE_TAGS.intersection(cell.metadata.get("tags", []))
    ]
    texts = "\n".join(cell.source for cell in document.cells if cell.cell_type == "markdown")
    headings = re.findall(r"(?m)^## +(.+)$", texts)
    for data in (output.get("data", {}) for cell in document.cells for output in cell.get("outputs", [])):
        if "text/html" in data and (chart := strip_style_sheet(data["text/html"])) != data["text/html"]:
            data["text/html"] = _fix_heading_links(chart, headings)
    page.parent.mkdir(parents=True, exist_ok=True)
    # Give each page a new Jinja filter for embedding SVG, because the filter keeps a counter of the page's figures.
    _get_markdown_exporter().register_filter("embedded", html_embedding.make_svg_embedder())
    text, _ = _get_markdown_exporter().from_notebook_node(document, resources={"runs": shown})
    page.write_text(text, encoding="utf-8")


def _fix_heading_links(chart: str, headings: Sequence[str]) -> str:
    """Point a chart's links at Sphinx's heading anchors, and remove links to headings that the page lacks."""
    from docutils.nodes import make_id  # type: ignore[import-untyped]

    def rewrite_heading_link(match: re.Match[str]) -> str:
        heading = html.unescape(match[1])
        return f'<a href="#{make_id(heading)}" title="{match[1]}">{match[2]}</a>' if heading in headings else ""

    return re.sub(r'<a href="#[^"]*" title="([^"]*)">(.*?)</a>', rewrite_heading_link, chart)


@cache
def _get_markdown_exporter() -> Any:
    """Return the shared exporter. Creating one and compiling its template takes longer than exporting a page."""
    filters = {
        "raw_html": doc_pages.wrap_in_raw_html_block,
        "least_width": html_embedding.min_figure_width,
        "table_width": html_embedding.min_table_width,
        "with_sentences": html_embedding.mark_sentence_cells,
    }
    inline = Config({"ExtractOutputPreprocessor": {"enabled": False}})  # embed figures instead of writing files
    template_options = {"template_name": _TEMPLATE.name, "extra_template_basedirs": [str(_TEMPLATE.parent)]}
    return MarkdownExporter(config=inline, filters=filters, **template_options)  # type: ignore[no-untyped-call]

"""The cells of an executed notebook as HTML, cut into sections at its `## ` headings."""

from __future__ import annotations

import html
import re
from collections.abc import Callable
from dataclasses import dataclass, field

import mistune
from markupsafe import Markup

from labkit.analysis import animation
from labkit.analysis.charts.markup import tag, unstyled
from labkit.analysis.report import executed, figures, html_tables, links
from labkit.analysis.report.executed import Document
from labkit.analysis.words import OMITTED
from labkit.results.store import RUN_MIME

INTRODUCTION = "About this experiment"
"""The heading of what stands before a notebook's first section."""
REPLAYED = "<div data-labkit-replay"
"""How the markup of a replay begins."""
IN_PERSON = {"by-hand", "hands-on", "exercises", "more"}
"""Tags of cells that make sense only to those who work in the notebook."""
_LEFT_OUT = {*IN_PERSON, "course", "lesson", "shown", "replay", "injected-parameters"}
_PHONE_PX, _PAGE_PX = 370, 960
_COLOURS = re.compile(r"\x1b\[[\d;]*m")
_EMPTY_TABLE = re.compile(rf'<table[^>]* class="[^"]*\b{OMITTED}\b')
_markdown = mistune.create_markdown(escape=False, plugins=["table"])


@dataclass
class Section:
    """A heading and what stands under it."""

    heading: str
    parts: list[Markup] = field(default_factory=list)


def sections(document: Document, without: str) -> tuple[str, list[Section]]:
    """The notebook's first heading, and its sections but the one named. The last explains the terms that they use."""
    title, found = "", [Section(INTRODUCTION)]  # a heading that comes again goes on with its section
    cells = [cell for cell in document["cells"] if not _LEFT_OUT.intersection(executed.tags(cell))]
    cells = _without_empty_tables(cells)
    texts, glossary = links.inward([executed.text(cell["source"]) for cell in cells if cell["cell_type"] == "markdown"])
    written, embedded = iter(texts), figures.embedding()

    def named(heading: str) -> Section:
        return next((section for section in found if section.heading == heading), None) or Section(heading)

    def add(text: str) -> None:
        for place, part in enumerate(re.split(r"(?m)^## +(.+)$", text)):
            if place % 2:
                found.append(named(part.strip()))
            elif part.strip():
                found[-1].parts.append(Markup(_markdown(part)))

    for cell in cells:
        if "parameters" in executed.tags(cell):
            source = executed.text(cell["source"]) if cell["cell_type"] == "code" else html.unescape(next(written))
            found.insert(-1, listed := named("Parameters"))
            lines = re.findall(r"(?m)^\w+ = .+", source)
            listed.parts.append(_folded("the parameters with their defaults", "\n".join(lines)))
        elif cell["cell_type"] == "code":
            found[-1].parts += _code(cell, embedded)
        elif cell["cell_type"] == "markdown":
            text = next(written)
            if not title and (first := re.search(r"(?m)^# +(.+)$", text)):
                title, text = first[1].strip(), text.replace(first[0], "", 1)
            add(text)
    add(glossary)
    once = {section.heading: section for section in found}
    return title, [section for section in once.values() if section.parts and section.heading != without]


def _without_empty_tables(cells: list[Document]) -> list[Document]:
    """Drop each cell whose table has nothing to show, and the text before it up to its heading."""
    kept: list[Document] = []
    for cell in cells:
        outputs = [executed.text(each.get("data", {}).get("text/html", "")) for each in cell.get("outputs", ())]
        if not outputs or not all(_EMPTY_TABLE.search(output) for output in outputs):
            kept.append(cell)
        elif kept and kept[-1]["cell_type"] == "markdown":
            headings = re.findall(r"(?m)^#+ .+$", executed.text(kept[-1]["source"]))
            kept[-1] = {**kept[-1], "source": "\n".join(headings)}
    return kept


def _code(cell: Document, embedded: Callable[[str, str], str]) -> list[Markup]:
    """What a cell shows, then its code, folded."""
    code = _folded("code", executed.text(cell["source"]))
    return [*(_output(output, embedded) for output in cell["outputs"]), code]


def _folded(name: str, source: str) -> Markup:
    return tag("details.code", tag("summary", name), tag("pre", source))


def _output(output: Document, embedded: Callable[[str, str], str]) -> Markup:
    """Nothing of the run itself, whose answer heads the page, nor of progress bars and warnings."""
    data = output.get("data", {})
    if output["output_type"] == "error":
        return tag("pre.error", _COLOURS.sub("", "\n".join(output["traceback"])))
    if output["output_type"] == "stream":
        return tag("pre.printed", executed.text(output["text"])) if output["name"] == "stdout" else Markup()
    if RUN_MIME in data or "application/vnd.jupyter.widget-view+json" in data:
        return Markup()
    if "text/html" in data:
        return _html(executed.text(data["text/html"]))
    if "image/svg+xml" in data:
        svg, alt = executed.text(data["image/svg+xml"]), output["metadata"].get("image/svg+xml", {}).get("alt", "")
        return tag(f"figure.drawn.{'wide' * (figures.least_width(svg) > 400)}", Markup(embedded(svg, alt)), tabindex=0)
    if "text/markdown" in data:
        return Markup(_markdown(executed.text(data["text/markdown"])))
    return tag("pre.printed", executed.text(data["text/plain"])) if "text/plain" in data else Markup()


def _html(shown: str) -> Markup:
    if shown.startswith(REPLAYED):  # the page has the script once
        return Markup(shown.removesuffix(f"<script>{animation.script()}</script>"))
    if (chart := unstyled(shown)) != shown:
        return Markup(chart)
    least = html_tables.width(shown)
    # pandas indents its tables, and adds a style sheet to some.
    table = re.sub(r">\n\s*<", "><", re.sub(r"(?s)<style scoped>.*?</style>", "", html_tables.with_sentences(shown)))
    classes = f"{'beyond-phone' * (least > _PHONE_PX)}.{'beyond-page' * (least > _PAGE_PX)}"
    return tag(f"div.scrolls.{classes}", Markup(table), tabindex=0)

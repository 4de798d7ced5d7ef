"""Renders the cells of an executed notebook as HTML, split into sections at the `## ` headings."""

import html
import re
from collections.abc import Callable
from dataclasses import dataclass, field

from markdown_it import MarkdownIt
from markupsafe import Markup

from labkit._internal import paths
from labkit.analysis import animation
from labkit.analysis.formatting import OMITTED_CSS_CLASS
from labkit.analysis.html_charts.markup import strip_style_sheet, tag
from labkit.analysis.report import html_embedding
from labkit.analysis.report.notebook_json import Document, get_cell_tags, join_lines
from labkit.results.store import RUN_MIME

INTRODUCTION_HEADING = "About this experiment"
"""The heading for content that precedes a notebook's first section."""
REPLAY_HTML_PREFIX = "<div data-labkit-replay"
"""The prefix that identifies the HTML of a failover replay."""
INTERACTIVE_TAGS = {"by-hand", "hands-on", "exercises", "more"}
"""Tags of cells that are useful only in a live notebook."""
_OMITTED_TAGS = {*INTERACTIVE_TAGS, "course", "lesson", "shown", "replay", "injected-parameters"}
_PHONE_PX, _PAGE_PX = 370, 960
_ANSI_COLOURS = re.compile(r"\x1b\[[\d;]*m")
_EMPTY_TABLE = re.compile(rf'<table[^>]* class="[^"]*\b{OMITTED_CSS_CLASS}\b')
_markdown = MarkdownIt().enable("table").render
# A Markdown link to another local file: [text](file#heading), but not a URL or an anchor in the same page.
_FILE_LINK = re.compile(r"\[([^\]]+)\]\((?!https?://|#)([^)#\s]*)(?:#([^)\s]+))?\)")
_LOCAL_LINK = re.compile(r"\[([^\]]+)\]\((?!https?://)[^)\s]*\)")
_GLOSSARY = "glossary.md"


@dataclass
class Section:
    """A heading and the HTML fragments below it."""

    heading: str
    parts: list[Markup] = field(default_factory=list)


def render_sections(document: Document, without: str) -> tuple[str, list[Section]]:
    """Return a notebook's title and its sections, except the section whose heading equals `without`.

    The last section is a glossary of the terms used.
    """
    title, sections = "", [Section(INTRODUCTION_HEADING)]
    cells = [cell for cell in document["cells"] if not _OMITTED_TAGS.intersection(get_cell_tags(cell))]
    cells = _without_empty_tables(cells)
    texts, glossary = _rewrite_links([join_lines(cell["source"]) for cell in cells if cell["cell_type"] == "markdown"])
    markdown_texts, embed_svg = iter(texts), html_embedding.make_svg_embedder()

    def find_or_create_section(heading: str) -> Section:
        """Return the section with this heading. A heading that occurs twice continues its first section."""
        return next((section for section in sections if section.heading == heading), None) or Section(heading)

    def add_markdown(text: str) -> None:
        for index, part in enumerate(re.split(r"(?m)^## +(.+)$", text)):
            if index % 2:
                sections.append(find_or_create_section(part.strip()))
            elif part.strip():
                sections[-1].parts.append(Markup(_markdown(part)))

    for cell in cells:
        if "parameters" in get_cell_tags(cell):
            source = join_lines(cell["source"]) if cell["cell_type"] == "code" else html.unescape(next(markdown_texts))
            sections.insert(-1, parameter_section := find_or_create_section("Parameters"))
            lines = re.findall(r"(?m)^\w+ = .+", source)
            listing = _render_collapsed_code("the parameters with their defaults", "\n".join(lines))
            parameter_section.parts.append(listing)
        elif cell["cell_type"] == "code":
            sections[-1].parts += _render_code_cell(cell, embed_svg)
        elif cell["cell_type"] == "markdown":
            text = next(markdown_texts)
            if not title and (first := re.search(r"(?m)^# +(.+)$", text)):
                title, text = first[1].strip(), text.replace(first[0], "", 1)
            add_markdown(text)
    add_markdown(glossary)
    unique = {section.heading: section for section in sections}
    return title, [section for section in unique.values() if section.parts and section.heading != without]


def _without_empty_tables(cells: list[Document]) -> list[Document]:
    """Drop each cell whose table is empty, and reduce the Markdown cell before it to its headings."""
    kept: list[Document] = []
    for cell in cells:
        outputs = [join_lines(output.get("data", {}).get("text/html", "")) for output in cell.get("outputs", ())]
        if not outputs or not all(_EMPTY_TABLE.search(output) for output in outputs):
            kept.append(cell)
        elif kept and kept[-1]["cell_type"] == "markdown":
            headings = re.findall(r"(?m)^#+ .+$", join_lines(kept[-1]["source"]))
            kept[-1] = {**kept[-1], "source": "\n".join(headings)}
    return kept


def _render_code_cell(cell: Document, embed_svg: Callable[[str, str], str]) -> list[Markup]:
    """Render a code cell's outputs, followed by its collapsed source."""
    code = _render_collapsed_code("code", join_lines(cell["source"]))
    return [*(_render_output(output, embed_svg) for output in cell["outputs"]), code]


def _render_collapsed_code(name: str, source: str) -> Markup:
    return tag("details.code", tag("summary", name), tag("pre", source))


def _render_output(output: Document, embed_svg: Callable[[str, str], str]) -> Markup:
    """Render one cell output. Skip progress bars, stderr, and a displayed Run, whose summary is already at the top."""
    data = output.get("data", {})
    if output["output_type"] == "error":
        return tag("pre.error", _ANSI_COLOURS.sub("", "\n".join(output["traceback"])))
    if output["output_type"] == "stream":
        return tag("pre.printed", join_lines(output["text"])) if output["name"] == "stdout" else Markup()
    if RUN_MIME in data or "application/vnd.jupyter.widget-view+json" in data:
        return Markup()
    if "text/html" in data:
        return _render_html(join_lines(data["text/html"]))
    if "image/svg+xml" in data:
        svg = join_lines(data["image/svg+xml"])
        alt = output["metadata"].get("image/svg+xml", {}).get("alt", "")
        size = "wide" if html_embedding.min_figure_width(svg) > 400 else ""
        return tag(f"figure.drawn.{size}", Markup(embed_svg(svg, alt)), tabindex=0)
    if "text/markdown" in data:
        return Markup(_markdown(join_lines(data["text/markdown"])))
    return tag("pre.printed", join_lines(data["text/plain"])) if "text/plain" in data else Markup()


def _render_html(fragment: str) -> Markup:
    if fragment.startswith(REPLAY_HTML_PREFIX):  # remove the replay's script: the page adds one copy for all replays
        return Markup(fragment.removesuffix(f"<script>{animation.build_animation_script()}</script>"))
    if (chart := strip_style_sheet(fragment)) != fragment:
        return Markup(chart)
    min_width = html_embedding.min_table_width(fragment)
    # Remove the indentation and the style sheet that pandas puts into a table's HTML.
    table = re.sub(r"(?s)<style scoped>.*?</style>", "", html_embedding.mark_sentence_cells(fragment))
    table = re.sub(r">\n\s*<", "><", table)
    classes = f"{'beyond-phone' if min_width > _PHONE_PX else ''}.{'beyond-page' if min_width > _PAGE_PX else ''}"
    return tag(f"div.scrolls.{classes}", Markup(table), tabindex=0)


def _rewrite_links(texts: list[str]) -> tuple[list[str], str]:
    """Rewrite the links in Markdown cells, so that the report works as a single file in any location.

    A glossary link points to the term's definition in the page, and a link to any other file becomes plain text. Return
    the new texts and a glossary section for the terms used, which is "" if there are none.
    """
    glossary, used_terms = read_glossary(), set[str]()

    def rewrite_link(link: re.Match[str]) -> str:
        label, file, heading = link.groups()
        if not file.endswith(_GLOSSARY) or heading not in glossary:
            return label
        used_terms.add(heading)
        return f"[{label}](#term-{heading})"

    rewritten = [_FILE_LINK.sub(rewrite_link, text) for text in texts]
    lines = [
        f'<a id="term-{anchor}"></a>**{name}**: {definition}'
        for anchor, (name, definition) in glossary.items()
        if anchor in used_terms
    ]
    return rewritten, "\n\n".join(["## Terms", *lines]) if lines else ""


def read_glossary() -> dict[str, tuple[str, str]]:
    """Parse docs/glossary.md into anchor -> (term, definition). Local links in definitions become plain text."""
    page = (paths.docs_folder() / _GLOSSARY).read_text(encoding="utf-8")
    glossary = {}
    for section in re.split(r"(?m)^## ", page)[1:]:
        name, definition = section.split("\n", 1)
        text = re.sub(r"<a id=.*?></a>", "", definition).strip()
        glossary[name.lower().replace(" ", "-").replace("'", "")] = (name, _LOCAL_LINK.sub(r"\1", text))
    return glossary

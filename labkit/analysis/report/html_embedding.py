"""Prepares pandas tables and matplotlib figures for an HTML page, and estimates how wide they must be.

Figures are inlined, because a browser shows the tooltips (`<title>`) of an inline SVG but not those of an image.
"""

import itertools
import math
import re
from collections.abc import Callable
from html import unescape
from xml.etree import ElementTree

from labkit.analysis.formatting import MIN_FONT_PX, SMALL_FONT_PT

# The width of a letter, of a bold letter, and of a cell's padding in the tables that page.css styles.
_LETTER_PX, _BOLD_PX, _PADDING_PX = 7.5, 8.5, 14
_SENTENCE_PX = 70  # the minimum width of a table cell whose text may wrap anywhere
# A table cell longer than this may wrap. The limit is high enough that a number with its CI never wraps.
_SENTENCE_CHARS = 30
_MAX_WORD_CHARS = 20  # a longer word, such as a path, may break anywhere
# matplotlib's <style> element would restyle the whole page once the SVG is inlined. page.css has a scoped replacement.
_REMOVED_SVG_TAGS = ("metadata", "style")
_SVG_REFERENCE = re.compile(r"""(href=["']|url\()#([^"')]+)""")


def min_table_width(page: str) -> int:
    """Estimate the minimum width in pixels of the widest table in an HTML fragment; 0 if there is no table.

    Numbers never wrap. Headings, row labels and text tables wrap between words, and sentences wherever they must.
    """
    return max((_estimate_table_width(table) for table in re.findall(r"<table.*?</table>", page, re.DOTALL)), default=0)


def _estimate_table_width(table: str) -> int:
    is_text_table = re.match(r"<table[^>]*\bwords\b", table) is not None
    column_widths: dict[int, float] = {}
    for row in re.findall(r"<tr.*?</tr>", table, re.DOTALL):
        cells = [(kind, _plain_text(html)) for kind, html in re.findall(r"<(t[hd])[^>]*>(.*?)</t[hd]>", row, re.DOTALL)]
        # Number the columns from the right. When a row label spans several rows (`rowspan`), the later rows have no
        # cell for it, so counting from the left would misalign their columns.
        for column, (kind, text) in enumerate(reversed(cells)):
            width_px: float
            if is_text_table and kind == "td" and _is_sentence(text) and _longest_word_length(text) > _MAX_WORD_CHARS:
                width_px = _SENTENCE_PX
            elif is_text_table or kind == "th":
                width_px = _longest_word_length(text) * (_BOLD_PX if kind == "th" else _LETTER_PX) + _PADDING_PX
            else:
                width_px = min(len(text), _SENTENCE_CHARS) * _LETTER_PX + _PADDING_PX
            column_widths[column] = max(column_widths.get(column, 0.0), width_px)
    return round(sum(column_widths.values()))


def mark_sentence_cells(page: str) -> str:
    """Add the CSS class `sentence` to table cells that hold a sentence, so that they may wrap."""
    return re.sub(r"<td>(.*?)</td>", _mark_sentence_cell, page, flags=re.DOTALL)


def _mark_sentence_cell(cell: re.Match[str]) -> str:
    text = _plain_text(cell[1])
    if not _is_sentence(text):
        return cell[0]
    classes = "sentence path" if _longest_word_length(text) > _MAX_WORD_CHARS else "sentence"
    return f'<td class="{classes}">{cell[1]}</td>'


def _is_sentence(text: str) -> bool:
    return len(text) > _SENTENCE_CHARS and re.search(r"[a-z]{4}", text) is not None


def _longest_word_length(text: str) -> int:
    return max(map(len, text.split()), default=0)


def _plain_text(markup: str) -> str:
    return unescape(re.sub(r"<[^>]*>", "", markup)).strip()


def min_figure_width(svg: str) -> int:
    """Return the minimum width in pixels at which a figure's smallest text is readable, or 0 if unknown."""
    match = re.search(r'<svg[^>]*\bwidth="([\d.]+)pt"', svg)
    return math.ceil(float(match[1]) * MIN_FONT_PX / SMALL_FONT_PT) if match else 0


def make_svg_embedder() -> Callable[[str, str], str]:
    """Return a function that turns a matplotlib SVG and its alt text into an inline element. Use one per page."""
    numbers = itertools.count(1)
    return lambda svg, alt: _inline_svg(svg, alt, f"figure-{next(numbers)}-")


def _inline_svg(svg: str, alt: str, prefix: str) -> str:
    """Convert an SVG document into an inline HTML element, without XML namespaces.

    Ids must be unique in the page, so referenced ids get `prefix` and the others are removed.
    """
    referenced_ids = {name for _, name in _SVG_REFERENCE.findall(svg)}
    root = ElementTree.fromstring(svg)
    for element in root.iter():
        for child in [*element]:
            name = _strip_xml_namespace(child.tag)
            # The SVG's own <title> is removed too: the aria-label below takes its place.
            if name in _REMOVED_SVG_TAGS or (name == "title" and element is root):
                element.remove(child)
        attributes = {_strip_xml_namespace(name): value for name, value in element.attrib.items()}
        if (element_id := attributes.pop("id", None)) in referenced_ids:
            attributes["id"] = f"{prefix}{element_id}"
        if attributes.get("href", "").startswith("#"):
            attributes["href"] = f"#{prefix}{attributes['href'][1:]}"
        element.tag = _strip_xml_namespace(element.tag)
        element.attrib = {name: value.replace("url(#", f"url(#{prefix}") for name, value in attributes.items()}
    root.attrib |= {"role": "img", "aria-label": alt, "style": f"min-width: {min_figure_width(svg)}px"}
    return ElementTree.tostring(root, encoding="unicode")


def _strip_xml_namespace(name: str) -> str:
    return name.rpartition("}")[2]

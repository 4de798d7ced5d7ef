"""Conversion of printed text and HTML to Markdown that GitHub renders with the same text."""

import itertools
import re
import textwrap
from collections.abc import Callable, Iterable
from typing import Any
from urllib.parse import quote

import nh3
from bs4 import BeautifulSoup

from labkit.analysis.report.markdown_text import escape_markdown, format_code_span

_TableMask = Callable[[list[str], list[list[str]]], tuple[list[str], list[list[str]]]]
_BLOCK = re.compile(r"^(div|p|pre|[oud]l|li|d[dt]|t[rdh]|table|section|details|summary|center|\w*caption|h\d)$")
_EMPHASIS = {"b": "**", "strong": "**", "i": "*", "em": "*", "s": "~~", "del": "~~"}
# "1,024", "3.5 ms", "+12 % (+9 to +15)"
_QUANTITY = re.compile(r"[<>≈]? ?[-+−±]?\d[\d.,]*(e[-+]?\d+)?(\s?(%|×|[mµ]?s|[kKMGT]?i?B)(/s)?)?(\s[(\[].*)?")
_MISSING_VALUES = {"", "-", "–", "—", "...", "NaN", "<NA>", "not measured"}
_ATTRIBUTES = {"align", "alt", "class", "colspan", "height", "href", "id", "name", "rowspan", "src", "start", "width"}


def strip_ansi_codes(text: str) -> str:
    """Remove a terminal's control sequences, such as colours and cursor movements."""
    return re.sub(r"\x1b\[[0-?]*[@-~]", "", text)


def format_code_block(text: str, language: str = "text") -> str:
    fence = max(["``", *re.findall("`+", text)], key=len) + "`"
    return f"{fence}{language}\n{text}\n{fence}"


def convert_text(text: str) -> str:
    """Convert printed sentences to paragraphs, which wrap, and any other text to a code block."""
    lines = [line.rstrip() for line in text.splitlines() if line.strip()]
    are_sentences = all(re.fullmatch(r"[\w-]+|[^\t]*[.:!?]", line) and "  " not in line.strip() for line in lines)
    if lines and not (are_sentences and lines[-1].endswith(".")):
        return format_code_block(text.strip("\n"))
    return "\n\n".join(("- " if line[0].isspace() else "") + escape_markdown(line.strip()) for line in lines)


def convert_html(html: str, mask: Callable[[str], str], mask_table: _TableMask = lambda *table: table) -> str:
    """Convert HTML to Markdown that leaves no element open."""

    def convert(element: Any) -> str:
        name, text = element.name, element.get_text()
        if name is None:
            return _convert_text_node(element, mask)
        if name == "table" and not element.table:
            caption = convert(element.caption) if element.caption else ""
            return f"{caption}\n\n{_convert_table(element, convert, mask_table)}\n\n"
        if (name in ("pre", "code") or "math" in element.get("class", [])) and not element.img:
            return _format_verbatim(element, mask(text))
        if not element.find([_BLOCK, "img"]) and mask(text) != text:  # a secret's label may be in a tag of its own
            return _format_element(element, escape_markdown(mask(text).strip("\n")))
        return _format_element(element, _join_parts(map(convert, element.children)))

    # nh3 closes elements as a browser does, and removes scripts, style sheets and comments.
    html = nh3.clean(html, tags=nh3.ALLOWED_TAGS | {"section", "tfoot"}, attributes={"*": _ATTRIBUTES}, link_rel=None)
    page = BeautifulSoup(html, "html.parser")
    for line_break in page("br"):
        line_break.string = "\n"
    return convert(page).strip()


def _convert_text_node(element: Any, mask: Callable[[str], str]) -> str:
    text = element.get_text()
    is_indentation = not text.strip() and _BLOCK.match(getattr(element.previous_sibling, "name", "") or "")
    return "" if is_indentation else escape_markdown(re.sub(r"[ \t\n]+", " ", mask(text)))


def _join_parts(parts: Iterable[str]) -> str:
    text = ""
    for part in parts:
        if part.startswith("[") and text.endswith("!"):  # a link, not a picture
            text = text[:-1] + r"\!"
        text = text.rstrip() + part if part.startswith("\n") else text + part
    return text


def _format_verbatim(element: Any, text: str) -> str:
    """Format code or a formula. GitHub typesets $`x`$ and `math` blocks without reading Markdown in them."""
    is_formula = element.name not in ("pre", "code")
    if element.name in ("pre", "div") and not element.find_parent(re.compile(r"^(t[dh]|h\d|a)$")):
        language = "".join((element.code or element).get("class", [])[:1]).removeprefix("language-")
        return "\n\n" + format_code_block(text.strip("\n"), language) + "\n\n"
    if element.name == "pre" or "`" in text or not text.strip():
        return f"<code>{escape_markdown(text)}</code>"
    text = text.replace("\n", " ").replace("|", r"\|" if element.find_parent("table") else "|")
    return f"$`{text}`$" if is_formula else format_code_span(text)


def _format_element(element: Any, text: str) -> str:
    """Add an element's Markdown syntax to `text`, its converted content."""
    name = element.name
    if name == "img":
        return _format_image(element)
    if name == "a":
        return _format_link(element, text)
    if name in (*_EMPHASIS, "sub", "sup", "u", "ins", "kbd", "mark") and "\n" not in text:
        return _format_emphasis(element, text)
    if name == "li":
        return _format_list_item(element, text)
    if name == "blockquote":
        return f"\n\n{textwrap.indent(text.strip(), '> ', bool)}\n\n"
    if re.fullmatch(r"h\d", name):
        text = " ".join(["#" * int(name[1]), *text.split()])
    return f"\n\n{text.strip()}\n\n" if _BLOCK.match(name) else {"br": "<br>", "hr": "\n\n***\n\n"}.get(name, text)


def _quote_url(element: Any) -> str:
    return quote(element.get("src") or element.get("href", ""), safe="%/:?#&=+@,;!*")


def _format_image(element: Any) -> str:
    element["alt"] = " ".join(element.get("alt", "").split())
    if {"width", "height"} & {*element.attrs}:
        return str(element).replace("|", "&#124;")
    return f"![{escape_markdown(element['alt'])}]({_quote_url(element)})"


def _format_link(element: Any, text: str) -> str:
    url = _quote_url(element)
    anchor = quote(element.get("id") or element.get("name", ""))
    target = f'<a id="{anchor}" name="{anchor}"></a>' if anchor else ""  # JupyterLab removes `name`.
    return target + (f"[{' '.join(text.split())}]({url})" if url else text)


def _format_emphasis(element: Any, text: str) -> str:
    name = element.name
    is_plain = name in _EMPHASIS and re.fullmatch(r"\w([\w ]*\w)?", text) and _BLOCK.match(element.parent.name)
    if is_plain and not getattr(element.next_sibling, "name", None):
        return _EMPHASIS[name] + text + _EMPHASIS[name]
    return f"<{name}>{text}</{name}>"


def _format_list_item(element: Any, text: str) -> str:
    number = _read_number(element.parent, "start") + len(element.find_previous_siblings("li"))
    text = re.sub(r"^\s*\\\[([ xX])\\\] ", r"[\1] ", text)  # a task list
    marker = f"{number}. " if element.parent.name == "ol" else "- "
    return f"\n{marker}{textwrap.indent(text.strip(), ' ' * len(marker)).lstrip()}\n"


def _read_number(element: Any, attribute: str) -> int:
    return int(element[attribute]) if element.get(attribute, "").isdecimal() else 1


def _convert_table(table: Any, convert: Callable[[Any], str], mask_table: _TableMask) -> str:
    """Convert a table. Markdown has no merged cells, so the labels of a MultiIndex are repeated."""
    grid = _build_grid(table)
    if not grid:
        return ""
    texts = {at: cell.get_text().strip(" \t\n").replace("\xa0", " ").rstrip() for at, cell in grid.items()}
    width, header_rows = max(x + 1 for _, x in grid), len(table.select("thead tr")) or 1
    rows = [[texts.get((y, x), "") for x in range(width)] for y in range(len(table("tr")))]
    header, body = _mask_rows(table, rows, header_rows, mask_table)
    if header in (["QUERY PLAN"], ["", "QUERY PLAN"]):
        return "QUERY PLAN\n\n" + format_code_block("\n".join(row[-1] for row in body))

    def format_cell(at: tuple[int, int], text: str) -> str:
        if text == texts.get(at) and grid[at].find(lambda child: child.name != "br"):
            return re.sub(r"\n+", "<br>", convert(grid[at]).strip())
        return re.sub(r"(^|(?<=<br>)) +", lambda indent: "&nbsp;" * len(indent[0]), escape_markdown(text))

    numbered = enumerate([header, *body], header_rows - 1)
    lines = [[format_cell((y, x), text) for x, text in enumerate(row)] for y, row in numbered]
    return _format_table(lines, body)


def _build_grid(table: Any) -> dict[tuple[int, int], Any]:
    """Map each row and column to the cell that covers that position."""
    grid: dict[tuple[int, int], Any] = {}
    limits = {"rowspan": len(table("tr")), "colspan": 1000}  # as in a browser
    for y, row in enumerate(table("tr")):
        x = 0
        for cell in row(["th", "td"]):
            while (y, x) in grid:
                x += 1
            spans = (range(min(_read_number(cell, span) or 1, limit)) for span, limit in limits.items())
            grid |= {(y + down, x + right): cell for down, right in itertools.product(*spans)}
    return grid


def _mask_rows(
    table: Any, rows: list[list[str]], header_rows: int, mask_table: _TableMask
) -> tuple[list[str], list[list[str]]]:
    """Join the header rows into one, and return the masked header and body."""
    header = [" / ".join(filter(None, labels)) for labels in zip(*rows[:header_rows], strict=True)]
    header, body = mask_table(header, rows[header_rows:])
    for labels in rows[:header_rows] if header_rows > 1 else ():  # any level of a MultiIndex may name a secret
        body = mask_table(labels, body)[1]
    if table.tr.td:  # the first row may hold a key and its value, not labels
        header = mask_table([""] * len(header), [header])[1][0]
    return header, body


def _format_table(lines: list[list[str]], body: list[list[str]]) -> str:
    """Join the Markdown of a table's cells. `body`, the plain text of the cells, decides each column's alignment."""
    header, *rows = lines
    alignments = ["--:" if _is_numeric([row[x] for row in body]) else "---" for x in range(len(header))]
    return "\n".join(f"| {' | '.join(line)} |" for line in [header, alignments, *rows])


def _is_numeric(column: list[str]) -> bool:
    return all(text in _MISSING_VALUES or _QUANTITY.fullmatch(text) for text in column)

"""Conversion of a cell's printed text and HTML tables to Markdown."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Sequence
from typing import Any

from bs4 import BeautifulSoup
from nbconvert.filters import strip_ansi

from labkit.course.hand_in.masking import MASK, SECRET_LABEL

_DURATION = r"[\d.]+ (?:s|min|h)"
_PROGRESS_ON_STDERR = re.compile(rf".+: (?:about {_DURATION}|[\d,]+ (?:runs|trials|blocks|set-ups))")
# A list of known lines, so that an unknown warning is never dropped.
_ROUTINE_LINE = re.compile(
    "|".join(
        [
            rf".+: \d+ %, (?:about {_DURATION} left|took {_DURATION})",
            rf"✓ .+ took {_DURATION}",
            r".*\d%\|.*\| .*",  # tqdm
            r".*(?:[Pp]ress Enter|\[y/N\]).*",
            r"writing on \S+ to the table .*|writes on \S+: \D.*|load on .*Ctrl-C stops all load.*",
            r"needs a users table of .*|creates tables on \S+ and leaves them .*|setup replaces .*",
            r"Using database .* that the variables name\.|an experiment uses cluster .*",
            r"These are the stored results\. To kill the primary again.*",
            r".*PostgreSQL logs the new primary_conninfo.*|`docker [^`]+` would start \S+ again, as a read-only .*",
        ]
    )
)
_PYTHON_WARNING = re.compile(r"^\S.*:\d+: \w*Warning: (.*)(?:\n  \S.*)?", re.MULTILINE)
_MARKDOWN_SYNTAX = re.compile(r"[\\`*|$~\[\]]|(?<![^\W_])_|_(?![^\W_])|^[#>]|^[-+](?= )")


def format_code_block(text: str, language: str = "text") -> str:
    fence = max(["``", *re.findall("`+", text)], key=len) + "`"
    return f"{fence}{language}\n{text}\n{fence}"


def escape_markdown(text: str) -> str:
    """Escape text for a paragraph or a table cell, keeping its line breaks and indentation."""
    return re.sub(r"(?m)^ +", lambda indent: "&nbsp;" * len(indent[0]), _escape_inline(text)).replace("\n", "<br>")


def _escape_inline(text: str) -> str:
    text = _MARKDOWN_SYNTAX.sub(r"\\\g<0>", text).replace("&", "&amp;").replace("<", "&lt;")
    text = text.replace(r"\\\|", r"\\&#124;")  # parsers disagree on whether this ends a table cell
    if text.count("$") > 1:  # GitHub typesets a formula even between escaped dollar signs
        text = text.replace(r"\$", r"<span>\$</span>")
    return text


def drop_routine_lines(text: str, prompts: Sequence[str], *, is_stderr: bool) -> str:
    """Remove progress, the `prompts` of input() with their answers, routine notices, and the paths in warnings."""
    text = _PYTHON_WARNING.sub(r"Warning: \1", strip_ansi(text))  # type: ignore[no-untyped-call]
    lines = [line.rstrip("\r").rpartition("\r")[2] for line in text.split("\n")]
    if is_stderr:
        lines = [line for line in lines if not _PROGRESS_ON_STDERR.fullmatch(line)]
    return "\n".join(line for line in lines if not (_ROUTINE_LINE.fullmatch(line) or line.startswith(tuple(prompts))))


def convert_text(text: str) -> str:
    """Convert printed sentences to paragraphs, which wrap, and any other text to a code block."""
    lines = [line.rstrip() for line in text.splitlines() if line.strip()]
    if not lines:
        return ""
    are_sentences = all(re.fullmatch(r"[\w-]+|.*[.:!?]", line) and "  " not in line.strip() for line in lines)
    if not (are_sentences and lines[-1].endswith(".")):
        return format_code_block(text.strip("\n"))
    paragraphs = []
    for line in lines:
        parts = re.split("(`[^`]+`)", line.strip())
        sentence = "".join(part if i % 2 else _escape_inline(part) for i, part in enumerate(parts))
        paragraphs.append(f"- {sentence}" if line[0].isspace() else sentence)
    return "\n\n".join(paragraphs)


def convert_html(html: str, mask: Callable[[str], str]) -> str:
    """Convert an HTML output to paragraphs, pictures and Markdown tables."""
    page = BeautifulSoup(html, "html.parser")
    if page.find("progress") or _ROUTINE_LINE.fullmatch(page.get_text()):
        return ""
    for element in page.find_all(["style", "script", "svg", "button"]):
        element.extract()
    for element in page.find_all("br"):
        element.replace_with("\n")

    def convert(element: Any) -> str:
        if element.name is None:
            return _escape_inline(re.sub(r"[ \t\n]+", " ", mask(element.get_text())))
        if element.name == "table":
            return f"{convert(element.caption) if element.caption else ''}\n\n{_convert_table(element, mask)}\n\n"
        if element.name == "pre":
            return f"\n\n{format_code_block(mask(element.get_text()))}\n\n"
        if element.name == "img":
            return f"![]({element.get('src', '')})"
        text = "".join(map(convert, element.children))
        return f"\n\n{text.strip()}\n\n" if re.fullmatch(r"div|p|li|section|caption|h\d", element.name) else text

    return convert(page).strip()


def _read_table_rows(table: Any) -> list[list[str]]:
    """Return the text of each cell. Markdown has no merged cells, so the labels of a MultiIndex are repeated."""
    rows = table.find_all("tr")
    grid: dict[tuple[int, int], str] = {}
    for y, row in enumerate(rows):
        x = 0
        for cell in row.find_all(["th", "td"], recursive=False):
            while (y, x) in grid:
                x += 1
            for down, right in itertools.product(*(range(int(cell.get(span, 1))) for span in ("rowspan", "colspan"))):
                grid[y + down, x + right] = cell.get_text().replace("\N{NO-BREAK SPACE}", " ").rstrip()
    width = max((x + 1 for _, x in grid), default=0)
    return [[grid.get((y, x), "") for x in range(width)] for y in range(len(rows))]


def _convert_table(table: Any, mask: Callable[[str], str]) -> str:
    if not any(rows := _read_table_rows(table)):
        return ""
    header_rows = len(table.select("thead tr")) or 1
    index_levels = len(table.select("tbody tr:first-child th"))
    header = [
        labels[-1] if x < index_levels else " / ".join(filter(None, labels))
        for x, labels in enumerate(zip(*rows[:header_rows], strict=True))
    ]
    if not (body := rows[header_rows:]):
        return escape_markdown(mask(f"No rows ({', '.join(filter(None, header))})."))
    if header[1:] and not header[0] and all(row[0] == str(number) for number, row in enumerate(body)):
        header, body = header[1:], [row[1:] for row in body]  # pandas' default index
    if header == ["QUERY PLAN"]:
        return format_code_block(mask("\n".join(row[0] for row in body)))
    for row, (x, label) in itertools.product(body, enumerate(header)):
        if SECRET_LABEL.fullmatch(label) or (x and SECRET_LABEL.fullmatch(row[0])):
            row[x] = MASK
    lines = [[escape_markdown(mask(text)) for text in row] for row in (header, *body)]
    numeric = [all(re.fullmatch(r"[-+\d.,e]*|NaN|<NA>", text) for text in column) for column in zip(*body, strict=True)]
    lines.insert(1, ["--:" if is_numeric else "---" for is_numeric in numeric])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)

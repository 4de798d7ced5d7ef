"""Escaping of plain text for Markdown as GitHub renders it, and the code spans of labkit's sentences."""

import re

from markdown_it import MarkdownIt

_CODE_SPAN_PARSER = MarkdownIt("zero").enable("backticks")
_SYNTAX = re.compile(r"[\\`*|$~\[\]<]|(?<![^\W_])_|_(?![^\W_])|&(?=#?\w+;)|^ *[#>]|^ *[-+=](?!\w)|#$|^ *\d+[.)](?!\S)")


def escape_markdown(text: str) -> str:
    """Escape text for a paragraph or a table cell, keeping its line breaks."""
    text = _SYNTAX.sub(lambda match: f"{match[0][:-1]}\\{match[0][-1]}", text)
    # GitHub shows the backslashes of a bare URL, unless it does not recognise the URL.
    text = re.sub(r"(:(?=//)|(?<=www)\.)(?=\S*\\)", r"\\\1", text)
    if text.count("$") > 1:  # GitHub typesets a formula even between escaped dollar signs
        text = text.replace(r"\$", r"<span>\$</span>")
    return re.sub(r"\r\n?|\n", "<br>", text)


def format_code_span(text: str) -> str:
    """Put any text between backticks, with more of them than it contains in a row. A line break becomes a space."""
    text = re.sub(r"\r\n?|\n", " ", text)
    delimiter = max(["", *re.findall("`+", text)], key=len) + "`"
    touches_delimiter = text.startswith("`") or text.endswith("`")
    loses_spaces = text.startswith(" ") and text.endswith(" ") and text.strip(" ")  # Markdown strips one at each end
    padding = " " if touches_delimiter or loses_spaces else ""
    return f"{delimiter}{padding}{text}{padding}{delimiter}" if text else ""


def split_code_spans(sentence: str) -> list[tuple[str, bool]]:
    """Return the parts of a sentence, each with whether it is a code span. Other syntax of Markdown stays text."""
    (inline,) = _CODE_SPAN_PARSER.parseInline(sentence)
    return [(token.content, token.type == "code_inline") for token in inline.children or ()]

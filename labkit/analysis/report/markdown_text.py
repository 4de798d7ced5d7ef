"""Escaping of plain text for Markdown as GitHub renders it."""

import re

_SYNTAX = re.compile(r"[\\`*|$~\[\]<]|(?<![^\W_])_|_(?![^\W_])|&(?=#?\w+;)|^ *[#>]|^ *[-+=](?!\w)|#$|^ *\d+[.)](?!\S)")


def escape_markdown(text: str) -> str:
    """Escape text for a paragraph or a table cell, keeping its line breaks."""
    text = _SYNTAX.sub(lambda match: f"{match[0][:-1]}\\{match[0][-1]}", text)
    # GitHub shows the backslashes of a bare URL, unless it does not recognise the URL.
    text = re.sub(r"(:(?=//)|(?<=www)\.)(?=\S*\\)", r"\\\1", text)
    if text.count("$") > 1:  # GitHub typesets a formula even between escaped dollar signs
        text = text.replace(r"\$", r"<span>\$</span>")
    return re.sub(r"\r\n?|\n", "<br>", text)

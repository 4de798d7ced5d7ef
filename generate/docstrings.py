"""Converts labkit's docstrings to Markdown that GitHub and the static site render alike."""

import re
import textwrap

from generate.markdown import format_table

_SECTION_TITLE = re.compile(r"(\w+):\n(?= {4})")
_NAME = r"\*{0,2}[a-z_]\w*"
_NAMES = rf"{_NAME}(?: \([^)]*\))?(?:, {_NAME}(?: \([^)]*\))?)*"
_ENTRY = re.compile(rf"(?m)^({_NAMES})( and the other [\w ]+)?: ")
"""The start of an argument's or a column's description, such as `host, port: ` or `cpu_percent (of one core): `."""


def convert_to_markdown(docstring: str) -> str:
    """Convert a dedented docstring. Indented paragraphs become examples, and `name: text` lines become lists."""
    markdown = "\n\n".join(map(_convert_paragraph, re.split(r"\n{2,}", docstring)))
    return markdown.replace("```\n\n```python\n", "\n")  # rejoin an example that has an empty line


def _convert_paragraph(paragraph: str) -> str:
    if paragraph.startswith("    "):
        return f"```python\n{textwrap.dedent(paragraph)}\n```"
    if section := _SECTION_TITLE.match(paragraph):
        title = "Arguments" if section[1] == "Args" else section[1]
        return f"{title}:\n\n{_convert_paragraph(textwrap.dedent(paragraph[section.end() :]))}"
    if re.match(r"[= ]+\noption {2,}default {2,}meaning\n", paragraph):
        return _convert_option_table(paragraph)
    if paragraph.startswith("- "):
        return "\n".join(map(_convert_prose, re.split(r"\n(?=- )", paragraph)))
    if _ENTRY.match(paragraph):
        entries = _ENTRY.sub(_format_entry_start, paragraph).split("\n\n")
        return "\n".join(_convert_prose(entry) for entry in entries if entry)
    return _convert_prose(re.sub(r"::$", ":", paragraph))


def _convert_option_table(table: str) -> str:
    """Convert a simple table of reStructuredText, without its borders. An indented line continues the last column."""
    _, head, _, *rows, _ = (re.split(" {2,}", row, maxsplit=2) for row in re.split(r"\n(?! )", table))
    return format_table(head, [(f"`{name}`", f"`{default}`", _convert_prose(text)) for name, default, text in rows])


def _format_entry_start(entry: re.Match[str]) -> str:
    names = re.sub(rf"(^|, )({_NAME})", r"\1`\2`", entry[1])
    return f"\n\n- {names}{entry[2] or ''}: "


def _convert_prose(text: str) -> str:
    """Join the lines. Outside code spans, escape Markdown's special characters and link the manual's pages."""
    parts = re.split(r"(`[^`]*`)", " ".join(text.split()))
    escaped = (re.sub(r"[\\*<$]", r"\\\g<0>", part) for part in parts[::2])
    parts[::2] = [re.sub(r"docs/((\w+\.md)(?:#[\w-]+)?)", r"[\2](\1)", part) for part in escaped]
    return "".join(parts)

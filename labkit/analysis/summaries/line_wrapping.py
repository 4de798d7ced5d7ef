"""Wrapping and truncation of text to the width of a terminal."""

import textwrap

TERMINAL_WIDTH = 100


def wrap_lines(text: str, width: int, indent: str = "") -> list[str]:
    """Wrap text into lines without breaking a percentage, a confidence interval or a hyphenated name."""
    lines = textwrap.wrap(
        text.replace(" %", "\0%").replace(" … ", "\0…\0"), width, subsequent_indent=indent, break_on_hyphens=False
    )
    return [line.replace("\0", " ") for line in lines]


def truncate(text: str, width: int) -> str:
    """Truncate text to one line of at most `width` characters, at a word boundary: a partial number would mislead."""
    line = " ".join(text.split())
    if len(line) <= width:
        return line
    prefix = line[:width].rpartition(" ")[0].rstrip(" ,;:(…")
    return f"{prefix if len(prefix) >= width // 2 else line[: width - 1]}…"

"""Markdown formatting for generated text."""

from collections.abc import Iterable, Sequence


def format_table(head: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Format a Markdown table."""
    first, *others = (f"| {' | '.join(map(str, row))} |" for row in (head, *rows))
    return "\n".join([first, "|" + "---|" * len(head), *others])


def join_words(words: Sequence[str], last: str = "and") -> str:
    """Join words as `a, b and c`."""
    return f"{', '.join(words[:-1])} {last} {words[-1]}" if len(words) > 1 else words[0]


def format_heading_link(text: str, heading: str) -> str:
    """Format a link to a heading on the same page."""
    return f"[{text}](#{heading.lower().replace('.', '').replace(' ', '-')})"

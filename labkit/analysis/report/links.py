"""The links of a notebook in its report: one page that may lie anywhere, so each leads to a place in it, or to none."""

from __future__ import annotations

import re

from labkit._internal import paths

# [text](place), where the place is no address and no heading of the page itself.
_LINK = re.compile(r"\[([^\]]+)\]\((?!https?://|#)([^)#\s]*)(?:#([^)\s]+))?\)")
_ANY_OF_OURS = re.compile(r"\[([^\]]+)\]\((?!https?://)[^)\s]*\)")
_GLOSSARY = "glossary.md"


def inward(texts: list[str]) -> tuple[list[str], str]:
    """The texts of a notebook's cells as a report has them, and the glossary that it ends with, empty without terms.

    A term links to its explanation on the page. A link to another file becomes plain text.
    """
    known, used = terms(), set[str]()

    def turned(link: re.Match[str]) -> str:
        words, place, heading = link.groups()
        if not place.endswith(_GLOSSARY) or heading not in known:
            return words
        used.add(heading)
        return f"[{words}](#term-{heading})"

    turned_texts = [_LINK.sub(turned, text) for text in texts]
    lines = [f'<a id="term-{each}"></a>**{name}**: {said}' for each, (name, said) in known.items() if each in used]
    return turned_texts, "\n\n".join(["## Terms", *lines]) if lines else ""


def terms() -> dict[str, tuple[str, str]]:
    """docs/glossary.md: by the heading's name in links, the term and what is said of it, without further links."""
    page = (paths.docs() / _GLOSSARY).read_text(encoding="utf-8")
    found = {}
    for section in re.split(r"(?m)^## ", page)[1:]:
        name, said = section.split("\n", 1)
        text = re.sub(r"<a id=.*?></a>", "", said).strip()
        found[name.lower().replace(" ", "-").replace("'", "")] = (name, _ANY_OF_OURS.sub(r"\1", text))
    return found

"""The pages that the project has anyway: README, docs and what they link to, laid out for Sphinx as they lie here."""

from __future__ import annotations

import html
import re
import shutil
from collections.abc import Mapping
from pathlib import Path

from labkit._internal import paths
from labkit.course import outline

_LINK = re.compile(r"\]\(([^)#\s]+)(?:#[^)]*)?\)")
_CODE = re.compile(r"(?<!`)`([^`\n]+)`(?!`)")
_START = "README.md"


def lay_out(source: Path) -> list[str]:
    """Copy every page and every file that a page links to; returns the pages, in the order in which README leads there.

    Notebooks are among them, and not copied. README becomes `index.md`.
    """
    docs = sorted(path.relative_to(paths.home()).as_posix() for path in (paths.home() / "docs").glob("*.md"))
    notebooks = [path.relative_to(paths.home()).as_posix() for path in (*outline.labs(), *outline.notebooks())]
    waiting, pages = [_START, *docs, *notebooks], []
    while waiting:
        name = waiting.pop(0)
        original = _original(name)
        if name in pages or original is None:
            continue
        if original.suffix in (".md", ".ipynb"):
            pages.append(name)
            links = _LINK.findall(original.read_text(encoding="utf-8"))
            linked = [each for link in links if "://" not in link and (each := _from_home(original, link))]
            # README leads to the first lesson, which lists all others in their order: that of their pages too.
            waiting = [*waiting, *linked] if original.parent.name == "docs" else [*linked, *waiting]
        if original.suffix == ".ipynb":
            continue
        copy = source / ("index.md" if name == _START else name)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(original, copy)
    return pages[1:]


def link_reports(source: Path, reports: Mapping[str, str]) -> None:
    """Wherever a page names a recorded run, lead to its report. `reports`: id -> page, as seen from the first page."""
    for page in source.rglob("*.md"):
        up = "../" * (len(page.relative_to(source).parts) - 1)

        def linked(code: re.Match[str], up: str = up) -> str:
            report = next((there for run, there in reports.items() if run in code[1]), None)
            return f'<a href="{up}{report}"><code>{html.escape(code[1])}</code></a>' if report else code[0]

        page.write_text(_CODE.sub(linked, page.read_text(encoding="utf-8")), encoding="utf-8")


def raw_html(inside: str) -> str:
    """HTML as a block of MyST's Markdown, on lines of its own. Nothing inside ends it: its fence is longer than any."""
    fence = "`" * max([3, *(len(each) + 1 for each in re.findall("`+", inside))])
    return f"\n{fence}{{raw}} html\n{inside.strip()}\n{fence}\n"


def _original(name: str) -> Path | None:
    """The file of that name in the project; code of an installed labkit lies beside its other files. None: no file."""
    places = [paths.home() / name, paths.PACKAGE.parent / name]
    return next((place for place in places if place.is_file()), None)


def _from_home(page: Path, link: str) -> str:
    there = (page.parent / link).resolve()
    return there.relative_to(paths.home()).as_posix() if there.is_relative_to(paths.home()) else ""

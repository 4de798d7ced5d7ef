"""Copies the README, the docs and the files that they link to into Sphinx's source folder, keeping their paths."""

import html
import re
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path

from labkit._internal import paths
from labkit.course import outline
from labkit.labs import lab_notebooks

_LINK = re.compile(r"\]\(([^)#\s]+)(?:#[^)]*)?\)")
_INLINE_CODE = re.compile(r"(?<!`)`([^`\n]+)`(?!`)")
_HTML_ANCHOR = re.compile(r'^<a id="([\w-]+)"[^>]*></a>$', re.MULTILINE)
_README = "README.md"
_MANUAL_INDEX = "docs/README.md"


def copy_pages(source: Path) -> list[str]:
    """Copy all pages and linked files to `source`. Return the pages in the order that the README's links reach them.

    Notebooks are listed but not copied. The README becomes `index.md`.
    """
    root = paths.project_folder()
    docs = sorted(path.relative_to(root).as_posix() for path in (root / "docs").glob("*.md"))
    notebook_paths = [*lab_notebooks.list_lab_notebooks(), *outline.list_lesson_notebooks()]
    notebooks = [path.relative_to(root).as_posix() for path in notebook_paths]
    pending, pages = [_README, *docs, *notebooks], []
    while pending:
        name = pending.pop(0)
        original = _find_project_file(name)
        if name in pages or original is None:
            continue
        if original.suffix in (".md", ".ipynb"):
            pages.append(name)
            links = _LINK.findall(original.read_text(encoding="utf-8"))
            linked = [target for link in links if "://" not in link and (target := _resolve_link(original, link))]
            # Keep `pages` in reading order by following links depth-first: the README links to the first lesson, which
            # lists the others in course order. Links from pages in docs/ go to the end of the queue instead.
            pending = [*pending, *linked] if original.parent.name == "docs" else [*linked, *pending]
        if original.suffix == ".ipynb":
            continue
        copy = source / ("index.md" if name == _README else name)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if original.suffix == ".md":
            # MyST resolves no link to an HTML anchor, such as that of a hand-in's chapter, so make it a MyST target.
            copy.write_text(_HTML_ANCHOR.sub(r"(\1)=", _redirect_readme_links(original)), encoding="utf-8")
        else:
            shutil.copyfile(original, copy)
    return pages[1:]


def _redirect_readme_links(page: Path) -> str:
    """Return a page's text, with its links to the project's README pointed at `index.md`."""

    def redirect(link: re.Match[str]) -> str:
        return link[0].replace(_README, "index.md", 1) if _resolve_link(page, link[1]) == _README else link[0]

    return _LINK.sub(redirect, page.read_text(encoding="utf-8"))


def sort_manual_pages(pages: Sequence[str]) -> list[str]:
    """Sort pages as the manual's index lists them, with the index first, and the pages that it does not list last."""
    index = paths.project_folder() / _MANUAL_INDEX
    listed = [_MANUAL_INDEX, *(_resolve_link(index, link) for link in _LINK.findall(index.read_text(encoding="utf-8")))]
    return [page for page in dict.fromkeys([*listed, *pages]) if page in pages]


def link_run_ids_to_reports(source: Path, reports: Mapping[str, str]) -> None:
    """Link each mention of a sample run to its report. `reports` maps run IDs to URLs relative to the index."""
    for page in source.rglob("*.md"):
        up = "../" * (len(page.relative_to(source).parts) - 1)

        def link_if_sample_run(code: re.Match[str], up: str = up) -> str:
            report = next((target for run, target in reports.items() if run in code[1]), None)
            return f'<a href="{up}{report}"><code>{html.escape(code[1])}</code></a>' if report else code[0]

        page.write_text(_INLINE_CODE.sub(link_if_sample_run, page.read_text(encoding="utf-8")), encoding="utf-8")


def wrap_in_raw_html_block(content: str) -> str:
    """Wrap HTML in a MyST raw block whose fence is longer than any run of backticks in the HTML."""
    fence = "`" * max([3, *(len(backticks) + 1 for backticks in re.findall("`+", content))])
    return f"\n{fence}{{raw}} html\n{content.strip()}\n{fence}\n"


def _find_project_file(name: str) -> Path | None:
    """Return the project file with this relative path, or None.

    Search the project folder and then the package's parent folder, where an installed labkit keeps its code.
    """
    places = [paths.project_folder() / name, paths.PACKAGE.parent / name]
    return next((place for place in places if place.is_file()), None)


def _resolve_link(page: Path, link: str) -> str:
    """Resolve a page's link to a path relative to the project root. Return an empty string if it points outside."""
    root, target = paths.project_folder(), (page.parent / link).resolve()
    return target.relative_to(root).as_posix() if target.is_relative_to(root) else ""

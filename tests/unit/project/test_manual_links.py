"""Every link in and into the manual resolves, and its lists of pages, commands, presets and names are complete."""

import ast
import re
from pathlib import Path

import click
import pytest
from fixtures import manual_pages
from fixtures.manual_pages import ROOT

import labkit
from labkit.cli import main
from labkit.managers.manager_metadata import MANAGER_DECLARATIONS

FOLDERS = [".ci", "benchmarks", "configs", "docs", "examples", "generate", "labkit", "notebooks", "pytest_labkit"]
FOLDERS += [".github", "slim", "tests"]
SOURCE_SUFFIXES = {"", ".cfg", ".conf", ".ini", ".ipynb", ".j2", ".js", ".md", ".py", ".pyi", ".sh", ".sql", ".toml"}
SOURCE_SUFFIXES |= {".html", ".yaml", ".yml"}


def list_files() -> list[Path]:
    """List the project's text files, without hidden files, caches and the records of past releases."""
    files = [*ROOT.iterdir(), *(ROOT / "data").glob("*.md")]
    files += [file for folder in FOLDERS for file in (ROOT / folder).rglob("*")]
    return sorted(
        file
        for file in files
        if file.suffix in SOURCE_SUFFIXES
        and file.is_file()
        and not file.is_symlink()
        and not re.search(r"(^|/)\.(?!ci/|github/|pre-commit)|^tests/releases/.+/", file.relative_to(ROOT).as_posix())
    )


def resolves(link: str, folder: Path, own_file: Path) -> bool:
    """Return whether the link's file exists relative to `folder`, and has the link's anchor."""
    name, _, anchor = link.partition("#")
    target = folder / name if name else own_file
    if not anchor or target.suffix not in {".md", ".ipynb"}:
        return target.exists()
    return target.exists() and anchor in manual_pages.read_anchors(target)


@pytest.mark.slow
def test_relative_links_in_pages_and_notebooks_resolve() -> None:
    broken = []
    for file in (file for file in list_files() if file.suffix in {".md", ".ipynb"}):
        # The Markdown files of the package are templates, which are shown in the notebooks.
        folder = ROOT / "notebooks" if file.is_relative_to(ROOT / "labkit") else file.parent
        relative = (link for link in manual_pages.read_links(file) if not re.match(r"\w+:", link))
        broken += [f"{file.relative_to(ROOT)}: {link}" for link in relative if not resolves(link, folder, file)]
    assert not broken, "\n".join(broken)


@pytest.mark.slow
def test_pages_mentioned_in_source_and_configuration_exist() -> None:
    broken = []
    for file in list_files():
        text = re.sub(r"\w+://\S+", "", file.read_text(encoding="utf-8", errors="replace"))
        mentioned = sorted(set(re.findall(r"\bdocs/[\w-]+\.md(?:#[\w-]+)?", text)))
        broken += [f"{file.relative_to(ROOT)}: {link}" for link in mentioned if not resolves(link, ROOT, file)]
    assert not broken, "\n".join(broken)


def looks_like_python(code: str) -> bool:
    """Return whether the code has a typical Python line, or else is valid Python with a call."""
    if re.search(r"(?m)^\s*(>>> |import \w|from \S+ import |def \w+\(|(\w+ = |with )?labkit\.[\w.]+\()", code):
        return True
    try:
        return any(isinstance(node, ast.Call) for node in ast.walk(ast.parse(code)))
    except SyntaxError:
        return False


@pytest.mark.parametrize("page", manual_pages.PAGES, ids=lambda page: page.stem)
def test_every_python_example_has_a_python_fence(page: Path) -> None:
    """tests/cluster/project/test_manual_examples.py runs only the blocks whose language is exactly `python`."""
    others = [(language, code) for language, code in manual_pages.read_code_blocks(page) if language != "python"]
    assert [language for language, _ in others if re.match(r"(?i)i?py", language)] == []
    assert [code for language, code in others if not language and looks_like_python(code)] == []


def test_index_links_to_every_docs_page() -> None:
    assert "docs/README.md" in manual_pages.read_links(ROOT / "README.md")
    linked = {link.partition("#")[0] for link in manual_pages.read_links(ROOT / "docs/README.md")}
    assert [page.name for page in manual_pages.DOCS if page.name not in linked] == ["README.md"]


def test_commands_page_lists_every_cli_command() -> None:
    page = (ROOT / "docs" / "commands.md").read_text(encoding="utf-8")
    blocks = "\n".join(code for _, code in manual_pages.read_code_blocks(ROOT / "docs" / "commands.md"))
    listed = {*re.findall(r"`labkit ([a-z-]+)", page), *re.findall(r"(?m)^labkit ([a-z]+)", blocks)}
    assert listed == set(main.list_commands(click.Context(main)))


def test_managers_page_lists_the_declared_presets() -> None:
    page = (ROOT / "docs" / "managers.md").read_text(encoding="utf-8")
    for manager in (each for each in MANAGER_DECLARATIONS.values() if each.name != "external"):
        for name, preset in manager.presets.items():
            timings = ", ".join(f"{timing} {value}" for timing, value in preset.timings.items())
            assert f"| {manager.title} | `{name}` | {timings} |" in page
            for least, most in preset.promises.values():
                assert f"| {least:g} … {most:g} |" in page


def test_python_page_lists_every_name_that_dir_shows() -> None:
    page = (ROOT / "docs" / "python.md").read_text(encoding="utf-8")
    assert [name for name in dir(labkit) if not re.search(rf"`{name}`|labkit\.{name}\b", page)] == []

"""The README, manual and notebooks of a release: their text, and the labkit names that their code uses."""

import ast
import contextlib
import functools
import json
import re
import textwrap
from collections.abc import Iterator, Mapping
from pathlib import Path

import labkit

HOME = Path(labkit.__file__).resolve().parents[1]
"""The checkout of the labkit that is installed here."""
SAMPLES = HOME / "data" / "sample"


@functools.cache
def pages() -> Mapping[str, str]:
    """Map the path of each manual page to its text, and that of each notebook to its code."""
    manual = ["README.md", "data/README.md", *(f"docs/{page.name}" for page in (HOME / "docs").glob("*.md"))]
    every = {page: (HOME / page).read_text(encoding="utf-8") for page in manual}
    notebooks = [*HOME.glob("notebooks/*.ipynb"), *HOME.glob("notebooks/labs/*.ipynb")]
    return every | {file.relative_to(HOME).as_posix(): _code(file) for file in notebooks}


def _code(notebook: Path) -> str:
    cells = json.loads(notebook.read_text(encoding="utf-8"))["cells"]
    return "\n\n".join("".join(cell["source"]) for cell in cells if cell["cell_type"] == "code")


@functools.cache
def attributes() -> frozenset[str]:
    """Return every word that follows a dot in the documentation, such as `blocks` in `run.blocks`."""
    return frozenset(re.findall(r"\.(\w+)", "\n".join(pages().values())))


def names() -> set[str]:
    """Return the qualified labkit names that notebooks and the manual use, such as `labkit.frames.rounds`."""
    return {name for text in pages().values() for code in _python(text) for name in _taken(code)}


def _python(text: str) -> Iterator[ast.Module]:
    """Parse a notebook's code, or the Python blocks of a page. Its fenced blocks form one program."""
    fenced = [textwrap.dedent(part) for part in re.findall(r"(?ms)^ *```python\n(.*?)^ *```", text)]
    indented = [textwrap.dedent(part) for part in re.findall(r"(?m)(?:^(?:    .*)?\n)+", text)]
    for part in (text, "\n".join(fenced), *fenced, *indented):
        if "import labkit" in part or "from labkit" in part:
            with contextlib.suppress(SyntaxError):  # shell commands or prose
                yield ast.parse(part)


def _taken(code: ast.Module) -> set[str]:
    known: dict[str, str] = {}
    for node in ast.walk(code):
        if isinstance(node, ast.Import):
            known |= {alias.asname or "labkit": alias.name for alias in node.names if alias.name == "labkit"}
        elif isinstance(node, ast.ImportFrom) and f"{node.module}.".startswith("labkit."):
            known |= {alias.asname or alias.name: f"{node.module}.{alias.name}" for alias in node.names}

    def full(node: ast.AST) -> str:
        if isinstance(node, ast.Name):
            return known.get(node.id, "")
        inner = full(node.value) if isinstance(node, ast.Attribute) else ""
        return f"{inner}.{node.attr}" if inner else ""  # type: ignore[attr-defined]

    return {name for node in ast.walk(code) if (name := full(node)).count(".") > 0}

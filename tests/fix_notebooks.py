"""Helpers that execute cells in this process and inspect the outputs of executed notebooks."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from labkit.analysis.report.html_embedding import min_figure_width

if TYPE_CHECKING:
    import nbformat

Jupyter = Callable[..., str]


@pytest.fixture
def jupyter(capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Jupyter]:
    """Yield a function that executes cells in order and returns the output of the last one."""
    from IPython.core.interactiveshell import InteractiveShell  # slow to load, and few tests need it
    from traitlets.config import Config

    monkeypatch.setenv("IPYTHONDIR", str(tmp_path))
    shell = InteractiveShell.instance(colors="nocolor", config=Config({"HistoryManager": {"enabled": False}}))

    def execute(*cells: str) -> str:
        for cell in cells:
            capsys.readouterr()
            shell.run_cell(cell, store_history=True)
        return "".join(capsys.readouterr())

    yield execute
    shell.restore_sys_module_state()
    InteractiveShell.clear_instance()


def figures(document: nbformat.NotebookNode) -> list[nbformat.NotebookNode]:
    """Return the SVG outputs of a notebook, in order."""
    return [
        output
        for cell in document.cells
        for output in cell.get("outputs", [])
        if "image/svg+xml" in output.get("data", {})
    ]


def smallest_px(svg: str, page_px: int) -> float:
    """Return the size of a figure's smallest text in a report of the given width."""
    found = re.search(r'width="([\d.]+)pt"', svg)
    assert found
    shown = max(page_px, min_figure_width(svg)) / float(found[1])
    return shown * min(float(size) for size in re.findall(r"font(?:-size)?: ?(?:bold |italic )?([\d.]+)px", svg))

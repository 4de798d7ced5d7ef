"""Report templates: Markdown with Python code blocks, turned into a notebook and executed in this process.

No Jupyter kernel is used: it is slow to start, and other users of the machine could read its ports.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from labkit._internal.remedies import advice
from labkit.analysis.report import executed
from labkit.analysis.report.cells import Cells, runs_in
from labkit.analysis.report.executed import Executed
from labkit.errors import LabkitError, RunError

NotebookCell = dict[str, Any]

COMPARISON = Path(__file__).with_name("comparison.md")
"""The template that compares the runs `a` with the runs `b`."""
_CODE_BLOCK = re.compile(r"(?ms)^```python\n(.*?)\n```$")
_KERNEL = {"name": "python3", "display_name": "Python 3", "language": "python"}


def read_cells(template: Path) -> list[NotebookCell]:
    """Split a template into notebook cells: one per code block, and a new text cell at each `##` heading."""
    parts: list[tuple[str, str]] = []
    for index, part in enumerate(_CODE_BLOCK.split(template.read_text(encoding="utf-8"))):
        if index % 2:
            parts.append(("code", part))
        else:
            parts += [("markdown", text.strip()) for text in re.split(r"(?m)^(?=## )", part) if text.strip()]
    return [_cell(f"report-{number}", *part) for number, part in enumerate(parts)]


def run_notebook(template: Path, question: str, parameters: Sequence[Mapping[str, Any]] = ()) -> dict[str, Any]:
    """Build the notebook that reports the run `run_id`. `parameters` are the rows of `Parameters.table()`."""
    lines = [f"{row['name']} = {row['default']!r}  # {row['meaning']}" for row in parameters]
    defaults = "\n".join(["The parameters with their defaults:", "", "```python", *lines, "```"])
    listing = [_cell("defaults", "markdown", defaults, "parameters")] if lines else []
    return _notebook(question, "run = labkit.open_run(run_id)\nrun", [*listing, *read_cells(template)])


def comparison_notebook() -> dict[str, Any]:
    """Build the notebook that compares `runs_a` with `runs_b`."""
    setup = "a, b = labkit.compare.sides(runs_a, runs_b)"
    return _notebook("What differs between two runs?", setup, read_cells(COMPARISON))


def execute(notebook: dict[str, Any], parameters: Mapping[str, Any], output: Path) -> Executed:
    """Execute a notebook in place and write it to `output`. A parameter may be a Run or a list of runs.

    Raises the LabkitError that a cell raised, and RunError for any other exception in a cell. The notebook is written
    in both cases, with the traceback in the cell that failed.
    """
    cells = Cells([run for value in parameters.values() for run in runs_in(value)])
    _inject_parameters(notebook["cells"], parameters)
    try:
        for cell in notebook["cells"]:
            cells.execute(cell)
    except Exception as error:
        if cells.failed is None:
            raise
        remedies = []
        with contextlib.suppress(OSError, RunError):  # as on a full disk: the cell's error says more
            executed.write(notebook, output)
            remedies.append(advice(f"see the executed notebook, {output}"))
        if isinstance(error, LabkitError):
            error.remedies = (*error.remedies, *remedies)
            raise
        reason = f"cell {cells.number} of the report: {type(error).__name__}: {error}"
        traceback = [] if remedies else cells.failed["traceback"]
        raise RunError("\n".join([reason, *traceback]), remedy=remedies) from error
    executed.write(notebook, output)
    return Executed(notebook, output, executed.displayed(notebook))


def _notebook(title: str, setup: str, body: Sequence[NotebookCell]) -> dict[str, Any]:
    head = [_cell("title", "markdown", f"# {title}"), _cell("setup", "code", f"import labkit\n\n{setup}", "shown")]
    return {"cells": [*head, *body], "metadata": {"kernelspec": dict(_KERNEL)}, "nbformat": 4, "nbformat_minor": 5}


def _cell(cell_id: str, cell_type: str, source: str, tag: str = "") -> NotebookCell:
    cell = {"id": cell_id, "cell_type": cell_type, "source": source, "metadata": {"tags": [tag]} if tag else {}}
    return {**cell, "outputs": [], "execution_count": None} if cell_type == "code" else cell


def _inject_parameters(cells: list[NotebookCell], parameters: Mapping[str, Any]) -> None:
    """Add a cell that sets the parameters, as papermill does: after the parameter cell, or else before all code."""
    plain = {name: ",".join(str(run.path) for run in runs_in(value)) or value for name, value in parameters.items()}
    source = "".join(["# Parameters\n", *(f"{name} = {value!r}\n" for name, value in plain.items())])
    code = [index for index, cell in enumerate(cells) if cell["cell_type"] == "code"]
    place = next((index + 1 for index in code if "parameters" in executed.tags(cells[index])), code[0])
    cells.insert(place, _cell("injected-parameters", "code", source, "injected-parameters"))

"""Report templates: Markdown with Python code blocks, turned into a notebook and executed in this process.

No Jupyter kernel is used: it is slow to start, and other users of the machine could read its ports.
"""

import ast
import contextlib
import io
import linecache
import re
import traceback
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pandas as pd

from labkit._internal import notebook_context
from labkit._internal.remedies import make_text_remedy
from labkit.analysis.html_charts import Chart
from labkit.analysis.report import notebook_json
from labkit.analysis.report.notebook_json import ExecutedNotebook
from labkit.errors import LabkitError, RunError
from labkit.results.store import Run

NotebookCell = dict[str, Any]

COMPARISON_TEMPLATE = Path(__file__).with_name("comparison.md")
"""The template that compares the runs `a` with the runs `b`."""
_CODE_BLOCK = re.compile(r"(?ms)^```python\n(.*?)\n```$")
_NOTEBOOK_PARAMETERS = ("run_id", "fail_if")  # these control a notebook, and mean nothing to the reader of a page
_KERNEL = {"name": "python3", "display_name": "Python 3", "language": "python"}
_REPRESENTATIONS = {"text/html": "_repr_html_", "text/markdown": "_repr_markdown_", "image/svg+xml": "_repr_svg_"}


def read_template_cells(template: Path) -> list[NotebookCell]:
    """Split a template into notebook cells: one per code block, and a new text cell at each `##` heading."""
    parts: list[tuple[str, str]] = []
    for index, part in enumerate(_CODE_BLOCK.split(template.read_text(encoding="utf-8"))):
        if index % 2:
            parts.append(("code", part))
        else:
            parts += [("markdown", text.strip()) for text in re.split(r"(?m)^(?=## )", part) if text.strip()]
    return [_build_cell(f"report-{number}", *part) for number, part in enumerate(parts)]


def build_run_notebook(template: Path, question: str, parameters: Sequence[Mapping[str, Any]] = ()) -> dict[str, Any]:
    """Build the notebook that reports the run `run_id`. `parameters` are the rows of `Parameters.table()`."""
    shown = [row for row in parameters if row["name"] not in _NOTEBOOK_PARAMETERS]
    lines = [f"{row['name']} = {row['default']!r}  # {row['meaning']}" for row in shown]
    defaults = "\n".join(["The parameters with their defaults:", "", "```python", *lines, "```"])
    listing = [_build_cell("defaults", "markdown", defaults, "parameters")] if lines else []
    return _build_notebook(question, "run = labkit.open_run(run_id)\nrun", [*listing, *read_template_cells(template)])


def build_comparison_notebook() -> dict[str, Any]:
    """Build the notebook that compares `runs_a` with `runs_b`."""
    setup = "a, b = labkit.compare.sides(runs_a, runs_b)"
    return _build_notebook("What differs between two runs?", setup, read_template_cells(COMPARISON_TEMPLATE))


def execute_notebook(notebook: dict[str, Any], parameters: Mapping[str, Any], output: Path) -> ExecutedNotebook:
    """Execute a notebook in place and write it to `output`. A parameter may be a Run or a list of runs.

    Raises the LabkitError that a cell raised, and RunError for any other exception in a cell. The notebook is written
    in both cases, with the traceback in the cell that failed.
    """
    executor = CellExecutor([run for value in parameters.values() for run in to_run_list(value)])
    _inject_parameters(notebook["cells"], parameters)
    try:
        for cell in notebook["cells"]:
            executor.execute(cell)
    except Exception as error:
        if executor.failed is None:
            raise
        remedies = []
        with contextlib.suppress(OSError, RunError):  # a failure to save must not hide the cell's error
            notebook_json.write_notebook(notebook, output)
            remedies.append(make_text_remedy(f"see the executed notebook, {output}"))
        if isinstance(error, LabkitError):
            error.remedies = (*error.remedies, *remedies)
            raise
        reason = f"cell {executor.number} of the report: {type(error).__name__}: {error}"
        traceback = [] if remedies else executor.failed["traceback"]
        raise RunError("\n".join([reason, *traceback]), remedy=remedies) from error
    notebook_json.write_notebook(notebook, output)
    return ExecutedNotebook(notebook, output, notebook_json.find_displayed_run(notebook))


def _build_notebook(title: str, setup: str, body: Sequence[NotebookCell]) -> dict[str, Any]:
    head = [
        _build_cell("title", "markdown", f"# {title}"),
        _build_cell("setup", "code", f"import labkit\n\n{setup}", "shown"),
    ]
    return {"cells": [*head, *body], "metadata": {"kernelspec": dict(_KERNEL)}, "nbformat": 4, "nbformat_minor": 5}


def _build_cell(cell_id: str, cell_type: str, source: str, tag: str = "") -> NotebookCell:
    cell = {"id": cell_id, "cell_type": cell_type, "source": source, "metadata": {"tags": [tag]} if tag else {}}
    return {**cell, "outputs": [], "execution_count": None} if cell_type == "code" else cell


def _inject_parameters(cells: list[NotebookCell], parameters: Mapping[str, Any]) -> None:
    """Add a cell that sets the parameters, as papermill does: after the parameter cell, or else before all code."""
    plain = {name: ",".join(str(run.path) for run in to_run_list(value)) or value for name, value in parameters.items()}
    source = "".join(["# Parameters\n", *(f"{name} = {value!r}\n" for name, value in plain.items())])
    code = [index for index, cell in enumerate(cells) if cell["cell_type"] == "code"]
    position = next((index + 1 for index in code if "parameters" in notebook_json.get_cell_tags(cells[index])), code[0])
    cells.insert(position, _build_cell("injected-parameters", "code", source, "injected-parameters"))


def to_run_list(value: object) -> list[Run]:
    """Return `value` as a list of runs if it is a Run or a list of runs, and an empty list otherwise."""
    items: list[Any] = value if isinstance(value, list) else [value]
    return items if all(isinstance(item, Run) for item in items) else []


class CellExecutor:
    """Executes notebook cells in this process, in one shared namespace.

    As in Jupyter, a cell's outputs are its stdout and its last value. If a cell raises, its error output is kept in
    `failed`. With `as_images`, charts are output as images instead of HTML.

    `opened` holds Run objects that the caller has already loaded. If a cell opens one of these runs again, it gets the
    caller's object instead, to reuse the cached DataFrames.
    """

    def __init__(
        self, opened: Iterable[Run] = (), *, variables: Mapping[str, Any] | None = None, as_images: bool = False
    ) -> None:
        self._as_images = as_images
        self._opened = {run.path: run for run in opened}
        self._variables: dict[str, Any] = {**(variables or {}), "__name__": "__main__", "In": [""]}
        self.number = 0
        self.failed: dict[str, Any] | None = None

    def execute(self, cell: dict[str, Any]) -> None:
        """Execute a code cell, unless it is tagged `skip-execution`, and store its outputs. Re-raise its exception."""
        if cell["cell_type"] != "code" or "skip-execution" in notebook_json.get_cell_tags(cell):
            return
        self.number += 1
        printed = io.StringIO()
        results: list[dict[str, Any]] = []
        try:
            with (
                notebook_context.mark_report_executing(),
                contextlib.redirect_stdout(printed),
                pd.option_context("display.max_columns", None),  # Do not fit tables to the terminal.
            ):
                source = notebook_json.join_lines(cell["source"]).lstrip("\n")
                value = self._evaluate_source(source, f"<cell {self.number}>")
                if self._as_images and isinstance(value, Chart):
                    results = [{"output_type": "display_data", **asdict(output)} for output in value.to_cell_outputs()]
                elif value is not None:
                    data = _build_display_data(value)
                    results = [{"output_type": "execute_result", "execution_count": self.number, **data}]
        except Exception as error:
            self.failed = _build_error_output(error)
            results = [self.failed]
            raise
        finally:
            stream = printed.getvalue() and {"output_type": "stream", "name": "stdout", "text": printed.getvalue()}
            cell.update(execution_count=self.number, outputs=[output for output in (stream, *results) if output])

    def _evaluate_source(self, source: str, name: str) -> object:
        self._variables["In"].append(source)
        # Register the source, so that tracebacks can show the cell's lines.
        linecache.cache[name] = (len(source), None, source.splitlines(keepends=True), name)
        tree = ast.parse(source, name)
        last = tree.body.pop() if tree.body and isinstance(tree.body[-1], ast.Expr) else None
        exec(compile(tree, name, "exec", dont_inherit=True), self._variables)
        # DataFrames are cached per Run object. If the cell opened a run that the caller already has, switch to the
        # caller's object, so that the run's requests are not read a second time.
        for variable, value in self._variables.items():
            if opened_runs := [self._opened.get(run.path, run) for run in to_run_list(value)]:
                self._variables[variable] = opened_runs[0] if isinstance(value, Run) else opened_runs
        if not isinstance(last, ast.Expr):
            return None
        value = eval(compile(ast.Expression(last.value), name, "eval", dont_inherit=True), self._variables)
        return None if source.rstrip().endswith(";") else value


def _build_error_output(error: Exception) -> dict[str, Any]:
    while (entry := error.__traceback__) and entry.tb_frame.f_code.co_filename == __file__:
        error.__traceback__ = entry.tb_next  # skip this module's frames, so that the traceback begins in the cell
    short_traceback = error._render_traceback_() if isinstance(error, LabkitError) else None
    lines = short_traceback or "".join(traceback.format_exception(error)).splitlines()
    return {"output_type": "error", "ename": type(error).__name__, "evalue": str(error), "traceback": lines}


def _build_display_data(value: Any) -> dict[str, Any]:
    """Return the `data` and `metadata` of a value's cell output, following IPython's display protocol."""
    bundle = value._repr_mimebundle_() if hasattr(value, "_repr_mimebundle_") else {}
    data, metadata = bundle if isinstance(bundle, tuple) else (bundle or {}, {})
    for kind, method in _REPRESENTATIONS.items():
        if kind not in data and hasattr(type(value), method) and (rendered := getattr(value, method)()):
            data[kind] = rendered
    if "text/plain" not in data:
        text_parts: list[str] = []
        if hasattr(type(value), "_repr_pretty_"):
            value._repr_pretty_(SimpleNamespace(text=text_parts.append), False)
        data["text/plain"] = "".join(text_parts) or repr(value)
    return {"data": data, "metadata": metadata}

"""The cells of a notebook as plain Python. Each shows what it prints and its last value, as in Jupyter."""

from __future__ import annotations

import ast
import contextlib
import io
import linecache
import sys
import traceback
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from types import SimpleNamespace
from typing import Any

import pandas as pd

from labkit._internal import progress
from labkit.analysis.charts import Chart
from labkit.analysis.report import executed
from labkit.errors import LabkitError
from labkit.results.store import Run

_REPRESENTATIONS = {"text/html": "_repr_html_", "text/markdown": "_repr_markdown_", "image/svg+xml": "_repr_svg_"}


def runs_in(value: object) -> list[Run]:
    """The runs that a value is: one, a list of them, or none."""
    many: list[Any] = value if isinstance(value, list) else [value]
    return many if all(isinstance(each, Run) for each in many) else []


@dataclass(frozen=True)
class Further:
    """The value of a notebook's last cell that asks for more cells after it, and the variables that they need."""

    cells: list[dict[str, Any]]
    variables: Mapping[str, Any]


class _Echoed(io.StringIO):
    """Keeps what is printed, and shows it at once on standard error: standard output is for a command's result."""

    def write(self, text: str) -> int:
        print(text, end="", file=sys.stderr, flush=True)
        return super().write(text)


class Cells:
    """The variables of one notebook, `document`. `failed` is the output of the error that ended it, if one did.

    A variable that holds one of the `opened` runs gets that very object. With `echo`, what is printed is shown too.
    With `as_images`, a chart gives the outputs that it has in a notebook, and not its HTML.
    """

    def __init__(
        self, opened: Iterable[Run], *, echo: bool, variables: Mapping[str, Any] | None = None, as_images: bool = False
    ) -> None:
        self._as_images = as_images
        self._opened = {run.path: run for run in opened}
        self._printed = _Echoed if echo else io.StringIO
        self._variables: dict[str, Any] = {**(variables or {}), "__name__": "__main__", "In": [""]}
        self._further: Further | None = None
        self.document: dict[str, Any] = {"cells": []}
        self.number = 0
        self.failed: dict[str, Any] | None = None

    def execute(self, cell: dict[str, Any]) -> None:
        """Give a cell of code its outputs, unless papermill would skip it. Raises what it raises."""
        if cell["cell_type"] != "code" or "skip-execution" in executed.tags(cell):
            return
        self.number += 1
        printed = self._printed()
        results: list[dict[str, Any]] = []
        try:
            with (
                progress.reporting(),
                contextlib.redirect_stdout(printed),
                pd.option_context("display.max_columns", None),  # else the terminal's width decides
            ):
                value = self._value(executed.text(cell["source"]).lstrip("\n"), f"<cell {self.number}>")
                if isinstance(value, Further):
                    self._further = value
                elif self._as_images and isinstance(value, Chart):
                    results = [{"output_type": "display_data", **asdict(each)} for each in value.outputs()]
                elif value is not None:
                    results = [{"output_type": "execute_result", "execution_count": self.number, **shown(value)}]
        except Exception as error:
            self.failed = _failure(error)
            results = [self.failed]
            raise
        finally:
            stream = printed.getvalue() and {"output_type": "stream", "name": "stdout", "text": printed.getvalue()}
            cell.update(execution_count=self.number, outputs=[each for each in (stream, *results) if each])

    def go_further(self) -> None:
        """Add and execute the cells that the last one asked for, if it did. Raises what they raise."""
        if self._further is not None:
            self._variables.update(self._further.variables)
            self.document["cells"] += self._further.cells
            for cell in self._further.cells:
                self.execute(cell)

    def same_as(self, run: Run) -> Run:
        """The object that a variable has for this run, with the frames that the cells have made of it; else `run`."""
        held = (each for value in self._variables.values() for each in runs_in(value))
        return next((each for each in held if each.path == run.path and each.record == run.record), run)

    def _value(self, source: str, name: str) -> object:
        self._variables["In"].append(source)
        linecache.cache[name] = (len(source), None, source.splitlines(keepends=True), name)  # for tracebacks
        tree = ast.parse(source, name)
        last = tree.body.pop() if tree.body and isinstance(tree.body[-1], ast.Expr) else None
        exec(compile(tree, name, "exec", dont_inherit=True), self._variables)
        # Frames are kept with a Run object: with the caller's, notebook and page read the requests once.
        for variable, value in self._variables.items():
            if same := [self._opened.get(run.path, run) for run in runs_in(value)]:
                self._variables[variable] = same[0] if isinstance(value, Run) else same
        if not isinstance(last, ast.Expr):
            return None
        value = eval(compile(ast.Expression(last.value), name, "eval", dont_inherit=True), self._variables)
        return None if source.rstrip().endswith(";") else value


def _failure(error: Exception) -> dict[str, Any]:
    while (entry := error.__traceback__) and entry.tb_frame.f_code.co_filename == __file__:
        error.__traceback__ = entry.tb_next  # as in Jupyter, a traceback begins in the cell
    own = error._render_traceback_() if isinstance(error, LabkitError) else None
    lines = own or "".join(traceback.format_exception(error)).splitlines()
    return {"output_type": "error", "ename": type(error).__name__, "evalue": str(error), "traceback": lines}


def shown(value: Any) -> dict[str, Any]:
    """The data and metadata of an output, by IPython's protocol."""
    bundle = value._repr_mimebundle_() if hasattr(value, "_repr_mimebundle_") else {}
    data, metadata = bundle if isinstance(bundle, tuple) else (bundle or {}, {})
    for kind, method in _REPRESENTATIONS.items():
        if kind not in data and hasattr(type(value), method) and (found := getattr(value, method)()):
            data[kind] = found
    if "text/plain" not in data:
        words: list[str] = []
        if hasattr(type(value), "_repr_pretty_"):
            value._repr_pretty_(SimpleNamespace(text=words.append), False)
        data["text/plain"] = "".join(words) or repr(value)
    return {"data": data, "metadata": metadata}

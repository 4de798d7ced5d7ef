"""The cells of a notebook as plain Python. Each shows what it prints and its last value, as in Jupyter."""

from __future__ import annotations

import ast
import contextlib
import io
import linecache
import traceback
from collections.abc import Iterable, Mapping
from dataclasses import asdict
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


class Cells:
    """The variables of one notebook. `failed` is the output of the error that ended it, if one did.

    A variable that holds one of the `opened` runs gets that very object.
    With `as_images`, a chart gives the outputs that it has in a notebook, and not its HTML.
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
        """Give a cell of code its outputs, unless papermill would skip it. Raises what it raises."""
        if cell["cell_type"] != "code" or "skip-execution" in executed.tags(cell):
            return
        self.number += 1
        printed = io.StringIO()
        results: list[dict[str, Any]] = []
        try:
            with (
                progress.reporting(),
                contextlib.redirect_stdout(printed),
                pd.option_context("display.max_columns", None),  # else the terminal's width decides
            ):
                value = self._value(executed.text(cell["source"]).lstrip("\n"), f"<cell {self.number}>")
                if self._as_images and isinstance(value, Chart):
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

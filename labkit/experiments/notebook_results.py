"""Notebook output with a run's key numbers and report link, and `labkit.collect`, which reads the numbers back."""

from __future__ import annotations

import html
import json
import math
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pandas as pd

from labkit.analysis.report import notebook_json, run_summary
from labkit.errors import BadInput
from labkit.results.schema import Scalar
from labkit.results.schema.answer import Answer, KeyFigure
from labkit.results.store import Run

FIGURES_MIME = "application/vnd.labkit.figures+json"
_RUN_COLUMNS = ("notebook", "run", "experiment", "valid", "disturbed", "problem")
_TEXT_COLUMNS = ("label", "measure", "unit", "of", "against")
_NUMBER_COLUMNS = ("value", "low", "high", "before", "change", "change_low", "change_high")


class HtmlPagePath(type(Path())):  # type: ignore[misc]  # Path cannot be subclassed before Python 3.12
    """The path of an HTML page, which a notebook displays as a link."""

    def _repr_html_(self) -> str | None:
        # Jupyter resolves a link relative to the notebook's folder, which is the kernel's working directory.
        link = f'<a href="{quote(os.path.relpath(self))}">Open the report</a>: <code>{html.escape(str(self))}</code>'
        return link if self.suffix == ".html" else None


def build_run_metadata(run: Run, answer: Answer, changed: Mapping[str, Scalar]) -> dict[str, Any]:
    """Return the JSON that a notebook stores with a displayed run. `changed` holds the non-default parameters."""
    return {
        "run": run.id,
        "experiment": run.experiment,
        "valid": not answer.problems,
        "problems": list(answer.problems),
        "disturbed": run_summary.had_cpu_interference(run),
        "parameters": run.parameters,
        "changed": list(changed),
        "figures": [_build_figure_record(row, answer.sides) for row in answer.rows],
    }


def _build_figure_record(row: KeyFigure, arm_names: tuple[str, str]) -> dict[str, Any]:
    compared = row.before is not None
    limits = (None, None, row.low, row.high) if compared else (row.low, row.high, None, None)
    numbers = (row.value, *limits[:2], row.before, row.change, *limits[2:])
    baseline, candidate = arm_names if compared else ("", "")
    # Take the unit from the metric's label: "p99, ms" gives "ms". A label without a comma, "requests/s", is the unit.
    texts = (row.label, row.measure, row.measure.rpartition(", ")[2], candidate, baseline)
    finite = [number if number is not None and math.isfinite(number) else None for number in numbers]
    return dict(zip((*_TEXT_COLUMNS, *_NUMBER_COLUMNS), (*texts, *finite), strict=True))


def collect(folder: str | Path) -> pd.DataFrame:
    """Collect the results of all executed notebooks below a folder, one row per value. No run directory is read.

    The columns are:

    - notebook, run, experiment (str).
    - valid, disturbed (bool): whether the run is valid, and whether other programs used CPU; None if unknown.
    - problem (str): why the run is invalid or the notebook did not finish. A notebook without results gets one row
      with the reason.
    - label, measure, unit (str): the name of the summary's row, its metric (such as "p99, ms"), and the metric's unit.
    - value, low, high (float): the value and its 95 % confidence interval.
    - of, against (str): in a comparison, the names of the candidate and the baseline.
    - before (float): in a comparison, the baseline's value; `value` is the candidate's.
    - change, change_low, change_high (float): in a comparison, value ÷ before − 1 and its confidence interval, which
      replaces low and high.

    These are followed by one column for each parameter that any notebook set.

    Raises BadInput if the folder has no notebook.
    """
    root = Path(folder)
    notebooks = {
        str(path.relative_to(root)): _read_notebook(path)
        for path in sorted(root.rglob("*.ipynb"))
        if ".ipynb_checkpoints" not in path.parts
    }
    if not notebooks:
        raise BadInput(f"there is no notebook in {root.resolve()}")
    columns = [*_RUN_COLUMNS, *_TEXT_COLUMNS, *_NUMBER_COLUMNS]
    names = [
        name
        for name in dict.fromkeys(n for content in notebooks.values() for n in content["changed"])
        if name not in columns
    ]
    rows = [
        {name: content["parameters"].get(name) for name in names} | content | {"notebook": notebook} | figure
        for notebook, content in notebooks.items()
        for figure in content.get("figures") or [{}]
    ]
    return pd.DataFrame(rows, columns=[*columns, *names]).astype(dict.fromkeys(_NUMBER_COLUMNS, float))


def _read_notebook(path: Path) -> dict[str, Any]:
    """Return the results of the last run that a notebook displayed, with any error message under the key `problem`.

    If the notebook has no results, return only the problem and the parameters that papermill passed.
    """
    empty: dict[str, Any] = {"valid": None, "disturbed": None, "parameters": {}, "changed": []}
    try:
        document = notebook_json.read_notebook(path)
        outputs, papermill = list(notebook_json.iter_cell_outputs(document)), document["metadata"].get("papermill", {})
    except (OSError, ValueError, KeyError, TypeError) as error:  # e.g. the job was killed while saving
        why = "it is not JSON" if isinstance(error, json.JSONDecodeError) else f"{type(error).__name__}: {error}"
        return empty | {"problem": f"the notebook cannot be read: {why}"}
    errors = [f"{output['ename']}: {output['evalue']}".rstrip(": ") for output in outputs if "ename" in output]
    if papermill and not papermill.get("end_time"):
        errors.append("the notebook did not finish: its job was killed, or is still running")
    if payloads := [output["data"][FIGURES_MIME] for output in outputs if FIGURES_MIME in output.get("data", {})]:
        return dict(payloads[-1], problem="; ".join(payloads[-1]["problems"] or errors[:1]))
    parameters = papermill.get("parameters") or {}
    problem = errors[0] if errors else "the notebook contains no results of a run"
    return empty | {"parameters": parameters, "changed": list(parameters), "problem": problem}

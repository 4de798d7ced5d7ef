"""What a notebook holds of a run: its figures as JSON and a link to its report. Many such figures as one table."""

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

from labkit.analysis.report import executed, findings
from labkit.errors import BadInput
from labkit.results.schema import Scalar
from labkit.results.schema.answer import Answer, Row
from labkit.results.store import Run

FIGURES_MIME = "application/vnd.labkit.figures+json"
_OF_A_RUN = ("notebook", "run", "experiment", "valid", "disturbed", "problem")
_TEXTS = ("label", "measure", "unit", "of", "against")
_NUMBERS = ("value", "low", "high", "before", "change", "change_low", "change_high")


class LinkedPath(type(Path())):  # type: ignore[misc]  # before Python 3.12, Path itself can have no subclass
    """The path of a page, which a notebook shows as a link."""

    def _repr_html_(self) -> str | None:
        # Jupyter reads a link from the notebook's folder on, which is its kernel's.
        link = f'<a href="{quote(os.path.relpath(self))}">Open the report</a>: <code>{html.escape(str(self))}</code>'
        return link if self.suffix == ".html" else None


def figures(run: Run, answer: Answer, changed: Mapping[str, Scalar]) -> dict[str, Any]:
    """What a notebook holds of a run beside its picture. `changed`: the parameters that differ from their defaults."""
    return {
        "run": run.id,
        "experiment": run.experiment,
        "valid": not answer.problems,
        "problems": list(answer.problems),
        "disturbed": findings.disturbed(run),
        "parameters": run.parameters,
        "changed": list(changed),
        "figures": [_figure(row, answer.sides) for row in answer.rows],
    }


def _figure(row: Row, sides: tuple[str, str]) -> dict[str, Any]:
    compared = row.before is not None
    limits = (None, None, row.low, row.high) if compared else (row.low, row.high, None, None)
    numbers = (row.value, *limits[:2], row.before, row.change, *limits[2:])
    against, of = sides if compared else ("", "")
    # `p99, ms`; what has no unit behind a comma is a rate, or is counted.
    texts = (row.label, row.measure, row.measure.rpartition(", ")[2], of, against)
    known = [number if number is not None and math.isfinite(number) else None for number in numbers]
    return dict(zip((*_TEXTS, *_NUMBERS), (*texts, *known), strict=True))


def collect(folder: str | Path) -> pd.DataFrame:
    """The figures of all executed notebooks in a folder and below it, one row for each; their runs need not be there.

    notebook, run, experiment: str. valid, disturbed: bool, None if not known. problem: str, why the run is not valid,
    or why the notebook did not end; a notebook without figures has one row, which says why. label, measure, unit: str,
    what was measured. value, low, high: float, with its 95 % range. Where two sides are compared, `value` belongs to
    the side named in `of`, and `before` to that in `against`. The range is then that of value ÷ before − 1: change,
    change_low, change_high. Last comes a column for each parameter that some notebook set. Raises BadInput if there is
    no notebook.
    """
    root = Path(folder)
    found = {
        str(path.relative_to(root)): _read(path)
        for path in sorted(root.rglob("*.ipynb"))
        if ".ipynb_checkpoints" not in path.parts
    }
    if not found:
        raise BadInput(f"there is no notebook in {root.resolve()}")
    columns = [*_OF_A_RUN, *_TEXTS, *_NUMBERS]
    names = [
        name for name in dict.fromkeys(n for each in found.values() for n in each["changed"]) if name not in columns
    ]
    rows = [
        {name: each["parameters"].get(name) for name in names} | each | {"notebook": notebook} | figure
        for notebook, each in found.items()
        for figure in each.get("figures") or [{}]
    ]
    return pd.DataFrame(rows, columns=[*columns, *names]).astype(dict.fromkeys(_NUMBERS, float))


def _read(path: Path) -> dict[str, Any]:
    """What `figures` gave last in a notebook, with its `problem`; else what papermill was given."""
    nothing: dict[str, Any] = {"valid": None, "disturbed": None, "parameters": {}, "changed": []}
    try:
        document = executed.read(path)
        outputs, papermill = list(executed.outputs(document)), document["metadata"].get("papermill", {})
    except (OSError, ValueError, KeyError, TypeError) as error:  # such as one whose job was killed while it wrote
        why = "it is not JSON" if isinstance(error, json.JSONDecodeError) else f"{type(error).__name__}: {error}"
        return nothing | {"problem": f"the notebook cannot be read: {why}"}
    errors = [f"{each['ename']}: {each['evalue']}".rstrip(": ") for each in outputs if "ename" in each]
    if papermill and not papermill.get("end_time"):
        errors.append("the notebook did not end: its job was killed, or is still running")
    if shown := [each["data"][FIGURES_MIME] for each in outputs if FIGURES_MIME in each.get("data", {})]:
        return dict(shown[-1], problem="; ".join(shown[-1]["problems"] or errors[:1]))
    asked = papermill.get("parameters") or {}
    problem = errors[0] if errors else "the notebook holds no figures of a run"
    return nothing | {"parameters": asked, "changed": list(asked), "problem": problem}

"""The tables and figures that a lesson leaves out: cells in a Markdown file, computed when somebody asks for them."""

from __future__ import annotations

import ast
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from labkit.analysis.answers.html import with_code
from labkit.analysis.report.cells import Cells
from labkit.analysis.report.template import NotebookCell
from labkit.course.runtime.cards import card
from labkit.errors import LabkitError

_FOR_REPORTS = ("About this experiment", "The run", "Parameters")
"""Sections that say again what the notebook has said, unless they hold a table or a figure."""
_BEFOREHAND = ("What you need", *_FOR_REPORTS)
"""Offered last: who has come this far has made the run."""
_ANSWERED = "What we learned"
_WAIT = {"output_type": "display_data", "data": {"text/plain": "computing it from the run …"}, "metadata": {}}


def outputs(cells: Sequence[NotebookCell], executing: Cells) -> Iterator[dict[str, Any]]:
    """What the cells show, texts too, each as soon as it is computed. Raises what a cell raises."""
    for cell in cells:
        executing.execute(cell)
        for each in cell.get("outputs", [{"data": {"text/markdown": cell["source"]}}]):
            data = each.get("data") or {"text/plain": each["text"]}
            yield {"output_type": "display_data", "data": data, "metadata": each.get("metadata", {})}


def closed(cells: Sequence[NotebookCell], variables: Mapping[str, Any], note: str = "") -> Any:
    """A widget with a button for each heading, which opens and closes its section."""
    import ipywidgets

    executing = Cells(variables=variables)

    def section(heading: str, own: Sequence[NotebookCell]) -> tuple[Any, Any]:
        button = ipywidgets.ToggleButton(description=heading.replace("`", ""))
        place = ipywidgets.Output(layout={"display": "none"})

        def pressed(change: Any) -> None:
            place.layout.display = None if change.new else "none"
            if not place.outputs:
                place.outputs = (_WAIT,)
                place.outputs = tuple(_computed(_needed(cells, own), own, executing))

        button.observe(pressed, "value")
        return button, place

    offered = sorted(_sections(cells).items(), key=lambda each: each[0] in _BEFOREHAND)
    made = [section(heading, own) for heading, own in offered if _adds(heading, own)]
    buttons = ipywidgets.HBox([button for button, _ in made], layout={"flex_flow": "row wrap"})
    offer = ipywidgets.HTML(f"<b>More</b> tables and figures, if you want them. {with_code(note)}")
    fallback = "More tables and figures open here in JupyterLab. `run.report()` writes a page with all of them."
    return card([offer, buttons, *(place for _, place in made)], fallback)


def _computed(before: Sequence[NotebookCell], own: Sequence[NotebookCell], executing: Cells) -> list[dict[str, Any]]:
    """An error is among the outputs: that of a widget would go to a log that nobody reads."""
    shown: list[dict[str, Any]] = []
    try:
        for cell in before:
            executing.execute(cell)
        shown += outputs(own, executing)
    except Exception as error:
        said = {"output_type": "stream", "name": "stderr", "text": f"{error}\n"}
        shown.append(said if isinstance(error, LabkitError) or not executing.failed else executing.failed)
    return shown


def _sections(cells: Sequence[NotebookCell]) -> dict[str, list[NotebookCell]]:
    """By their headings; what stands before the first has none."""
    found: dict[str, list[NotebookCell]] = {}
    heading = ""
    for cell in cells:
        if cell["cell_type"] == "markdown" and cell["source"].startswith("## "):
            heading = cell["source"].partition("\n")[0].removeprefix("## ")
        found.setdefault(heading, []).append(cell)
    return found


def _adds(heading: str, own: Sequence[NotebookCell]) -> bool:
    has_code = any(cell["cell_type"] == "code" for cell in own)
    return bool(heading) and heading != _ANSWERED and (has_code or heading not in _FOR_REPORTS)


def _needed(cells: Sequence[NotebookCell], own: Sequence[NotebookCell]) -> list[NotebookCell]:
    """Of the cells before a section, only the statements that import or assign what it uses."""
    wanted, found = _read(own), []
    for cell in reversed([cell for cell in cells[: cells.index(own[0])] if cell["cell_type"] == "code"]):
        for statement in reversed(ast.parse(cell["source"]).body):
            nodes = list(ast.walk(statement))
            sets = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
            if sets & wanted or isinstance(statement, ast.Import | ast.ImportFrom):
                found.append(cell | {"source": ast.unparse(statement)})
                wanted |= _read(found[-1:])
    return found[::-1]


def _read(cells: Sequence[NotebookCell]) -> set[str]:
    trees = (ast.parse(cell["source"]) for cell in cells if cell["cell_type"] == "code")
    return {node.id for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Name)}

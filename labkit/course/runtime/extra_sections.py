"""The extra tables and figures of `lesson.more()`: cells from a Markdown file that are executed on request."""

from __future__ import annotations

import ast
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from labkit.analysis.answers.html import render_inline_code
from labkit.analysis.report.template import CellExecutor, NotebookCell
from labkit.course.runtime.widget_card import build_card
from labkit.errors import LabkitError

_REPORT_ONLY_SECTIONS = ("About this experiment", "The run", "Parameters")
"""Sections that repeat the notebook's text. They are offered only if they contain a table or a figure."""
_SETUP_SECTIONS = ("What you need", *_REPORT_ONLY_SECTIONS)
"""Sections about preparing the run. They are offered last, since the run has finished by then."""
_SUMMARY_SECTION = "What we learned"
_PLACEHOLDER = {"output_type": "display_data", "data": {"text/plain": "computing it from the run …"}, "metadata": {}}


def cell_outputs(cells: Sequence[NotebookCell], executor: CellExecutor) -> Iterator[dict[str, Any]]:
    """Execute the cells and yield each output, Markdown included, as soon as it is ready. Cell errors propagate."""
    for cell in cells:
        executor.execute(cell)
        for output in cell.get("outputs", [{"data": {"text/markdown": cell["source"]}}]):
            data = output.get("data") or {"text/plain": output["text"]}
            yield {"output_type": "display_data", "data": data, "metadata": output.get("metadata", {})}


def build_sections_widget(cells: Sequence[NotebookCell], variables: Mapping[str, Any], note: str = "") -> Any:
    """Build a widget with one button per heading, which expands or collapses that section."""
    import ipywidgets

    executor = CellExecutor(variables=variables)

    def section(heading: str, section_cells: Sequence[NotebookCell]) -> tuple[Any, Any]:
        button = ipywidgets.ToggleButton(description=heading.replace("`", ""))
        area = ipywidgets.Output(layout={"display": "none"})

        def pressed(change: Any) -> None:
            area.layout.display = None if change.new else "none"
            if not area.outputs:
                area.outputs = (_PLACEHOLDER,)
                area.outputs = tuple(_execute_section(_prerequisites(cells, section_cells), section_cells, executor))

        button.observe(pressed, "value")
        return button, area

    offered = sorted(_split_sections(cells).items(), key=lambda item: item[0] in _SETUP_SECTIONS)
    widgets = [
        section(heading, section_cells) for heading, section_cells in offered if _is_offered(heading, section_cells)
    ]
    buttons = ipywidgets.HBox([button for button, _ in widgets], layout={"flex_flow": "row wrap"})
    offer = ipywidgets.HTML(f"<b>More</b> tables and figures, if you want them. {render_inline_code(note)}")
    fallback = "More tables and figures open here in JupyterLab. `run.report()` writes a page with all of them."
    return build_card([offer, buttons, *(area for _, area in widgets)], fallback)


def _execute_section(
    before: Sequence[NotebookCell], section: Sequence[NotebookCell], executor: CellExecutor
) -> list[dict[str, Any]]:
    """Execute a section and return its outputs, including any error: a widget would only write it to a log."""
    shown: list[dict[str, Any]] = []
    try:
        for cell in before:
            executor.execute(cell)
        shown += cell_outputs(section, executor)
    except Exception as error:
        message = {"output_type": "stream", "name": "stderr", "text": f"{error}\n"}
        shown.append(message if isinstance(error, LabkitError) or not executor.failed else executor.failed)
    return shown


def _split_sections(cells: Sequence[NotebookCell]) -> dict[str, list[NotebookCell]]:
    """Group the cells by heading. Cells before the first heading have the key ""."""
    sections: dict[str, list[NotebookCell]] = {}
    heading = ""
    for cell in cells:
        if cell["cell_type"] == "markdown" and cell["source"].startswith("## "):
            heading = cell["source"].partition("\n")[0].removeprefix("## ")
        sections.setdefault(heading, []).append(cell)
    return sections


def _is_offered(heading: str, section: Sequence[NotebookCell]) -> bool:
    has_code = any(cell["cell_type"] == "code" for cell in section)
    return bool(heading) and heading != _SUMMARY_SECTION and (has_code or heading not in _REPORT_ONLY_SECTIONS)


def _prerequisites(cells: Sequence[NotebookCell], section: Sequence[NotebookCell]) -> list[NotebookCell]:
    """Return the imports in the cells before a section, and the assignments on which the section depends."""
    wanted, statements = _names_used(section), []
    for cell in reversed([cell for cell in cells[: cells.index(section[0])] if cell["cell_type"] == "code"]):
        for statement in reversed(ast.parse(cell["source"]).body):
            nodes = list(ast.walk(statement))
            assigned = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
            if assigned & wanted or isinstance(statement, ast.Import | ast.ImportFrom):
                statements.append(cell | {"source": ast.unparse(statement)})
                wanted |= _names_used(statements[-1:])
    return statements[::-1]


def _names_used(cells: Sequence[NotebookCell]) -> set[str]:
    trees = (ast.parse(cell["source"]) for cell in cells if cell["cell_type"] == "code")
    return {node.id for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Name)}

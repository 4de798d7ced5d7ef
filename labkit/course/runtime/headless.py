"""Executes a whole lesson in this process, for the site.

papermill would start a kernel for each lesson, and would give the charts as images instead of HTML.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from labkit.analysis.report import executed, template
from labkit.course import outline

_INTERACTIVE = {"hands-on", "exercises"}
"""Tags of cells that no page shows, and that import what the slim distribution and Windows lack."""


def execute(lesson: Path, parameters: Mapping[str, Any], output: Path) -> executed.Executed:
    """Execute a lesson followed by the cells of `lesson.more()`, and write it to `output`. Raises LabkitError."""
    notebook = executed.read(lesson)
    own = [cell for cell in notebook["cells"] if _INTERACTIVE.isdisjoint(executed.tags(cell))]
    notebook["cells"] = [*own, *template.read_cells(outline.more(lesson.name))]
    return template.execute(notebook, parameters, output)

"""In-process execution of a whole lesson, for the static site.

papermill would start a kernel for each lesson, and would produce the charts as images instead of HTML.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from labkit.analysis.report import notebook_json, template
from labkit.course import outline

_INTERACTIVE_TAGS = {"hands-on", "exercises"}
"""Cells with these tags are not executed.

The site does not show them, and their imports fail on Windows and with the postgres-labkit-slim package.
"""


def execute_lesson(lesson: Path, parameters: Mapping[str, Any], output: Path) -> notebook_json.ExecutedNotebook:
    """Execute a lesson followed by the cells of `lesson.more()`, and write it to `output`. Raises LabkitError."""
    notebook = notebook_json.read_notebook(lesson)
    kept = [cell for cell in notebook["cells"] if _INTERACTIVE_TAGS.isdisjoint(notebook_json.get_cell_tags(cell))]
    notebook["cells"] = [*kept, *template.read_template_cells(outline.find_extra_sections_template(lesson.name))]
    return template.execute_notebook(notebook, parameters, output)

"""The generated parts of the lesson notebooks: titles, parameter cells, navigation links and the table of lessons."""

import json
from collections.abc import Mapping
from typing import Any

from generate import doc_pages
from generate.declarations import list_lessons, load_experiments
from generate.markdown import format_table
from generate.parameter_cells import render_parameter_cell
from generate.regions import fill_regions
from labkit._internal import paths
from labkit.course import outline
from labkit.course.runtime.lesson_spec import load_lesson

COURSE_PARTS: Mapping[str, str] = {
    "01": "Reads",
    "03": "Honesty",
    "04": "Limits",
    "06": "What users see",
    "08": "A service",
    "10": "Durability",
    "11": "Failover",
    "14": "Managers",
    "15": "Your own",
}
"""The parts of the course, by the number of the lesson with which each begins."""


def render_notebook(lesson: str) -> str:
    """Return a notebook's JSON, formatted as Jupyter writes it, with its generated parts up to date."""
    document: dict[str, Any] = json.loads((paths.notebooks_folder() / lesson).read_text(encoding="utf-8"))
    experiment = next((declared for declared in load_experiments() if declared.notebook == lesson), None)
    for number, cell in enumerate(document["cells"]):
        source, tags = "".join(cell["source"]), cell["metadata"].get("tags", [])
        if experiment and number == 0:
            source = "\n".join([f"# {experiment.question}", *source.split("\n")[1:]])
        elif "parameters" in tags and load_lesson(lesson).experiment:
            source = render_parameter_cell(load_lesson(lesson))
        elif "course" in tags:
            source = _render_navigation(lesson)
        elif cell["cell_type"] == "markdown":
            source = fill_regions(source, {**doc_pages.RENDERERS, "map": _render_lesson_table})
        cell["source"] = source.splitlines(keepends=True)
    return json.dumps(document, indent=1, ensure_ascii=False) + "\n"


def _render_navigation(lesson: str) -> str:
    all_lessons = list_lessons()
    index = all_lessons.index(lesson)
    neighbours = {
        "Before this": all_lessons[max(0, index - 1) : index],
        "After this": all_lessons[index + 1 : index + 2],
    }
    links = [f"*{label}:* {_format_lesson_link(other)}" for label, others in neighbours.items() for other in others]
    return " · ".join([*links, *([f"[All lessons]({all_lessons[0]})"] if index else [])])


def _render_lesson_table() -> str:
    numbered = [(lesson.partition("_")[0], lesson) for lesson in list_lessons()[1:]]
    rows = [
        (COURSE_PARTS.get(number, ""), number, _format_lesson_link(lesson), f"{load_lesson(lesson).quick_s} s")
        for number, lesson in numbered
    ]
    return format_table(("part", "lesson", "question", "runs for"), rows).replace("|---", "|:--")


def _format_lesson_link(lesson: str) -> str:
    question = next((declared.question for declared in load_experiments() if declared.notebook == lesson), None)
    return f"[{question or outline.read_lesson_title(lesson)}]({lesson})"

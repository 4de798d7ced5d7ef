"""What is generated of a notebook: the links to the lessons around it, its parameters, and the map of all lessons;
of an experiment's notebook also the question."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from generate import pages
from generate.declared import experiments, lessons
from generate.markdown import table
from generate.marks import filled
from generate.parameter_cells import parameter_cell
from labkit._internal import paths
from labkit.course import outline
from labkit.course.runtime.lesson_spec import load_lesson

PARTS: Mapping[str, str] = {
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


def written(lesson: str) -> str:
    """The notebook as it must be, in the JSON that Jupyter writes."""
    document: dict[str, Any] = json.loads((paths.notebooks_folder() / lesson).read_text(encoding="utf-8"))
    experiment = next((each for each in experiments() if each.notebook == lesson), None)
    for number, cell in enumerate(document["cells"]):
        source, tags = "".join(cell["source"]), cell["metadata"].get("tags", [])
        if experiment and number == 0:
            source = "\n".join([f"# {experiment.question}", *source.split("\n")[1:]])
        elif "parameters" in tags and load_lesson(lesson).experiment:
            source = parameter_cell(load_lesson(lesson))
        elif "course" in tags:
            source = _way(lesson)
        elif cell["cell_type"] == "markdown":
            source = filled(source, {**pages.TEXTS, "map": _map})
        cell["source"] = source.splitlines(keepends=True)
    return json.dumps(document, indent=1, ensure_ascii=False) + "\n"


def _way(lesson: str) -> str:
    every = lessons()
    place = every.index(lesson)
    steps = {"Before this": every[max(0, place - 1) : place], "After this": every[place + 1 : place + 2]}
    said = [f"*{when}:* {_link(other)}" for when, others in steps.items() for other in others]
    return " · ".join([*said, *([f"[All lessons]({every[0]})"] if place else [])])


def _map() -> str:
    numbered = [(each.partition("_")[0], each) for each in lessons()[1:]]
    rows = [(PARTS.get(number, ""), number, _link(each), f"{load_lesson(each).quick_s} s") for number, each in numbered]
    return table(("part", "lesson", "question", "runs for"), rows).replace("|---", "|:--")


def _link(lesson: str) -> str:
    question = next((each.question for each in experiments() if each.notebook == lesson), None)
    return f"[{question or outline.read_lesson_question(lesson)}]({lesson})"

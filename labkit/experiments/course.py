"""The course: its parts and lessons in the order in which they build on each other, written once, here.

What each notebook says of the lessons before and after it, and the map in the first one, follow from it.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from labkit import paths
from labkit.errors import BadInput

PARTS: Mapping[str, tuple[str, ...]] = {
    "Begin": ("00_start_here.ipynb",),
    "Reads": ("01_read_scaling.ipynb", "02_where_replicas_help.ipynb"),
    "Honesty": ("03_measuring_honestly.ipynb",),
    "Limits": ("04_max_throughput.ipynb", "05_concurrency_sweep.ipynb"),
    "What users see": ("06_streaming_replication.ipynb", "07_what_users_see.ipynb"),
    "A service": ("08_through_a_service.ipynb", "09_who_chooses_the_replica.ipynb"),
    "Durability": ("10_quorum_commit.ipynb",),
    "Failover": ("11_failover.ipynb", "12_durability_matrix.ipynb", "13_the_promotion_that_crashed.ipynb"),
    "Managers": ("14_who_should_promote.ipynb",),
    "Your own": ("15_your_own_queries.ipynb", "16_compare_runs.ipynb"),
}
"""The notebooks of each part, by their file names."""

LESSONS = tuple(notebook for notebooks in PARTS.values() for notebook in notebooks)


def notebooks() -> list[Path]:
    """The originals of all lessons. The names from earlier releases are kept beside them, for users who type those."""
    return [paths.notebooks() / lesson for lesson in LESSONS]


def question(notebook: str) -> str:
    """What a lesson asks: the first heading of its notebook."""
    return _texts(notebook)[0].splitlines()[0].removeprefix("# ")


def takes(notebook: str) -> str:
    """How long a lesson runs at its defaults, in its notebook's own words: `four minutes`."""
    need = next(text for text in _texts(notebook) if text.startswith("## What you need"))
    found = re.search(r"takes about (.+?)(?= on 2 cores|[.;,])", need)
    assert found is not None, notebook
    return found[1]


def way(notebook: str) -> str:
    """The links to the lessons before and after, as the notebook has it. Raises BadInput if it is not a lesson."""
    if notebook not in LESSONS:
        raise BadInput(f"{notebook} is not a lesson of the course")
    place = LESSONS.index(notebook)
    steps = {"Before this": LESSONS[max(0, place - 1) : place], "After this": LESSONS[place + 1 : place + 2]}
    said = [f"*{when}:* {_link(other)}" for when, others in steps.items() for other in others]
    return " · ".join([*said, *([f"[All lessons]({LESSONS[0]})"] if place else [])])


def exercises(notebook: str) -> list[str]:
    """The names of a lesson's exercises, which its notebook has too."""
    # pandas takes a second to load: `labkit lab` does without.
    from labkit.experiments.run_exercises import RUN_EXERCISES
    from labkit.lab.exercises import EXERCISES

    lessons = [(name, each.lesson) for name, each in EXERCISES.items()]
    lessons += [(name, each.lesson) for name, each in RUN_EXERCISES.items()]
    return [name for name, lesson in lessons if lesson == notebook]


def contents() -> str:
    """The map: a table with a line per lesson."""
    lines = [
        f"| {part if notebook == notebooks[0] else ''} | {_link(notebook)} | {takes(notebook)} |"
        for part, notebooks in PARTS.items()
        for notebook in notebooks
        if notebook != LESSONS[0]
    ]
    return "\n".join(["| part | question | takes about |", "|:--|:--|:--|", *lines])


def _link(notebook: str) -> str:
    return f"[{question(notebook)}]({notebook})"


def _texts(notebook: str) -> list[str]:
    """The texts of a notebook, cell by cell. Read as JSON: nbformat takes a second to load."""
    document: dict[str, Any] = json.loads((paths.notebooks() / notebook).read_text(encoding="utf-8"))
    return ["".join(cell["source"]) for cell in document["cells"] if cell["cell_type"] == "markdown"]

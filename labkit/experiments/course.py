"""The course: its lessons in the order in which they build on each other, which is that of their file names."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

from labkit import paths

LESSONS = (
    # generated: lessons
    "00_start_here.ipynb",
    "01_read_scaling.ipynb",
    "02_where_replicas_help.ipynb",
    "03_measuring_honestly.ipynb",
    "04_max_throughput.ipynb",
    "05_concurrency_sweep.ipynb",
    "06_streaming_replication.ipynb",
    "07_what_users_see.ipynb",
    "08_through_a_service.ipynb",
    "09_who_chooses_the_replica.ipynb",
    "10_quorum_commit.ipynb",
    "11_failover.ipynb",
    "12_durability_matrix.ipynb",
    "13_the_promotion_that_crashed.ipynb",
    "14_who_should_promote.ipynb",
    "15_your_own_queries.ipynb",
    "16_compare_runs.ipynb",
    # end of generated
)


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


def _texts(notebook: str) -> list[str]:
    """The texts of a notebook, cell by cell. Read as JSON: nbformat takes a second to load."""
    document: dict[str, Any] = json.loads((paths.notebooks() / notebook).read_text(encoding="utf-8"))
    return ["".join(cell["source"]) for cell in document["cells"] if cell["cell_type"] == "markdown"]

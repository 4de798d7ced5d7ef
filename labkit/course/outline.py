"""The list of lessons, and helpers that read their notebooks. Lessons are ordered by file name."""

import json
from pathlib import Path

from labkit._internal import paths

# The lessons in course order. `make generated` updates this list.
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


def list_lesson_notebooks() -> list[Path]:
    """Return the paths of the shipped lesson notebooks."""
    return [paths.notebooks_folder() / lesson for lesson in LESSONS]


def read_lesson_title(notebook: str) -> str:
    """Return the question that a lesson investigates, which is the first heading of its notebook."""
    # Parse the file as JSON, because nbformat takes a second to import.
    cells = json.loads((paths.notebooks_folder() / notebook).read_text(encoding="utf-8"))["cells"]
    texts = ["".join(cell["source"]) for cell in cells if cell["cell_type"] == "markdown"]
    return texts[0].splitlines()[0].removeprefix("# ")


def lesson_name(notebook: str) -> str:
    """Return a lesson's name without its number, which is also the name of its module in `lessons/`."""
    return Path(notebook).stem.partition("_")[2]


def find_extra_sections_template(notebook: str) -> Path:
    """Return the path of the Markdown template for the extra tables and plots that `lesson.more()` shows.

    An experiment's main lesson uses that experiment's report.md. Other lessons have a template in `lessons/`.
    """
    # Imported here because they load pandas, which listing the lessons does not need.
    from labkit.analysis.report.template import COMPARISON_TEMPLATE
    from labkit.experiments.catalogue import EXPERIMENTS

    templates = {lesson_name(experiment.notebook): experiment.report_template for experiment in EXPERIMENTS.values()}
    templates["compare_runs"] = COMPARISON_TEMPLATE
    return templates.get(lesson_name(notebook)) or Path(__file__).with_name("lessons") / f"{lesson_name(notebook)}.md"

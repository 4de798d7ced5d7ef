"""The course: ordered lessons whose links work in every notebook viewer."""

import re
from pathlib import Path

import nbformat

from labkit._internal import paths
from labkit.analysis.report import run_report, sections
from labkit.course import outline
from labkit.course.exercises.live_cluster import EXERCISES
from labkit.course.runtime import headless
from labkit.results.store import open_run


def cells(notebook: str) -> list[nbformat.NotebookNode]:
    return [cell for cell in nbformat.read(paths.notebooks_folder() / notebook, as_version=4).cells if "source" in cell]


def test_every_exercise_belongs_to_a_lesson_and_does_not_reveal_its_solution() -> None:
    assert {each.lesson for each in EXERCISES.values()} <= set(outline.LESSONS)
    for name, each in EXERCISES.items():
        assert each.name == name
        assert "pg_" not in each.task


def test_first_lesson_renders_a_recorded_run_with_different_parameters(tmp_path: Path) -> None:
    sample = min((paths.sample_runs_folder() / "failover").iterdir())
    drawn = headless.execute_lesson(
        outline.list_lesson_notebooks()[0], {"run_id": str(sample)}, output=tmp_path / "drawn.ipynb"
    )
    assert drawn.run is not None
    assert drawn.run.parameters["writers"] == 10


def test_glossary_links_resolve_in_jupyterlab_and_other_renderers() -> None:
    """JupyterLab keeps capitals in heading anchors and other renderers do not, so the page has both forms."""
    page = (paths.docs_folder() / "glossary.md").read_text(encoding="utf-8")
    headings = {heading.replace(" ", "-") for heading in re.findall(r"(?m)^## (.+)$", page)}
    named = headings | set(re.findall(r'<a id="(.+?)"></a>', page))
    texts = [cell.source for notebook in outline.LESSONS for cell in cells(notebook)]
    texts += [
        outline.find_extra_sections_template(notebook).read_text(encoding="utf-8") for notebook in outline.LESSONS
    ]
    used = {found for text in texts for found in re.findall(r"glossary\.md#([^)]+)\)", text)}
    assert len(used) > 10
    assert used <= named & sections.read_glossary().keys()
    assert list(sections.read_glossary()) == sorted(sections.read_glossary())


def test_report_embeds_its_glossary_and_has_no_external_links(tmp_path: Path) -> None:
    """A report is mailed as a single file, so it must not link to other files."""
    page = run_report.render_report_to(open_run("422c93"), tmp_path / "page.html").read_text(encoding="utf-8")
    targets = set(re.findall(r'<a href="(?!data:)([^"]*)"', page))
    assert {"#term-lsn", "#term-slot"} <= targets
    for target in targets:
        assert f'id="{target.removeprefix("#")}"' in page, target
    assert "Log sequence number" in page
    assert "After this" not in page

"""Conventions for every notebook. `make check` runs this file by itself."""

import ast
import itertools
import re
from pathlib import Path

import nbformat
import pytest
from papermill.translators import PythonTranslator

from labkit._internal import paths
from labkit.analysis.report.template import read_template_cells
from labkit.course import outline
from labkit.course.runtime.lesson_spec import load_lesson
from labkit.experiments.catalogue import EXPERIMENTS, get_default_parameters
from labkit.experiments.read_consistency.sessions import register_table
from labkit.loadgen.workloads.append_rows import AppendRowsWorkload
from labkit.loadgen.workloads.get_user import GetUserWorkload
from labkit.loadgen.workloads.search_users import SearchUsersWorkload

NOTEBOOKS = sorted(paths.notebooks_folder().glob("[0-9]*.ipynb"))
EXPERIMENT_NOTEBOOKS = [path for path in outline.list_lesson_notebooks() if load_lesson(path.name).experiment]
EACH_LESSON = pytest.mark.parametrize("path", outline.list_lesson_notebooks(), ids=lambda path: path.stem)
MAX_CELL_LINES = 10
MAX_PARAMETER_CELL_LINES = 8
MAX_KIT_CELL_LINES = 16  # with its own imports
# Calls that show a figure, and so need an introductory sentence.
FIGURES = ("plots.", "figures.", "lesson.picture(")


@pytest.fixture(params=NOTEBOOKS, ids=lambda path: path.stem)
def notebook(request: pytest.FixtureRequest) -> nbformat.NotebookNode:
    return nbformat.read(request.param, as_version=4)


def code(notebook: nbformat.NotebookNode) -> list[nbformat.NotebookNode]:
    return [cell for cell in notebook.cells if cell.cell_type == "code"]


def tagged(notebook: nbformat.NotebookNode, *tags: str) -> list[nbformat.NotebookNode]:
    return [cell for cell in notebook.cells if {*tags} & {*cell.metadata.get("tags", [])}]


def cells_with_extra_sections(path: Path) -> list[nbformat.NotebookNode]:
    """Return the cells of a lesson, followed by those of its optional sections."""
    more = read_template_cells(outline.find_extra_sections_template(path.name))
    return [*nbformat.read(path, as_version=4).cells, *map(nbformat.from_dict, more)]


def test_every_experiment_has_a_notebook() -> None:
    assert set(NOTEBOOKS) >= {experiment.notebook_path for experiment in EXPERIMENTS.values()}


def test_first_heading_of_each_notebook_is_a_question(notebook: nbformat.NotebookNode) -> None:
    first = notebook.cells[0]
    assert first.cell_type == "markdown"
    assert first.source.splitlines()[0].startswith("# ")
    assert first.source.splitlines()[0].endswith("?")


@EACH_LESSON
def test_lesson_has_three_questions_and_its_quiz_chart_and_answer_cells_are_in_order(path: Path) -> None:
    notebook, lesson = nbformat.read(path, as_version=4), load_lesson(path.name)
    text = "\n".join(cell.source for cell in code(notebook))
    assert f'lesson = labkit.lesson("{path.name.partition("_")[0]}", globals())' in text
    assert re.findall(r"(?m)^lesson\.(guess|picture|answers|more)\(", text) == ["guess", "picture", "answers", "more"]
    assert tagged(notebook, "more") == notebook.cells[-1:]
    assert len(lesson.questions) == 3
    assert all(not (each.unit and each.choices) for each in lesson.questions)


@EACH_LESSON
def test_parameter_cell_is_short_and_has_every_parameter_that_the_lesson_invites_to_change(path: Path) -> None:
    notebook = nbformat.read(path, as_version=4)
    (cell,) = tagged(notebook, "parameters")
    assert cell.cell_type == "code"
    assert len(cell.source.splitlines()) <= MAX_PARAMETER_CELL_LINES
    assert all(each.help for each in PythonTranslator.inspect(cell))
    (suggestions,) = [each.source for each in notebook.cells if "## What to try next" in each.source]
    invited = set(re.findall(r"`(\w+) = ", suggestions))
    assert invited
    assert invited <= {each.name for each in PythonTranslator.inspect(cell)}


@pytest.mark.parametrize("path", EXPERIMENT_NOTEBOOKS, ids=lambda path: path.stem)
def test_parameter_cell_has_the_defaults_and_the_manual_names_every_other_parameter(path: Path) -> None:
    (cell,), lesson = tagged(nbformat.read(path, as_version=4), "parameters"), load_lesson(path.name)
    in_cell = {each.name: ast.literal_eval(each.default) for each in PythonTranslator.inspect(cell)}
    assert in_cell.items() <= lesson.parameter_cell_values().items()
    manual = (paths.notebooks_folder().parent / "docs" / "experiments.md").read_text(encoding="utf-8")
    shared, own = (
        manual.partition(f"{heading}\n")[2].partition("\n#")[0]
        for heading in ("## Shared parameters", f"### {lesson.experiment}")
    )
    assert get_default_parameters(lesson.experiment).keys() <= set(re.findall(r"`(\w+)`", shared + own))


@EACH_LESSON
def test_sql_shown_in_a_lesson_matches_the_workload_statements(path: Path) -> None:
    text = "\n".join(cell.source for cell in nbformat.read(path, as_version=4).cells)
    (shown,) = re.findall(r"(?s)```postgresql\n(.*?)```", text)
    sent = {
        GetUserWorkload.statement,
        SearchUsersWorkload.statement,
        AppendRowsWorkload().statement,
        register_table.READ,
        register_table.WRITE,
    }
    assert set(re.findall(r"(?m)^(.*(?:FROM users|INTO appended|labkit_registers)\b.*?);", shown)) <= sent


@EACH_LESSON
def test_cells_are_short_and_define_no_functions_or_classes(path: Path) -> None:
    for cell in (cell for cell in cells_with_extra_sections(path) if cell.cell_type == "code"):
        tree = ast.parse(cell.source)
        made = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef, ast.Try, ast.Lambda)
        assert not [node for node in ast.walk(tree) if isinstance(node, made)], cell.source
        tags = cell.metadata.get("tags", [])
        most = MAX_KIT_CELL_LINES if "skip-execution" in tags else MAX_CELL_LINES
        assert len(cell.source.splitlines()) <= most, cell.source


@EACH_LESSON
def test_every_figure_has_an_introductory_markdown_cell(path: Path) -> None:
    for before, cell in itertools.pairwise(cells_with_extra_sections(path)):
        if cell.cell_type == "code" and any(name in cell.source for name in FIGURES):
            assert before.cell_type == "markdown", cell.source
            assert len(before.source.split()) >= 10, before.source


@pytest.mark.parametrize("path", EXPERIMENT_NOTEBOOKS, ids=lambda path: path.stem)
def test_notebook_ends_with_verdicts_and_no_cell_reassigns_a_parameter(path: Path) -> None:
    """On a second execution, parameter validation would mistake such a variable for the parameter."""
    assert cells_with_extra_sections(path)[-1].source == "labkit.verdicts(run)"
    notebook = nbformat.read(path, as_version=4)
    later = ast.parse("\n".join(cell.source for cell in code(notebook) if cell not in tagged(notebook, "parameters")))
    names = {node.id for node in ast.walk(later) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    assert not load_lesson(path.name).parameter_cell_values().keys() & names


@pytest.mark.parametrize("name", EXPERIMENTS)
def test_report_template_states_the_declared_duration_of_its_experiment(name: str) -> None:
    experiment = EXPERIMENTS[name]
    assert f"takes about {experiment.duration}" in experiment.report_template.read_text(encoding="utf-8")


def test_quick_lessons_take_at_most_15_minutes_in_total() -> None:
    assert sum(load_lesson(path.name).quick_s for path in outline.list_lesson_notebooks()) <= 15 * 60


def test_notebook_is_committed_without_outputs_and_uses_the_python3_kernel(notebook: nbformat.NotebookNode) -> None:
    for cell in code(notebook):
        assert not cell.outputs
        assert cell.execution_count is None
    assert notebook.metadata.kernelspec.name == "python3"
    nbformat.validate(notebook)

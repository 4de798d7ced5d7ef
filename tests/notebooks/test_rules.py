"""The rules that every notebook keeps. `make check` runs this file by itself."""

from __future__ import annotations

import ast
import itertools
import re
from pathlib import Path

import nbformat
import pytest
from papermill.translators import PythonTranslator

from labkit._internal import paths
from labkit.analysis.report.template import read_cells
from labkit.course import outline
from labkit.course.runtime.lesson_spec import load_lesson
from labkit.experiments.catalogue import EXPERIMENTS, default_parameters
from labkit.loadgen.generator.sessions import registers
from labkit.loadgen.workloads.append_rows import AppendRows
from labkit.loadgen.workloads.get_user import GetUser
from labkit.loadgen.workloads.search_users import SearchUsers

NOTEBOOKS = sorted(path for path in paths.notebooks().glob("*.ipynb") if not path.is_symlink())
DRIVING = [path for path in outline.notebooks() if "run_id" in outline.parameter_defaults(path)]
EACH = pytest.mark.parametrize("path", outline.notebooks(), ids=lambda path: path.stem)
MOST_LINES = 10
MOST_LINES_OF_KIT_CELL = 16  # with its own imports
# Showing a frame or a figure: what the sentence before it should prepare for.
FIGURES = ("plots.", "figures.", "lesson.picture(")


@pytest.fixture(params=NOTEBOOKS, ids=lambda path: path.stem)
def notebook(request: pytest.FixtureRequest) -> nbformat.NotebookNode:
    return nbformat.read(request.param, as_version=4)


def code(notebook: nbformat.NotebookNode) -> list[nbformat.NotebookNode]:
    return [cell for cell in notebook.cells if cell.cell_type == "code"]


def tagged(notebook: nbformat.NotebookNode, *tags: str) -> list[nbformat.NotebookNode]:
    return [cell for cell in notebook.cells if {*tags} & {*cell.metadata.get("tags", [])}]


def with_more(path: Path) -> list[nbformat.NotebookNode]:
    """The cells of a lesson, then those that open on request."""
    more = read_cells(outline.extra_sections_template(path.name))
    return [*nbformat.read(path, as_version=4).cells, *map(nbformat.from_dict, more)]


def test_there_are_notebooks() -> None:
    assert set(NOTEBOOKS) >= {experiment.notebook_path for experiment in EXPERIMENTS.values()}


def test_the_first_heading_is_a_question(notebook: nbformat.NotebookNode) -> None:
    first = notebook.cells[0]
    assert first.cell_type == "markdown"
    assert first.source.splitlines()[0].startswith("# ")
    assert first.source.splitlines()[0].endswith("?")


@EACH
def test_a_lesson_asks_three_questions_shows_one_picture_and_answers(path: Path) -> None:
    notebook, lesson = nbformat.read(path, as_version=4), load_lesson(path.name)
    text = "\n".join(cell.source for cell in code(notebook))
    assert f'lesson = labkit.lesson("{path.name.partition("_")[0]}", globals())' in text
    assert re.findall(r"(?m)^lesson\.(guess|picture|answers|more)\(", text) == ["guess", "picture", "answers", "more"]
    assert tagged(notebook, "more") == notebook.cells[-1:]
    assert len(lesson.questions) == 3
    assert all(not (each.unit and each.choices) for each in lesson.questions)


@EACH
def test_its_code_cell_of_parameters_begins_with_three_to_five_and_comments_on_all(path: Path) -> None:
    (cell,) = tagged(nbformat.read(path, as_version=4), "parameters")
    assert cell.cell_type == "code"
    assert 3 <= len(cell.source.partition("\n\n")[0].splitlines()) <= 5
    assert all(each.help for each in PythonTranslator.inspect(cell))


@pytest.mark.parametrize("path", DRIVING, ids=lambda path: path.stem)
def test_papermill_knows_every_parameter(path: Path) -> None:
    (cell,), lesson = tagged(nbformat.read(path, as_version=4), "parameters"), load_lesson(path.name)
    assert {
        each.name: ast.literal_eval(each.default) for each in PythonTranslator.inspect(cell)
    } == lesson.cell_values()
    assert outline.parameter_defaults(path) == {
        "quick": None,
        **default_parameters(lesson.experiment),
        **lesson.defaults,
    }


@EACH
def test_it_shows_its_sql_as_labkit_sends_it(path: Path) -> None:
    text = "\n".join(cell.source for cell in nbformat.read(path, as_version=4).cells)
    (shown,) = re.findall(r"(?s)```postgresql\n(.*?)```", text)
    sent = {GetUser.statement, SearchUsers.statement, AppendRows().statement, registers.READ, registers.WRITE}
    assert set(re.findall(r"(?m)^(.*(?:FROM users|INTO appended|labkit_registers)\b.*?);", shown)) <= sent


@EACH
def test_cells_are_short_and_define_nothing(path: Path) -> None:
    for cell in (cell for cell in with_more(path) if cell.cell_type == "code"):
        tree = ast.parse(cell.source)
        made = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef, ast.Try, ast.Lambda)
        assert not [node for node in ast.walk(tree) if isinstance(node, made)], cell.source
        tags = cell.metadata.get("tags", [])
        most = MOST_LINES_OF_KIT_CELL if "skip-execution" in tags else MOST_LINES
        assert len(cell.source.splitlines()) <= most or "parameters" in tags, cell.source


@EACH
def test_a_figure_follows_a_sentence_that_says_what_to_look_for(path: Path) -> None:
    for before, cell in itertools.pairwise(with_more(path)):
        if cell.cell_type == "code" and any(name in cell.source for name in FIGURES):
            assert before.cell_type == "markdown", cell.source
            assert len(before.source.split()) >= 10, before.source


@pytest.mark.parametrize("path", DRIVING, ids=lambda path: path.stem)
def test_a_batch_ends_with_the_verdicts_and_no_cell_takes_the_name_of_a_parameter(path: Path) -> None:
    """The check of the parameters would take that variable for one when it is run again."""
    assert with_more(path)[-1].source == "labkit.verdicts(run)"
    notebook = nbformat.read(path, as_version=4)
    later = ast.parse("\n".join(cell.source for cell in code(notebook) if cell not in tagged(notebook, "parameters")))
    names = {node.id for node in ast.walk(later) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    assert not outline.parameter_defaults(path).keys() & names


@pytest.mark.parametrize("name", EXPERIMENTS)
def test_a_report_states_the_declared_duration(name: str) -> None:
    experiment = EXPERIMENTS[name]
    assert f"takes about {experiment.duration}" in experiment.report_template.read_text(encoding="utf-8")


def test_the_short_versions_together_take_a_quarter_of_an_hour_at_most() -> None:
    assert sum(load_lesson(path.name).quick_s for path in outline.notebooks()) <= 15 * 60


def test_git_holds_no_outputs_and_any_python_runs_it(notebook: nbformat.NotebookNode) -> None:
    for cell in code(notebook):
        assert not cell.outputs
        assert cell.execution_count is None
    assert notebook.metadata.kernelspec.name == "python3"
    nbformat.validate(notebook)

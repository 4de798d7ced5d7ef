"""The labs of the last release, which students have saved, on today's labkit."""

import json
import os

import nbformat
import pytest
from fixtures.command_line import HANG_DEADLINE_S
from fixtures.hand_ins import run_hand_in
from fixtures.optional_programs import needs
from fixtures.papermill_jobs import run_with_papermill
from releases import labs

import labkit
from generate.saved_labs import find_saved_labs
from labkit.kit.parameters.notebook_parameters import read_literal_assignments
from labkit.labs.lab_parameters import LAB_PARAMETERS
from labkit.labs.provenance import lab_cells
from labkit.labs.provenance.lab_cells import LabCells

pytestmark = pytest.mark.timeout(HANG_DEADLINE_S + 300)
SAVED_LABS = find_saved_labs()


def read_code_cells(number):
    return [cell for cell in nbformat.read(SAVED_LABS[number], as_version=4).cells if cell.cell_type == "code"]


@pytest.mark.quick
def test_only_one_release_has_labs_and_it_has_all():
    (folder,) = SAVED_LABS[1].parents[2].glob("*/labs")
    assert len(list(folder.iterdir())) == len(SAVED_LABS) == 6


@pytest.mark.quick
def test_release_copies_every_lab_even_if_it_is_unchanged(tmp_path):
    (folder := tmp_path / "notebooks/labs").mkdir(parents=True)
    (folder / "1_unchanged.ipynb").write_bytes(SAVED_LABS[1].read_bytes())
    (folder / "2_changed.ipynb").write_text("{}")
    labs.copy_labs(tmp_path, tmp_path)
    assert sorted(file.name for file in (tmp_path / "labs").iterdir()) == ["1_unchanged.ipynb", "2_changed.ipynb"]


@pytest.mark.quick
@pytest.mark.parametrize("number", SAVED_LABS)
def test_every_released_parameter_is_still_a_parameter_with_its_value(number, capsys):
    cells, lab = read_code_cells(number), LAB_PARAMETERS[number]
    (code,) = (cell.source for cell in cells if "parameters" in cell.metadata.get("tags", []))
    variables = {"In": [code]}
    exec(code, variables)
    checked = lab.check_variables(variables)

    released = read_literal_assignments(code)
    assert variables.items() >= released.items()
    assert released.keys() <= {*lab.model_fields, *lab.unchecked}
    left_to_labkit = {*lab.unchecked, *(name for name in lab.accepts_auto if released.get(name) == "auto")}
    given = {name: value for name, value in released.items() if value is not None and name not in left_to_labkit}
    assert {name: getattr(checked, name) for name in checked.model_fields_set} == given
    assert capsys.readouterr().err == ""


@pytest.mark.quick
@pytest.mark.parametrize("number", SAVED_LABS)
def test_released_revision_is_accepted(number):
    LAB_PARAMETERS[number].check_revision(labs.read_revision(read_code_cells(number)))


@pytest.mark.quick
@pytest.mark.parametrize("number", SAVED_LABS)
def test_every_released_code_cell_is_recognised_by_its_id_and_by_its_code(number):
    cells, known = read_code_cells(number), LabCells(number)
    assert [cell.id for cell in cells if not known.has_id(cell.id)] == []
    page = [cell.source for cell in cells]
    for position, code in enumerate(page):  # a kernel knows only the cells that it has run
        assert known.find_similar_cell(code, page[:position]) == code.strip()
    longest = max(page, key=len)
    assert known.find_similar_cell(f"{longest}\n# edited", page) == longest.strip()


@pytest.mark.quick
def test_released_cell_is_the_labs_only_in_a_copy_of_that_release(tmp_path, monkeypatch):
    removed = "import this"
    (file := tmp_path / "cells.json").write_text(json.dumps([{"lab": 3, "id": "removed", "code": removed}]))
    monkeypatch.setattr(lab_cells, "RELEASED_CELLS_FILE", file)
    assert LabCells(3).find_similar_cell(removed, []) == removed
    assert LabCells(3).find_similar_cell(removed, [cell.source for cell in read_code_cells(3)]) is None


def run_saved_lab(number, folder, checks, **parameters):
    """Run a saved lab with a cluster name of its own, export its hand-in, and return that text."""
    notebook = nbformat.read(SAVED_LABS[number], as_version=4)
    run_with_papermill(notebook, checks, folder, cluster_name=name_cluster(), **parameters)
    report = folder / "report/README.md"
    result = run_hand_in(folder / "out.ipynb", "-o", report)
    assert result.exit_code == 0, result.output
    assert "out of date" not in result.output + report.read_text()
    assert list(report.parent.rglob("*.png"))
    return report.read_text()


def name_cluster():
    return f"saved-lab-{os.getpid()}"


@pytest.fixture
def embedded_cluster_removal(lab_data):
    del lab_data
    yield
    labkit.down(name_cluster(), purge=True)


@pytest.mark.before_release
@pytest.mark.usefixtures("embedded_cluster_removal")
def test_saved_lab_1_runs_through_to_its_hand_in(tmp_path):
    checks = """
loads = runs.values()
results = pd.concat(run.table() for run in loads)
assert len(results) == 4 and (results.requests_per_s > 0).all() and (results.errors == 0).all(), results
assert {run.parameters["vus"] for run in loads} == {8}
"""
    sizes = {"users": 5000, "vus": 8, "connections": 4, "duration_s": 2, "turns_s": 1}
    report = run_saved_lab(1, tmp_path, checks, **sizes)
    assert all(text in report for text in ("get-user", "search-users", "wal_level"))


@pytest.mark.before_release
@pytest.mark.usefixtures("embedded_cluster_removal")
def test_saved_lab_2_runs_through_to_its_hand_in(tmp_path):
    checks = "assert audit.acknowledged > 0 and audit.lost == 0, audit"
    report = run_saved_lab(2, tmp_path, checks, vus=3, duration_s=1)
    assert "acknowledged" in report
    assert "Cost." not in report  # it has only one load in each mode


@pytest.mark.before_release
@needs("docker")
@pytest.mark.usefixtures("lab_data")
def test_saved_lab_6_runs_through_to_its_hand_in(tmp_path, monkeypatch):
    monkeypatch.setenv("USERS", "50000")
    checks = "assert plans['index'].startswith('-- $1 = '), plans"
    report = run_saved_lab(6, tmp_path, checks, duration_s=1, timeout_s=2)
    assert "idx_scan" in report

"""`labkit hand-in` of a lab that has run again since its notebook was saved."""

import shutil
import time
from pathlib import Path

import nbformat
import pytest
from fixtures.hand_ins import run_hand_in
from nbformat.v4 import new_code_cell, new_notebook, new_output

from labkit._internal import paths
from labkit._internal.notice_records import PROVENANCE_MIME
from labkit.results.store import RunStore


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path / "data"))
    monkeypatch.chdir(tmp_path)


def record(cluster="mine", **fields):
    time.sleep(0.002)  # A run's start is stored in milliseconds.
    return RunStore(paths.runs_folder()).create("load-test", {}, cluster=cluster, **fields)


def save(name, run, *outputs):
    measured = [{"id": run.id, "step": "insert", "started": run.record.epoch.utc}]
    provenance = {PROVENANCE_MIME: {"lab": 2, "lab_started": run.record.epoch.utc, "measured": measured}}
    cell = new_code_cell("pass", execution_count=1, outputs=[new_output("display_data", provenance), *outputs])
    nbformat.write(new_notebook(cells=[cell]), name)
    return name


def export(*notebooks):
    result = run_hand_in(*notebooks, "-o", "report.md")
    assert result.exit_code == 0, result.output
    return result.stderr


@pytest.mark.parametrize("fields", [{"measured_by_lab": 2}, {}], ids=["current", "saved with 0.11.0"])
def test_newer_run_is_named_and_the_document_is_unchanged(fields):
    assert not export(save("lab.ipynb", record(**fields)))
    document = Path("report.md").read_text()
    newer = record(measured_by_lab=2)
    record()
    (warning,) = export("lab.ipynb").splitlines()
    assert newer.id in warning
    assert Path("report.md").read_text() == document
    assert not export(save("lab.ipynb", newer))


def test_other_runs_give_no_warning():
    record(measured_by_lab=2)
    save("lab.ipynb", record(measured_by_lab=2))
    record(measured_by_lab=1)
    record("another", measured_by_lab=2)
    record()
    (record(measured_by_lab=2).path / "run.json").write_text('{"epoch":')
    assert not export("lab.ipynb")


def test_older_copy_beside_the_newest_run_gives_no_warning():
    old, _, new = (record(measured_by_lab=2) for _ in range(3))
    assert not export(save("old.ipynb", old), save("new.ipynb", new))
    record(measured_by_lab=2)
    assert [line.partition(":")[0] for line in export("new.ipynb", "old.ipynb").splitlines()] == ["new.ipynb"]


def test_runs_of_a_copy_in_the_same_folder_give_no_warning():
    save("lab.ipynb", record(measured_by_lab=2))
    Path("folder.ipynb").mkdir()
    for _ in range(2):
        save("lab-Copy1.ipynb", record(measured_by_lab=2))
        assert not export("lab.ipynb")
    assert record(measured_by_lab=2).id in export("lab.ipynb")


def test_notebook_of_another_data_folder_gives_no_warning():
    save("lab.ipynb", record(measured_by_lab=2))
    shutil.rmtree("data")
    assert not export("lab.ipynb")
    Path("data").write_text("not a folder")
    assert not export("lab.ipynb")
    Path("data").unlink()
    record(measured_by_lab=2)
    assert not export("lab.ipynb")


def test_refusal_for_a_failed_cell_says_to_save():
    result = run_hand_in(save("lab.ipynb", record(), new_output("error", ename="BadInput", evalue="", traceback=[])))
    assert result.exit_code == 2
    assert "save it first" in result.stderr

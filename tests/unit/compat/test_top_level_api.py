"""The names of the package `labkit`: its functions, and what it lists and imports."""

import inspect
import pickle
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import labkit
from labkit import errors
from labkit._internal import paths
from labkit.errors import BadInput, RunError
from labkit.experiments.catalogue import EXPERIMENTS

pytestmark = pytest.mark.slow

IMPORTS = """
import labkit.results.store as store, labkit.frames
from labkit.results import layout
assert hasattr(labkit.cluster(), "__enter__") and callable(labkit.compare.arms)
assert labkit.results.store.Run is store.Run is labkit.Run
"""
CALLS = """
from labkit import compare, run
recorded = run("failover", run_id="422c93")
assert compare(recorded, recorded).loc["lost", "after"] == 0
"""


@pytest.mark.parametrize("program", [IMPORTS + CALLS, CALLS + IMPORTS + CALLS], ids=["imports first", "calls first"])
def test_functions_can_be_called_and_modules_imported_in_any_order(program: str) -> None:
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)


def test_public_functions_support_signature_docstring_and_pickle() -> None:
    assert list(inspect.signature(labkit.run).parameters) == [
        "name",
        "executor",
        "label",
        "note",
        "expect",
        "strict",
        "parameters",
    ]
    assert "relative_high" in (inspect.getdoc(labkit.compare) or "")
    assert pickle.loads(pickle.dumps(labkit.run)) is labkit.run


@pytest.mark.parametrize("name", EXPERIMENTS)
def test_run_accepts_every_experiment_by_name(name: str) -> None:
    sample = next(paths.sample_runs_folder().glob(f"{name}/2*"))
    assert labkit.run(name, run_id=sample).path == sample


def test_run_rejects_bad_input_before_creating_any_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))
    with pytest.raises(BadInput, match="mean 'read-scaling'"):
        labkit.run("read_scaling")
    with pytest.raises(BadInput, match=r"(?s)(?=.*mdoe)(?=.*writers: -1)"):
        labkit.run("failover", mdoe="ANY 1", writers=-1)
    with ThreadPoolExecutor() as executor, pytest.raises(BadInput, match="executor: failover"):
        labkit.run("failover", executor=executor)
    assert not list(tmp_path.iterdir())


def test_fail_if_raises_only_when_passed_as_a_keyword_argument() -> None:
    disturbed = {"run_id": "5679e8", "fail_if": "disturbed"}
    assert labkit.run(labkit.ReadConsistency.build(disturbed)).passed
    with pytest.raises(RunError, match="was disturbed"):
        labkit.run("read-consistency", **disturbed)


def test_introspecting_the_package_does_not_import_pandas() -> None:
    program = "import sys, freezegun, labkit; dir(labkit); freezegun.freeze_time().start(); "
    program += "assert 'pandas' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_dir_lists_a_small_subset_of_the_public_names() -> None:
    classes = {name: value for name in labkit.__all__ if isinstance(value := getattr(labkit, name), type)}
    exceptions = {name for name, value in classes.items() if issubclass(value, Exception)}
    declared = {
        name for name, value in vars(errors).items() if isinstance(value, type) and issubclass(value, Exception)
    }
    assert {*declared, "Refused"} == exceptions < set(dir(labkit))
    assert len(set(dir(labkit)) - exceptions) < 40
    assert set(dir(labkit)) < set(labkit.__all__)

"""`labkit.run`, `labkit.compare` and `labkit.cluster` are functions, and still the modules that they were."""

from __future__ import annotations

import inspect
import pickle
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import labkit
from labkit._internal import paths
from labkit.errors import BadInput, RunError
from labkit.experiments.catalogue import EXPERIMENTS

IMPORTS = """
import labkit.results.store as store, labkit.compare
from labkit.results import layout
from labkit._compat.compare import arms
import labkit.cluster
assert labkit.cluster.Cluster is labkit.Cluster and callable(labkit.cluster)
assert labkit.results.store.Run is store.Run is labkit.Run and labkit.compare.arms is arms
"""
CALLS = """
from labkit import compare, run
recorded = run("failover", run_id="422c93")
assert compare(recorded, recorded).loc["lost", "after"] == 0
"""


@pytest.mark.parametrize("program", [IMPORTS + CALLS, CALLS + IMPORTS + CALLS], ids=["imports first", "calls first"])
def test_they_are_called_and_imported_from_in_any_order(program: str) -> None:
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)


def test_help_and_pools_of_processes_take_them_as_functions() -> None:
    assert list(inspect.signature(labkit.run).parameters) == [
        "name",
        "executor",
        "label",
        "note",
        "expect",
        "parameters",
    ]
    assert "relative_high" in (inspect.getdoc(labkit.compare) or "")
    assert pickle.loads(pickle.dumps(labkit.run)) is labkit.run


@pytest.mark.parametrize("name", EXPERIMENTS)
def test_every_experiment_is_run_by_its_name(name: str) -> None:
    sample = next(paths.sample_runs().glob(f"{name}/2*"))
    assert labkit.run(name, run_id=sample).path == sample


def test_what_is_wrong_is_said_before_anything_starts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))
    with pytest.raises(BadInput, match="mean 'read-scaling'"):
        labkit.run("read_scaling")
    with pytest.raises(BadInput, match=r"(?s)(?=.*mdoe)(?=.*writers: -1)"):
        labkit.run("failover", mdoe="ANY 1", writers=-1)
    with ThreadPoolExecutor() as executor, pytest.raises(BadInput, match="executor: failover"):
        labkit.run("failover", executor=executor)
    assert not list(tmp_path.iterdir())


def test_fail_if_raises_where_it_is_given_in_the_call() -> None:
    disturbed = {"run_id": "5679e8", "fail_if": "disturbed"}
    assert labkit.run(labkit.ReadConsistency.build(disturbed)).passed
    with pytest.raises(RunError, match="was disturbed"):
        labkit.run("read-consistency", **disturbed)


@pytest.mark.parametrize(
    "looks", ["[*map(inspect.getmembers, (labkit.compare, labkit.audit))]", "freezegun.freeze_time().start()"]
)
def test_to_look_up_what_is_listed_loads_no_pandas(looks: str) -> None:
    program = f"import inspect, sys, freezegun, labkit; {looks}; assert 'pandas' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_few_names_are_shown_and_all_are_there() -> None:
    assert len(dir(labkit)) < 40
    assert set(dir(labkit)) < set(labkit.__all__)

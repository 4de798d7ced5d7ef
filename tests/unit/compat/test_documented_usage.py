"""Ways of using runs, modules and functions that a list of names and signatures cannot check."""

import inspect
import json
import pickle
import pydoc
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import labkit
from labkit._internal import paths
from labkit.results.schema import Event
from labkit.results.store import Run, RunStore

pytestmark = pytest.mark.slow


def test_public_modules_can_be_imported():
    program = "\n".join(
        f"from labkit.{module} import {name}; import labkit; assert labkit.{module}.{name} is {name}"
        for module, name in [("frames", "rounds"), ("plots", "headline"), ("tables", "side_by_side")]
    )
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def _newest(experiment: str) -> Run:
    return RunStore(paths.sample_runs_folder()).latest(experiment)


def test_blocks_behave_as_run_json_dictionaries() -> None:
    trial = _newest("failover").blocks[0]
    assert trial["counts"]["lost"] == trial.counts.lost
    assert trial.get("no such key", "none") == "none"
    read = _newest("read-scaling")
    frame = pd.DataFrame(read.blocks)
    assert [*frame["requests"]] == [block.requests for block in read.blocks]


def test_custom_run_is_recorded_and_read(tmp_path: Path) -> None:
    run: Any = labkit.RunStore(tmp_path).create("read-scaling", {"vus": 1})
    run.record_event(Event(kind="note", text="mine"))
    run.update(remark="also mine")
    with run.open_table_writer("ops", "block-00001") as part:
        numbers = {name: np.ones(1, "int64") for name in ("start_ns", "wait_ns", "latency_ns")}
        texts = {"node": ["pg1"], "outcome": ["ok"], "sqlstate": [""]}
        part.write({"block": np.ones(1, "int32"), "rows": np.ones(1, "int32"), **numbers, **texts})
    run.set_status("complete")
    again: Any = labkit.open_run(run.path)
    assert again.record.as_json()["remark"] == "also mine"
    assert [*again.events()["text"]] == ["mine"]
    assert (again.has_table("ops", "block-00000"), again.has_table("ops", block="block-00001")) == (False, True)
    assert [*again.table("ops", block="block-00001")["node"]] == ["pg1"]


def test_compare_accepts_single_runs_in_place_of_lists(make_run: Callable[..., Run]) -> None:
    a, b = make_run(rounds=1), make_run(rounds=1, seed=2)
    found: Any = labkit.compare.runs(a, b)  # type: ignore[arg-type]
    pd.testing.assert_frame_equal(found, labkit.compare.runs([a], [b]))
    assert [*found["difference"]] == [*(found["other"] - found["baseline"])]
    distributions = labkit.compare.together(labkit.frames.ecdf, a, b)  # type: ignore[arg-type]
    assert {*distributions["run"]} == {"A", "B"}


def test_runs_can_be_pickled_and_blocks_serialized_as_json(make_run: Callable[..., Run]) -> None:
    run = labkit.open_run(make_run(rounds=1).path)
    figures = labkit.headline(run)
    pd.testing.assert_frame_equal(labkit.headline(pickle.loads(pickle.dumps(run))), figures)
    first = json.loads(json.dumps(run.blocks, default=dict))[0]
    assert run.blocks[0] | {"mine": 1} == {"mine": 1} | run.blocks[0] == first | {"mine": 1}


def test_service_starts_under_the_path_in_the_compose_file(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "labkit.loadgen.service", str(tmp_path / "missing.json")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 2
    assert "missing.json" in json.dumps(json.loads(done.stdout)["error"])


@pytest.mark.parametrize(("name", "arguments"), [("audit", ["run", "on"]), ("compare", ["before", "after"])])
def test_help_shows_the_arguments_and_docstring_of_a_public_function(name, arguments):
    function = getattr(labkit, name)
    text = pydoc.plain(pydoc.render_doc(function))
    assert [*inspect.signature(function).parameters][:2] == arguments
    assert all(re.search(rf"\b{argument}: ", text) for argument in arguments)
    assert inspect.getdoc(function).splitlines()[0] in text

"""Programs written for labkit 0.1 keep working, with warnings that give the current names."""

from __future__ import annotations

import importlib
import inspect
import json
import pickle
import pkgutil
import pydoc
import re
import subprocess
import sys
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import labkit
from labkit._compat.aliases import MODULES, NAMES
from labkit._compat.import_hook import OldMember, read_old_names
from labkit._internal import paths
from labkit.course.site import api_reference
from labkit.results.store import Run, RunStore

pytestmark = pytest.mark.slow


def test_deprecated_name_works_and_warns_at_the_call_site() -> None:
    with pytest.warns(DeprecationWarning, match=r"labkit\.findings\.conclusions\.verdicts .* labkit\.verdicts") as told:
        from labkit.findings.conclusions import verdicts  # type: ignore[import-not-found]
    assert verdicts is labkit.verdicts
    assert {Path(warning.filename) for warning in told} == {Path(__file__)}


def test_current_names_in_old_module_paths_do_not_warn() -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        import labkit.frames as frames  # type: ignore[import-not-found]
        from labkit.plots import THROUGHPUT  # type: ignore[import-not-found]
    assert frames.scripts is importlib.import_module("labkit.analysis.frames").scripts
    assert THROUGHPUT is labkit.plots.THROUGHPUT


def test_current_names_do_not_load_the_compatibility_aliases() -> None:
    program = "import labkit, sys; labkit.verdicts, labkit.Run; assert 'labkit._compat.aliases' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
    assert not {"earlier", "findings", "store"} & {*dir(labkit)}


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_every_deprecated_name_resolves() -> None:
    for module in MODULES:
        assert importlib.import_module(f"labkit.{module}").__spec__.name == f"labkit.{module}"
    for name in NAMES:
        module, _, last = f"labkit.{name}".rpartition(".")
        getattr(importlib.import_module(module), last)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_clusters_and_parameters_keep_their_deprecated_attributes() -> None:
    cluster: Any = labkit.Cluster("mine", "embedded", [], binaries="", version="")
    assert cluster.when_stopped == "stopped; `labkit up --name mine` starts it"
    assert cluster.astray() == {}
    sweep: Any = labkit.ConcurrencySweep(levels="1,2,5,10")
    assert sweep.user_levels == [1, 2, 5, 10]


def _newest(experiment: str) -> Run:
    return RunStore(paths.sample_runs_folder()).latest(experiment)


def test_blocks_still_behave_as_run_json_dictionaries() -> None:
    trial = _newest("failover").blocks[0]
    assert trial["counts"]["lost"] == trial.counts.lost
    assert trial.get("no such key", "none") == "none"
    read = _newest("read-scaling")
    frame = pd.DataFrame(read.blocks)
    assert [*frame["requests"]] == [block.requests for block in read.blocks]


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_deprecated_api_still_records_and_reads_a_custom_run(tmp_path: Path) -> None:
    run: Any = labkit.RunStore(tmp_path).create("read-scaling", {"vus": 1})
    run.event("note", text="mine")
    run.update(remark="also mine")
    with run.writer("ops", "block-00001") as part:
        numbers = {name: np.ones(1, "int64") for name in ("start_ns", "wait_ns", "latency_ns")}
        texts = {"node": ["pg1"], "outcome": ["ok"], "sqlstate": [""]}
        part.write({"block": np.ones(1, "int32"), "rows": np.ones(1, "int32"), **numbers, **texts})
    run.mark("complete")
    again: Any = labkit.open_run(run.path)
    assert again.meta["remark"] == "also mine"
    assert [*again.events()["text"]] == ["mine"]
    assert (again.has("ops", "block-00000"), again.has("ops", prefix="block-00001")) == (False, True)
    assert [*again.table("ops", prefix="block-00001")["node"]] == ["pg1"]


def test_compare_accepts_single_runs_in_place_of_lists(make_run: Callable[..., Run]) -> None:
    a, b = make_run(rounds=1), make_run(rounds=1, seed=2)
    found: Any = labkit.compare.runs(a, b)  # type: ignore[arg-type]
    pd.testing.assert_frame_equal(found, labkit.compare.runs([a], [b]))
    assert [*found["difference"]] == [*(found["other"] - found["baseline"])]
    distributions = labkit.compare.together(labkit.ecdf, a, b)  # type: ignore[arg-type]
    assert {*distributions["run"]} == {"A", "B"}


def test_compare_keeps_the_names_that_moved_with_the_comparison_of_servers():
    for name in ("ServerConfiguration", "ServerDifference"):
        assert getattr(labkit.compare, name).__name__ == name


def test_runs_can_be_pickled_and_blocks_serialized_as_json(make_run: Callable[..., Run]) -> None:
    run = labkit.open_run(make_run(rounds=1).path)
    figures = labkit.headline(run)
    pd.testing.assert_frame_equal(labkit.headline(pickle.loads(pickle.dumps(run))), figures)
    first = json.loads(json.dumps(run.blocks, default=dict))[0]
    assert run.blocks[0] | {"mine": 1} == {"mine": 1} | run.blocks[0] == first | {"mine": 1}


@pytest.mark.parametrize("module", ["labkit.lab.service", "labkit.loadgen.service"])
def test_service_starts_under_the_path_in_old_and_new_compose_files(module: str, tmp_path: Path) -> None:
    command = [sys.executable, "-m", module, str(tmp_path / "missing.json")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 2
    assert "missing.json" in json.dumps(json.loads(done.stdout)["error"])


@pytest.mark.parametrize("name", ["Run", "Cluster", "Node", "FailoverDrill", "FailoverSteps", "ReadScaling", "Answer"])
def test_renamed_members_resolve_with_a_warning_and_stay_out_of_help_and_the_api_reference(name):
    cls = getattr(labkit, name)
    members = {old: value for base in cls.__mro__ for old, value in vars(base).items() if isinstance(value, OldMember)}
    assert members
    assert not members.keys() & {*dir(cls), *dir(object.__new__(cls))}
    assert not members.keys() & {*re.findall(r"(?m)^ \|  (\w+)(?:\(| = |$)", pydoc.plain(pydoc.render_doc(cls)))}
    reference = api_reference.render_pages()["classes.md"]
    for old, member in members.items():
        if member.new != "computed":
            with pytest.warns(DeprecationWarning, match=rf"{name}\.{old} is now") as caught:
                assert getattr(cls, old) == getattr(cls, member.new)
            assert caught[0].filename == __file__
        if f"autoclass:: labkit.{name}\n" in reference:
            assert old in reference.split(f"autoclass:: labkit.{name}\n")[1].split("```")[0]


def test_every_old_member_leads_to_an_existing_one():
    for _, path, new in read_old_names("member"):
        owner, _, old = path.rpartition(".")
        cls = pkgutil.resolve_name(":".join(f"labkit.{owner}".rsplit(".", 1)))
        assert isinstance(vars(cls)[old], OldMember), path
        source = "".join(inspect.getsource(base) for base in cls.__mro__ if base.__module__.startswith("labkit."))
        assert new == "computed" or hasattr(cls, new) or re.search(rf"(self\.|    ){new}\b", source), path


@pytest.mark.parametrize("name", ["audit", "compare"])
def test_help_shows_the_signature_of_a_function_that_was_a_module(name):
    first_argument = next(iter(inspect.signature(getattr(labkit, name)).parameters))
    assert re.search(rf"{name}\(\s*{first_argument}:", pydoc.plain(pydoc.render_doc(getattr(labkit, name))))

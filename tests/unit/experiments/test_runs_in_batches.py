"""Commands for batch jobs: `labkit runs` reports which runs are valid, and `labkit clean` deletes old ones."""

import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from fixtures.command_line import invoke

from labkit._internal import paths
from labkit.analysis import run_answers
from labkit.results.store import Run, RunStore, read_run


@pytest.fixture
def runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path / "data"))
    return paths.runs_folder()


@pytest.mark.slow
def test_run_list_and_summary_agree_on_validity_and_cpu_interference(runs: Path, make_run: Callable[..., Run]) -> None:
    failing = make_run(rounds=1, failures={("get-user", "primary-only"): 900})
    quiet, shared = (
        min((paths.sample_runs_folder() / name).iterdir()) for name in ("promotion-crash", "read-consistency")
    )
    copies = [
        read_run(shutil.copytree(path, runs / path.parent.name / path.name)) for path in (failing.path, quiet, shared)
    ]
    interrupted = RunStore(runs).create("read-scaling", {})
    rows = {row["id"]: row for row in json.loads(invoke("runs", "--json").stdout)}
    keys = ("valid", "problems", "disturbed")
    for run in copies:
        summary = run_answers.build_summary(run).as_json()
        assert [rows[run.id][key] for key in keys] == [summary[key] for key in keys]
    assert [rows[run.id]["valid"] for run in (*copies, interrupted)] == [False, True, True, False]
    assert [rows[run.id]["disturbed"] for run in (copies[2], interrupted)] == [True, None]


def test_clean_deletes_only_old_runs(runs: Path, tmp_path: Path) -> None:
    def made(name: str, root: Path = runs) -> Path:
        path = RunStore(root).create("failover", {}).path
        return path.rename(path.with_name(name or path.name))

    new, kept, running = made(""), made("2020-baseline"), made("20200101T000000Z-aaaaaa")
    old, elsewhere = made("20200101T000000Z-bbbbbb"), made("20200101T000000Z-cccccc", tmp_path / "other")
    (runs / "keep").mkdir()
    moved = made("").rename(runs / "keep" / "20200101T000000Z-dddddd")
    piped = made("20200101T000000Z-eeeeee")
    (piped / "run.json").unlink()
    os.mkfifo(piped / "run.json")
    (runs / "linked").symlink_to(elsewhere.parent)
    (old / "derived").symlink_to(elsewhere)
    with read_run(running).hold_lock():
        (planned,) = json.loads(invoke("clean", "--older-than", "30d", "--dry-run", "--json").stdout)
        assert (planned["id"], planned["deleted"], old.exists()) == (f"failover/{old.name}", False, True)
        assert invoke("clean", "--older-than", "30d").stdout == f"failover/{old.name}\nDeleted 1 run, 0.1 MB.\n"
    assert {*new.parent.iterdir()} == {new, kept, running, piped}
    assert (elsewhere / "run.json").exists()
    assert moved.exists()
    assert invoke("clean", "--older-than", "30").exit_code == 2

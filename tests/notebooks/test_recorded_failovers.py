"""The failover notebooks on the sample runs that ship with labkit. No server is started."""

from __future__ import annotations

import json

import pandas as pd
from fix_cli import invoke

from labkit._internal import paths
from labkit.experiments.failover import findings as recovery
from labkit.results.store import Run, RunStore

KILLS = ("20261226T123304Z-bfb4b9", "20261225T190339Z-d4942e", "20261221T114825Z-ca98a3")
"""Runs too large to ship. Each of their trials is in the reference table."""


def samples(experiment: str) -> list[Run]:
    store = RunStore(paths.sample_runs_folder())
    return [store.open(path) for path in store.paths() if path.parent.name == experiment]


def test_the_audit_of_a_recorded_failover_can_be_repeated() -> None:
    for recorded in samples("failover"):
        done = invoke("audit", str(recorded.path), "--json")
        (judged,) = json.loads(done.stdout)
        assert judged["counts"] == recorded.blocks[0].counts.as_json()
        assert judged["verdict"] == recorded.blocks[0].verdict
        assert done.exit_code == 0, "rows were lost in one of them, which async replication allows"


def test_a_recorded_loss_is_shown_by_key_and_commit() -> None:
    (losing,) = [run for run in samples("failover") if run.blocks[0].counts.lost]
    lost = recovery.list_lost_rows(losing)
    assert len(lost) > 0
    assert lost["commit LSN"].str.match(r"[0-9A-F]+/[0-9A-F]+").all()
    assert len(recovery.unreplicated_transactions(losing)) > 0


def test_reference_table_contains_every_recorded_failover_trial() -> None:
    rows = pd.read_csv(paths.reference_data_folder() / "failover_trials.csv.gz")
    for run in samples("durability-matrix"):
        mine = rows[rows["run"] == run.path.name]
        assert mine["seed"].tolist() == [block.seed for block in run.blocks]
        assert mine["lost"].tolist() == [block.counts.lost for block in run.blocks]
    assert set(rows["run"]) == {*(run.path.name for run in samples("durability-matrix")), *KILLS}


def test_durability_matrix_loses_rows_only_without_synchronous_replication() -> None:
    rows = pd.read_csv(paths.reference_data_folder() / "failover_trials.csv.gz").query("run not in @KILLS")
    assert set(rows.groupby(["mode", "level", "fault"]).size()) == {5}
    waited = (rows["mode"] != "async") & (rows["level"] != "local")
    assert waited.sum() == 3 * 3 * 2 * 5
    assert not rows[waited]["lost"].any()
    behind = rows[~waited & (rows["fault"] == "kill-all-behind")]["lost"]
    assert behind.min() >= 2000
    text = (paths.project_folder() / "docs" / "results.md").read_text(encoding="utf-8")
    assert f"all {len(behind)} trials" in text
    assert f"up to {behind.max():,}," in text


def test_durability_matrix_loss_bound_is_per_configuration_and_not_pooled() -> None:
    answer = samples("durability-matrix")[0].answer
    assert "all 90 failovers" in answer.says
    assert "5 trials" in answer.next[0].answer
    assert "at most 46 %" in answer.next[0].answer

"""The failover notebooks on the sample runs that ship with labkit. No server is started."""

import json

import pandas as pd
from fixtures.command_line import invoke

from labkit._internal import paths
from labkit.experiments.failover import findings as recovery
from labkit.results.store import Run, RunStore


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
    assert len(recovery.tabulate_unreplicated_transactions(losing)) > 0


def test_durability_matrix_loses_rows_only_without_synchronous_replication() -> None:
    (run,) = samples("durability-matrix")
    rows = pd.DataFrame(
        {"mode": block.mode, "level": block.level, "fault": block.fault, "lost": block.counts.lost}
        for block in run.blocks
    )
    waited = (rows["mode"] != "async") & (rows["level"] != "local")
    assert waited.sum() == 3 * 3 * 2 * 5
    assert not rows[waited]["lost"].any()
    assert rows[~waited & (rows["fault"] == "kill-all-behind")]["lost"].min() >= 2000


def test_durability_matrix_loss_bound_is_per_configuration_and_not_pooled() -> None:
    answer = samples("durability-matrix")[0].answer
    assert "all 90 failovers" in answer.says
    assert "5 trials" in answer.next[0].answer
    assert "at most 46 %" in answer.next[0].answer

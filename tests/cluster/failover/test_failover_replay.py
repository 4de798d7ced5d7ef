"""WAL positions are recorded during real failovers, and their replay is compared with the audit."""

import dataclasses
from pathlib import Path

import pytest
from fixtures.clusters import server

import labkit
from labkit.analysis.animation import PotentialLoss
from labkit.analysis.failover_playback import replay, run_reader
from labkit.analysis.failover_playback.loss_bounds import LossEstimator
from labkit.clusters.cluster import Cluster
from labkit.clusters.waiting import wait_until
from labkit.experiments.shared.wal_positions import WalPositionRecorder
from labkit.results.schema import BuiltinFailoverBlock
from labkit.results.store import RunStore

SMALL = {"cluster": "replayed", "writers": 4, "before_s": 0.6, "behind_s": 0.4, "after_s": 0.2, "rejoin": False}


@pytest.mark.long
@pytest.mark.usefixtures("provider", "small_clusters")
@pytest.mark.parametrize(("mode", "fault"), [("async", "kill-all-behind"), ("ANY 1", "kill-one-behind")])
def test_replayed_potential_loss_at_promotion_matches_the_audit(mode: str, fault: str) -> None:
    run = labkit.run_failover(labkit.Failover.build(SMALL | {"mode": mode, "fault": fault, "accept_data_loss": True}))
    assert run.find_damaged_files() == []
    (trial,), (shown,) = run._blocks_of(BuiltinFailoverBlock), replay(run).clips
    assert (trial.counts.lost > 0) == (mode == "async")
    assert trial.other_lost
    audited = {seen.node: trial.counts.lost if seen.node == trial.new else trial.other_lost for seen in trial.decision}
    before = [frame for frame in shown.frames if frame.time_s <= (shown.start_s or 0)]
    assert {each.name: each.price for each in before[-1].servers if each.price} == {
        node: PotentialLoss(rows) for node, rows in audited.items()
    }

    record = run_reader.read_failover(run, trial)
    assert record is not None
    unaudited = LossEstimator(dataclasses.replace(record, missing_rows={}, lost=None)).estimate_promotion_losses(
        trial.times["survey_ns"]
    )
    for node, rows in audited.items():
        least, most = unaudited[node].low, unaudited[node].high
        assert most is not None
        assert least <= rows <= most < record.acknowledged[trial.old].count_until(trial.promoted_ns), (
            "bounds from WAL positions and the write log, without the audit"
        )

    if mode == "ANY 1":
        known = [[each.price for each in frame.servers if each.price] for frame in before]
        both = [prices for prices in known if len(prices) == 2]
        assert len(both) > 3
        assert all(PotentialLoss(0) in prices for prices in both)


def test_frozen_node_blocks_neither_position_sampling_nor_recorder_exit(cluster: Cluster, tmp_path: Path) -> None:
    run, frozen = RunStore(tmp_path).create("failover", {}), server(cluster, "pg2")
    recorder = WalPositionRecorder(cluster.nodes, run, 0)

    def wait_for_samples(more: int) -> None:
        wanted = recorder.rows + more
        wait_until(lambda: recorder.rows >= wanted, 30, "more samples")

    try:
        with recorder:
            wait_for_samples(30)
            frozen.pause()
            frozen_ns = run.now_ns()
            wait_for_samples(20)
    finally:
        frozen.resume()
    rows = run.table("positions")
    assert set(rows.loc[rows["asked_ns"] > frozen_ns, "node"]) == {"pg1", "pg3"}
    last = rows.groupby("node", observed=True).last()
    assert last["role"].to_dict() == {"pg1": "primary", "pg2": "replica", "pg3": "replica"}
    assert last["timeline"].nunique() == 1
    assert 0 < last.loc["pg3", "replayed"] <= rows["inserted"].max()

"""Replays of recorded failovers, and of simulated ones in which the true loss is known at every moment."""

import dataclasses
import re
import shutil
from pathlib import Path

import numpy as np
import pytest
from fixtures.synthetic_runs import sample_of, shares_samples
from hypothesis import given, settings
from hypothesis import strategies as st

from labkit._internal import paths
from labkit._internal.faults import FaultAppearance
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.analysis.animation import Frame, PotentialLoss, ReplayClip, to_plain_text
from labkit.analysis.failover_playback import replay
from labkit.analysis.failover_playback.failover_record import (
    NS_PER_MS,
    AcknowledgedRows,
    FailoverRecord,
    NodeSample,
    to_int_array,
)
from labkit.analysis.failover_playback.run_replay import build_clip
from labkit.errors import BadInput, RunDamaged
from labkit.results.schema import BuiltinFailoverBlock, FailoverBlockBase
from labkit.results.store import Run, open_run, read_run

pytestmark = pytest.mark.slow

RELEASED = sorted((Path(__file__).parents[2] / "releases").glob("*/runs/failover/2*"), key=lambda run: run.name)
WITHOUT_POSITIONS = [run for run in RELEASED if not (run / "positions").exists()]
SAMPLES = sorted((paths.sample_runs_folder() / "failover").iterdir())
REPLICAS = ("pg2", "pg3")
ROW_BYTES = 160


def opening_frame(shown: ReplayClip) -> Frame:
    return next(frame for frame in shown.frames if frame.time_s == shown.start_s)


def potential_losses(frame: Frame) -> dict[str, PotentialLoss | None]:
    return {server.name: server.price for server in frame.servers if server.role == "replica"}


def simulate_failover(
    seed: int, behind_ms: tuple[int, int], *, waits: bool
) -> tuple[FailoverRecord, dict[str, np.ndarray]]:
    """Simulate a second of commits and their arrival times on each replica. All nodes respond instantly."""
    rng = np.random.default_rng(seed)
    committed = np.sort(rng.integers(0, 1000 * NS_PER_MS, 2000))
    arrived = {
        node: np.maximum.accumulate(committed + rng.integers(0, ms * NS_PER_MS + 1, len(committed)))
        for node, ms in zip(REPLICAS, behind_ms, strict=True)
    }
    done = (np.minimum(*arrived.values()) if waits else committed) + rng.integers(1, 3 * NS_PER_MS, len(committed))
    sent, order = committed - rng.integers(1, 3 * NS_PER_MS, len(committed)), np.argsort(done)

    def sample(node: str, at_ns: int) -> NodeSample:
        lsn = ROW_BYTES * (1 + int(np.searchsorted(arrived.get(node, committed), at_ns, side="right")))
        if node in REPLICAS:
            return NodeSample(at_ns, at_ns, "replica", 1, lsn, lsn, streams=True)
        return NodeSample(at_ns, at_ns, "primary", 1, -1, -1, lsn, lsn, waits_for=int(waits))

    nodes = ("pg1", *REPLICAS)
    of = FailoverRecord(
        **{
            "block": 0,
            "title": "",
            "nodes": nodes,
            "old": "pg1",
            "new": "pg1",
            "faulted_node": "pg1",
            "fault_effect": FaultAppearance(""),
        },
        **{"from_ns": 0, "fault_ns": 1000 * NS_PER_MS, "to_ns": 1000 * NS_PER_MS},
        acknowledged={"pg1": AcknowledgedRows(to_int_array(sent[order]), to_int_array(done[order]))},
        samples={node: [sample(node, at_ns) for at_ns in range(0, 1001 * NS_PER_MS, 50 * NS_PER_MS)] for node in nodes},
        replication=SyncReplicationSetting("ANY" if waits else "off"),
    )
    return of, {"done": done, **arrived}


@settings(max_examples=15, deadline=None)
@given(st.integers(0, 2**32), st.tuples(st.integers(0, 400), st.integers(0, 400)), st.booleans())
def test_potential_loss_bounds_contain_the_true_loss(seed: int, behind_ms: tuple[int, int], waits: bool) -> None:
    of, when = simulate_failover(seed, behind_ms, waits=waits)
    frames = build_clip(of, "").frames
    zero_ns = of.to_ns - round(frames[-1].time_s * 1e9)
    for frame in frames:
        at_ns = zero_ns + round(frame.time_s * 1e9)
        for node, price in potential_losses(frame).items():
            assert price is not None
            most = price.at_most if price.at_least else price.rows
            assert most is not None
            assert price.rows <= ((when["done"] <= at_ns) & (when[node] > at_ns)).sum() <= most
            assert waits or most - price.rows <= 2 * 2000 * 0.06, "no wider than what is written between samples"
        assert not waits or PotentialLoss(0) in potential_losses(frame).values(), "one replica must show zero loss"


def test_failover_animation_never_claims_zero_loss_once_the_audit_found_lost_rows() -> None:
    of, _ = simulate_failover(1, (30, 30), waits=True)
    frames = build_clip(dataclasses.replace(of, lost=1), "").frames
    assert not any(PotentialLoss(0) in potential_losses(frame).values() for frame in frames)


def test_potential_loss_includes_commits_that_only_an_unresponsive_replica_may_have() -> None:
    of, _ = simulate_failover(1, (0, 300), waits=True)
    frames = build_clip(dataclasses.replace(of, samples={**of.samples, "pg2": of.samples["pg2"][:1]}), "").frames
    price = potential_losses(frames[-1])["pg3"]
    assert price is not None
    assert price.rows > 0
    assert frames[-1].servers[1].caption == "unresponsive"


@pytest.mark.parametrize("folder", [*SAMPLES, *WITHOUT_POSITIONS], ids=lambda folder: folder.name[-6:])
def test_run_without_wal_positions_gives_lower_bounds_and_ends_with_the_audit(folder: Path) -> None:
    run = read_run(folder)
    (shown,), (trial,) = replay(run).clips, run._blocks_of(BuiltinFailoverBlock)
    assert "lower bound" in shown.note
    assert all(price is not None and price.at_least for price in potential_losses(shown.frames[0]).values())
    at_promotion = potential_losses(opening_frame(shown))
    assert at_promotion.pop(trial.new) == PotentialLoss(trial.counts.lost)
    assert list(at_promotion.values()) == [PotentialLoss(trial.other_lost or 0)]
    assert to_plain_text(shown.frames[-1].story).startswith(f"{trial.new} took over")


@shares_samples
@pytest.mark.parametrize("experiment", ["durability-matrix", "managed-failover"])
def test_failover_animation_offers_a_few_trials_and_accepts_any_trial_number(experiment: str) -> None:
    run = sample_of(experiment)
    lost = {trial.block: trial.counts.lost for trial in run._blocks_of(FailoverBlockBase) if trial.counts}
    worst, offered = max(lost, key=lost.__getitem__), replay(run)
    assert 3 <= len(offered.clips) <= 6
    assert any(each.note.startswith(f"Trial {worst}:") for each in offered.clips)
    assert len(offered.html(with_script=False)) < 120_000
    for number in list(lost)[::23]:
        (shown,) = replay(run, number).clips
        assert shown.note.startswith(f"Trial {number}:")
        assert all(b.time_s - a.time_s > 0.00099 for a, b in zip(shown.frames, shown.frames[1:], strict=False))
    with pytest.raises(BadInput, match=f"trial: 999 .* 0, 1, 2, …, {len(lost) - 1}"):
        replay(run, 999)


@shares_samples
def test_split_brain_animation_shows_the_rows_unique_to_each_primary() -> None:
    shown = next(each for each in replay(sample_of("managed-failover")).clips if each.label == "Two primaries")
    assert [server.role for server in opening_frame(shown).servers if server.alone] == ["primary", "primary"]


def test_animation_claims_no_loss_without_evidence_and_is_empty_without_a_failover(tmp_path) -> None:
    sample = sample_of("routing").path
    copy = shutil.copytree(sample, tmp_path / "routing" / sample.name, ignore=shutil.ignore_patterns("positions"))
    frames = [frame for shown in replay(open_run(copy)).clips for frame in shown.frames]
    assert re.search("lost.*not known", to_plain_text(frames[-1].story))
    assert not any(server.price for frame in frames for server in frame.servers)
    assert "has no failover" in replay(sample_of("read-scaling")).html()


def test_failover_animation_rejects_a_modified_parquet_file(tmp_path: Path) -> None:
    run: Run = open_run(shutil.copytree(RELEASED[-1], tmp_path / "failover" / RELEASED[-1].name))
    next((run.path / "writes").iterdir()).write_bytes(b"other")
    with pytest.raises(RunDamaged):
        replay(run)


def test_failover_animation_shows_one_primary_after_the_second_is_demoted() -> None:
    of, _ = simulate_failover(1, (0, 0), waits=False)
    usurped = [
        dataclasses.replace(each, role="primary", timeline=2)
        if 300 * NS_PER_MS <= each.t_ns < 600 * NS_PER_MS
        else each
        for each in of.samples["pg2"]
    ]
    of = dataclasses.replace(of, fault_ns=200 * NS_PER_MS, lost=0, samples={**of.samples, "pg2": usurped})
    captions = [to_plain_text(frame.story) for frame in build_clip(of, "").frames]
    assert any(re.search("pg1 and pg2 .*primaries", sentence) for sentence in captions)
    assert re.search("pg1.*only primary", captions[-1])

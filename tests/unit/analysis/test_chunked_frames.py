"""Runs that are too long to fit in memory are read in chunks, with the same results."""

from collections.abc import Callable
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from fixtures.run_records import a_load
from fixtures.synthetic_runs import SECOND, requests
from hypothesis import given, settings
from hypothesis import strategies as st

import labkit
from labkit.analysis import frames
from labkit.analysis.frames import measured_blocks
from labkit.analysis.frames.block_stats import blocks
from labkit.analysis.frames.percentile_algorithms import BucketCounts, RankSelector
from labkit.experiments.measuring_honestly import findings as honesty
from labkit.results.store import Run, RunStore, read_run

pytestmark = pytest.mark.slow

FRAMES: dict[str, Callable[[Run], pd.DataFrame]] = {
    **{name: getattr(frames, name) for name in ("headline", "rounds", "per_second", "ecdf", "errors", "littles_law")},
    "utilisation": frames.utilisation,
    "blocks": blocks,
    "arms": labkit.compare.arms,
    "moments": lambda run: honesty.latency_by_time_bin(run, "primary-only"),
    "averaged": lambda run: honesty.compare_averaged_with_true_p99(run, "primary-only"),
}
latencies_ms = st.one_of(st.just(0.0), st.floats(2.0**-19, 2.0**20, width=32), st.floats(10.0, 10.125, width=32))


@settings(max_examples=60, deadline=None)
@given(values=st.lists(latencies_ms, min_size=1, max_size=200), data=st.data())
def test_rank_selector_over_chunks_matches_a_full_sort(values: list[float], data: st.DataObject) -> None:
    numbers = np.array(values, np.float32)
    places = np.array(data.draw(st.lists(st.integers(0, len(values) - 1), min_size=1, max_size=20)))
    cut = data.draw(st.integers(0, len(values)))
    pieces = (numbers[:cut], numbers[cut:])
    selection = RankSelector(BucketCounts.merge(map(BucketCounts.from_values, pieces)), places)
    for piece in pieces:
        selection.add(piece)
    assert selection.get_selected_values().tolist() == np.sort(numbers)[places].tolist()


@pytest.fixture
def in_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable the row cache and read only a few rows per pass."""
    monkeypatch.setattr(measured_blocks, "MAX_CACHED_ROWS", 0)
    monkeypatch.setattr(measured_blocks, "ROWS_PER_PASS", 8_000)


def write_run(folder: Path, total: int, *, together: int = 2_000) -> Path:
    """Write a one-arm run with two generators per block, some failures, and `together` rows per row group."""
    block_requests, generators = 40_000, 2
    run, rng = RunStore(folder).create("read-scaling", {}), np.random.default_rng(3)
    facts = []
    for number in range(total // block_requests):
        begin = number * 10 * SECOND
        facts.append(
            a_load(block=number, round=number, from_ns=begin, warm_until_ns=begin + SECOND, to_ns=begin + 9 * SECOND)
        )
        for generator in range(generators):
            count = block_requests // generators
            done = begin + np.sort(rng.integers(0, 10 * SECOND, count))
            latency = rng.gamma(20, SECOND / 500, count).astype(np.int64)
            failed = (rng.random(count) < 0.01).astype(np.int32)
            with run.open_table_writer("ops", f"block-{number:05d}-{generator}") as part:
                for first in range(0, count, together):
                    some = slice(first, first + together)
                    began, waited = (done - latency)[some], latency[some] // 3
                    part.write(requests(number, began, latency[some], failed[some], wait_ns=waited))
    run.update(blocks=facts)
    run.set_status("complete")
    return run.path


def every_frame(run: Run) -> dict[str, pd.DataFrame]:
    return {name: frame(run) for name, frame in FRAMES.items()}


def test_frames_are_identical_whether_rows_are_cached_or_read_in_chunks(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    path = write_run(tmp_path, 80_000, together=5_000)
    kept = every_frame(read_run(path))
    request.getfixturevalue("in_pieces")
    again = every_frame(read_run(path))
    assert len(kept["per_second"]) == 16
    assert kept["moments"]["requests"].sum() > 20_000
    for name, frame in kept.items():
        pd.testing.assert_frame_equal(again[name], frame, rtol=1e-9, obj=name)


def test_downsampling_a_long_arm_preserves_its_means(
    make_run: Callable[..., Run], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Twelve seconds in three rounds, with the time axis limited to six points."""
    path = make_run(rounds=3, block_s=4.0, workloads=("get-user",)).path
    whole = {"per_second": frames.per_second(read_run(path)), "resources": frames.resources(read_run(path))}
    space = frames.disk_space(read_run(path))
    monkeypatch.setattr(measured_blocks, "MAX_TIME_BINS", 6)
    monkeypatch.setattr("labkit.analysis.frames.resource_samples._MIN_SAMPLES_PER_BLOCK", 2)
    run = read_run(path)
    seconds = frames.per_second(run)
    assert len(whole["per_second"]) == 24
    assert seconds["second"].tolist() == [1, 3, 5, 7, 9, 11] * 2
    mean, before = (each.groupby("arm")["requests_per_s"].mean() for each in (seconds, whole["per_second"]))
    assert mean.to_numpy() == pytest.approx(before.to_numpy())
    usage = frames.resources(run)
    rates = usage[(usage["node"] == "pg1") & (usage["metric"] == "cpu_percent")]
    assert len(rates) == 6
    assert rates["value"].to_numpy() == pytest.approx(60)
    assert len(usage) < 0.5 * len(whole["resources"])
    series = ["arm", "node", "metric"]
    thinned, every = (each.groupby(series)["value"].mean() for each in (usage, whole["resources"]))
    assert thinned.index.equals(every.index)
    assert thinned.to_numpy() == pytest.approx(every.to_numpy(), rel=0.05)
    pd.testing.assert_frame_equal(frames.disk_space(run), space)

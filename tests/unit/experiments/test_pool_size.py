"""The sufficient pool size is reported only when the sweep shows it, and queueing theory only when the model fits."""

import itertools
import re
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from fixtures.run_records import a_load
from fixtures.synthetic_runs import SECOND, requests
from matplotlib.backends.backend_agg import FigureCanvasAgg

from labkit._internal.names import pool_size_arm_name
from labkit.analysis.statistics import intervals
from labkit.experiments.service import pool_size, queueing
from labkit.experiments.service.pool_size_figure import plot_pool_size_sweep as figure
from labkit.experiments.service.summary import build_pool_size_follow_up
from labkit.results.store import Run, RunStore

pytestmark = pytest.mark.slow

SIZES = (1, 2, 4, 8, 16, 32, 64)
ROUNDS = 4

Sweep = Callable[..., Run]


def a_pool(crowding: float = 0.0) -> dict[int, float]:
    """Return requests/s by pool size for a model of two nodes that saturates at 200."""
    pool = queueing.PoolModel(5e-3, 15e-3, crowding, intervals={}, relative_errors={}, noise_margin=0.0)
    return {size: float(pool.throughput_by_connections(2 * size)[-1]) for size in SIZES}


@pytest.fixture
def sweep(tmp_path: Path) -> Sweep:
    """Return a function that writes a run with the given throughput per pool size, in rounds of two seconds."""

    def written(per_s: dict[int, float], noise: float = 0.01) -> Run:
        run = RunStore(tmp_path).create("read-scaling", {})
        rng = np.random.default_rng(1)
        blocks = []
        for turn, (size, rate) in itertools.product(range(ROUNDS), per_s.items()):
            start, number = 3 * len(blocks) * SECOND, round(2 * rate * rng.normal(1, noise))
            latency_ns = rng.integers(SECOND // 10, SECOND, number)
            with run.open_table_writer("ops", len(blocks)) as ops:
                ops.write(requests(len(blocks), start + SECOND - latency_ns // 2, latency_ns))
            where = {"block": len(blocks), "arm": pool_size_arm_name(size), "round": turn, "vus": 1000}
            when = {"from_ns": start, "warm_until_ns": start, "to_ns": start + 2 * SECOND}
            blocks.append(a_load(**where, **when, pools={"pg2": size, "pg3": size}))
        run.update(blocks=blocks)
        run.set_status("complete")
        return run

    return written


def theory_of(run: Run) -> list[str]:
    """Return the theory table's values: whether the model fits, then its details."""
    return list(pool_size.tabulate_queueing_model_fit(run).iloc[:, 0])


@pytest.mark.before_release
def test_a_single_pool_size_is_drawn_but_not_called_sufficient(sweep: Sweep) -> None:
    run = sweep({16: 200.0})
    sizes = pool_size.find_smallest_sufficient_pool_size(pool_size.tabulate_throughput_by_round_and_size(run))
    assert sizes == pool_size.SufficientPoolSize(None, 16, (16,))
    assert list(figure(run).axes[0].lines[0].get_xdata()) == [16]


def test_smallest_sufficient_pool_size_is_reported_and_matches_queueing_theory(sweep: Sweep) -> None:
    run = sweep(a_pool())
    assert re.search("4 per node.*64.*10 %", build_pool_size_follow_up(run).answer)
    fits, *_, enough, busy, _ = theory_of(run)
    assert (fits, enough, busy[0]) == ("yes", "3", "5")
    table = pool_size.tabulate_pool_sizes(run)
    assert list(table.index) == [str(size) for size in SIZES]
    assert list(table["theory: wait at half the load, ms"])[-1] == "0"
    sheet = figure(run)
    FigureCanvasAgg(sheet).draw()
    assert sheet.axes[0].get_title().startswith("4 connections")


@pytest.mark.quick
def test_throughput_loss_of_an_oversized_pool_is_reported(sweep: Sweep) -> None:
    assert re.search(r"With 64 there are 3\d % fewer", build_pool_size_follow_up(sweep(a_pool(crowding=0.004))).answer)


@pytest.mark.before_release
def test_noisy_rounds_make_the_sufficient_size_inconclusive(sweep: Sweep) -> None:
    run = sweep(a_pool(), noise=0.2)
    assert (
        pool_size.find_smallest_sufficient_pool_size(
            pool_size.tabulate_throughput_by_round_and_size(run)
        ).smallest_confirmed
        is None
    )
    assert build_pool_size_follow_up(run).answer.startswith("Inconclusive after 4 rounds")
    (fits,) = theory_of(run)
    assert fits.startswith("unknown")


@pytest.mark.before_release
def test_largest_tried_size_is_reported_only_as_a_lower_bound(sweep: Sweep) -> None:
    run = sweep({size: 20.0 * size for size in (1, 2, 4, 8)})
    assert (
        pool_size.find_smallest_sufficient_pool_size(
            pool_size.tabulate_throughput_by_round_and_size(run)
        ).smallest_confirmed
        is None
    )
    assert build_pool_size_follow_up(run).answer.startswith("At least 8")


@pytest.mark.before_release
def test_too_small_a_pool_is_rarely_reported_as_sufficient() -> None:
    """Worst case: every other size gives a tenth less throughput than size 16."""
    rng, truth = np.random.default_rng(1), np.where(np.array(SIZES) == 16, 1 + 1.01 * pool_size.MIN_GAIN, 1.0)
    drawn = (truth * np.exp(rng.normal(0, 0.03, (ROUNDS, len(SIZES)))) for _ in range(60))
    found = [
        pool_size.find_smallest_sufficient_pool_size(pd.DataFrame(rates, columns=list(SIZES))).smallest_confirmed
        for rates in drawn
    ]
    assert sum(shown not in (16, None) for shown in found) <= intervals.binomial_upper_quantile(60)
    assert found.count(16) > 45


@pytest.mark.before_release
def test_poorly_fitting_queueing_model_gives_no_prediction(sweep: Sweep) -> None:
    run = sweep(dict(zip(SIZES, (90, 150, 80, 190, 190, 100, 190), strict=True)))
    assert build_pool_size_follow_up(run).answer.startswith("8 per node")
    fits, _largest_error, _allowed = theory_of(run)
    assert fits == "no"
    assert not any(name.startswith("theory") for name in pool_size.tabulate_pool_sizes(run))


def test_run_without_a_pool_size_sweep_reports_no_result(recorded_run: Run) -> None:
    assert build_pool_size_follow_up(recorded_run).command
    assert theory_of(recorded_run)[0].startswith("not fitted")
    assert "none" in pool_size.tabulate_pool_sizes(recorded_run).to_string()
    assert "No pool sizes" in figure(recorded_run).alt

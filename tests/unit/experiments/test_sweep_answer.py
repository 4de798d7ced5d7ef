"""The answer of a concurrency sweep claims a knee or a decline only where the measurements support one."""

import re
from collections.abc import Callable

import numpy as np
import pandas as pd
import pytest
from fixtures.synthetic_runs import MakeRun, as_if_asked
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from labkit.experiments.concurrency_sweep import figures as sweep_figures
from labkit.experiments.concurrency_sweep import findings as sweep
from labkit.experiments.concurrency_sweep.summary import summarize_run
from labkit.results.store import Run

pytestmark = pytest.mark.slow

STEEP = {1: 3000, 2: 6100, 5: 14_000, 10: 19_000, 20: 21_544, 50: 9000, 100: 7500, 200: 7000, 500: 6900}
"""A peak and a drop to a third, which the Universal Scalability Law cannot fit."""
SMOOTH = {n: 3000 * n / (1 + 0.05 * (n - 1) + 2e-4 * n * (n - 1)) for n in STEEP}
FLAT = {n: 3000 * n / (1 + 0.05 * (n - 1)) for n in STEEP}


@pytest.fixture
def measured(make_run: MakeRun, monkeypatch: pytest.MonkeyPatch) -> Callable[[dict[int, float]], Run]:
    """Build a sweep from requests/s by number of users, with 2 % noise; replicas are 1.2 times as fast."""

    def make(rates: dict[int, float]) -> Run:
        rng = np.random.default_rng(4)
        rows = [
            {"arm": arm, "vus": vus, "round": r, "nodes": nodes, "requests_per_s": gain * rate * rng.normal(1, 0.02)}
            for arm, nodes, gain in (("primary-only", 1, 1.0), ("replicas-round-robin", 2, 1.2))
            for r in range(3)
            for vus, rate in rates.items()
        ]
        blocks = pd.DataFrame(rows)
        levels = blocks.groupby(["arm", "vus"], as_index=False)[["requests_per_s"]].mean().assign(p99_ms=1.0)
        monkeypatch.setattr(sweep, "blocks", lambda _: blocks)
        monkeypatch.setattr("labkit.experiments.concurrency_sweep.summary.blocks", lambda _: blocks)
        monkeypatch.setattr(sweep, "compute_stats_by_user_count", lambda _: levels)
        return as_if_asked(make_run(rounds=1, workloads=("get-user",)), "concurrency-sweep", up_to_nodes=8)

    return make


def test_only_measured_values_are_reported_when_the_scalability_law_does_not_fit(measured: Callable[..., Run]) -> None:
    run = measured(STEEP)
    result = summarize_run(run)
    assert result.rows[0].value == pytest.approx(STEEP[20], rel=0.05)
    assert result.rows[0].remark == "with 20 users"
    assert re.search("lower.*500 users", result.adds), "the rounds show a fall, but no fit locates its start"
    assert re.search("Not estimated.*not fit", result.next[-1].answer)
    table = sweep.tabulate_usl_fits(run)["primary alone"]
    assert table["highest requests/s measured"].endswith("at 20 users")
    assert table["the law fits"] == "no"
    assert re.fullmatch(r"by [+−]\d+ % at \d+ users?", table["the law misses most"])
    assert table["it may miss"] == "by 10 %"
    assert {table[name] for name in table.index[4:]} == {"–"}
    drawn = sweep_figures.plot_concurrency_sweep(
        sweep.compute_stats_by_user_count(run), sweep.fit_usl_per_arm(run)
    ).axes[0]
    assert [line.get_linestyle() for line in drawn.lines if len(line.get_xdata()) > len(STEEP)] == [":", ":"]
    assert not [line for line in drawn.lines if line.get_marker() == "*"]


def test_decline_of_under_ten_percent_is_not_called_a_fall(measured: Callable[..., Run]) -> None:
    run = measured({1: 3000, 2: 6000, 5: 10_000, 10: 10_000, 20: 9450})
    assert any(law.has_declined for law in sweep.fit_usl_per_arm(run).values())
    assert summarize_run(run).adds.startswith("It took 5 users")


@pytest.mark.quick
def test_throughput_peak_is_reported_and_plotted_when_the_scalability_law_fits(measured: Callable[..., Run]) -> None:
    run = measured(SMOOTH)
    knee = float(sweep.compute_usl_parameters(run)["knee"].iloc[0])
    assert knee == pytest.approx(np.sqrt(0.95 / 2e-4), rel=0.15)
    result = summarize_run(run)
    assert "falls beyond" in result.adds
    assert str(round(knee)) in result.adds
    assert result.next[-1].answer.startswith("Not measured. Extrapolated, 8 nodes would give")
    sheet = sweep_figures.plot_concurrency_sweep(sweep.compute_stats_by_user_count(run), sweep.fit_usl_per_arm(run))
    drawn = sheet.axes[0]
    assert [line for line in drawn.lines if line.get_marker() == "*"]
    # Both arms have their knee at the same users: labels beside the stars would be printed over each other.
    assert not drawn.texts
    labels = [text.get_text() for text in sheet.legends[0].get_texts()]
    assert [label.split("; ")[0] for label in labels] == ["primary alone", "replicas"]
    assert all("star: its knee, " in label for label in labels)


@pytest.mark.before_release
def test_coherency_cost_that_may_be_zero_is_reported_as_an_upper_bound(measured: Callable[..., Run]) -> None:
    run = measured(FLAT)
    assert "falls" not in summarize_run(run).heading
    table = sweep.tabulate_usl_fits(run)["primary alone"]
    assert table["knee, users"] == "none"
    assert table["κ, coherency"].startswith("at most")


def test_rising_curve_is_not_reported_as_flat(measured: Callable[..., Run]) -> None:
    assert re.search("More than 8 users", summarize_run(measured({n: 1000.0 * n for n in (1, 2, 4, 8)})).adds)


@pytest.mark.before_release
@settings(max_examples=4, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(gains=st.lists(st.floats(1.05, 2.0), min_size=4, max_size=7))
def test_monotonic_curve_is_not_reported_as_falling(measured: Callable[..., Run], gains: list[float]) -> None:
    rates = {2**i: 1000 * float(gain) for i, gain in enumerate(np.cumprod(gains))}
    assert not re.search("falls|lower", summarize_run(measured(rates)).heading)


@pytest.mark.before_release
def test_decline_is_reported_even_with_too_few_levels_for_a_fit(measured: Callable[..., Run]) -> None:
    assert re.search("lower.*500 users", summarize_run(measured({1: 1000.0, 8: 5000.0, 500: 900.0})).adds)
    assert summarize_run(measured({1: 1000.0, 8: 5000.0, 500: 0.0})).adds.endswith("served no requests.")


def test_flat_curve_reports_the_users_needed_for_90_percent_of_peak(measured: Callable[..., Run]) -> None:
    flat = {1: 1000.0, 2: 2000.0, 4: 3990.0, 8: 4000.0, 16: 4100.0}
    assert summarize_run(measured(flat)).adds == "It took 4 users to reach 90 % of the peak."

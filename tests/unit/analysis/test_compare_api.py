"""`labkit.compare`: an assertion on the returned frame passes only if the runs support it."""

from collections.abc import Callable

import numpy as np
import pytest
from fixtures.synthetic_runs import shares_samples

import labkit
from labkit._internal import paths
from labkit.analysis.statistics import compare as statistics
from labkit.errors import BadInput
from labkit.experiments.catalogue import EXPERIMENTS
from labkit.results.store import Run

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:With fewer than three runs", "ignore:The comparison is inconclusive"),
]
ONE = {"workloads": ("get-user",), "block_s": 1.0, "warmup_s": 0.2}


def test_two_runs_are_compared_by_their_rounds(make_run: Callable[..., Run]) -> None:
    before, same, slower = (make_run(**ONE, rounds=6, rate=rate, seed=n) for n, rate in enumerate((4000, 4000, 2000)))
    assert labkit.compare(before, same).loc["p50_ms", "relative_high"].max() < 0.1
    with pytest.warns(UserWarning, match="not a 95 % CI") as told:
        found = labkit.compare(before, slower).loc["p50_ms"]
    assert [warning.filename for warning in told] == [__file__]
    assert found["before"].tolist() == before.table()["p50_ms"].tolist()
    assert found["after"].tolist() == slower.table()["p50_ms"].tolist()
    assert ((found["relative_low"] > 0.8) & (found["relative_high"] < 1.2)).all()
    assert {*found["unit"], *found["n"]} == {"round", 6}


@pytest.mark.filterwarnings("error::UserWarning")
def test_three_runs_per_group_give_the_same_intervals_as_the_compare_command(make_run: Callable[..., Run]) -> None:
    before, after = ([make_run(**ONE, rounds=1, rate=rate + n, seed=rate + n) for n in range(3)] for rate in (300, 400))
    found, known = labkit.compare(before, after).loc["p99_ms"], statistics.runs(before, after, ["p99_ms"])
    for column in ("relative", "relative_low", "relative_high"):
        assert found[column].tolist() == pytest.approx(known[column].tolist())
    assert set(found["unit"]) == {"run"}


@shares_samples
def test_single_failover_trials_compare_with_unbounded_intervals() -> None:
    found = labkit.compare("422c93", "3c6e03")
    assert found.loc["lost", "difference"] == 7448
    assert found.loc["rto_ms", "relative"] == pytest.approx(86.6 / 95.7 - 1, abs=0.001)
    assert found.loc["p99_ms", "relative_high"].max() == np.inf


@shares_samples
@pytest.mark.parametrize("experiment", [name for name in EXPERIMENTS if name not in statistics.COMPARABLE_EXPERIMENTS])
def test_a_run_of_any_experiment_does_not_differ_from_itself(experiment: str) -> None:
    run = labkit.open_run(next(paths.sample_runs_folder().glob(f"{experiment}/2*")))
    found = labkit.compare(run, run)
    assert set(found["relative"].dropna()) == {0}
    assert ((found["relative_low"] <= 0) & (found["relative_high"] >= 0)).all()
    if experiment in ("durability-matrix", "managed-failover", "quorum-commit", "read-consistency"):
        assert found["n"].min() >= 3, "each arm of the report has its trials or rounds"


def test_invalid_or_incomplete_runs_are_refused(make_run: Callable[..., Run]) -> None:
    failing, cut = make_run(**ONE, failures={("get-user", "primary-only"): 200}), make_run(**ONE, seed=2)
    cut.set_status("failed", "interrupted")
    with pytest.raises(BadInput, match=r"(?s)is not valid: .*were errors.*is not complete: .*interrupted"):
        labkit.compare(failing, cut)


def test_arm_missing_from_one_compared_run_is_dropped_with_a_warning(make_run: Callable[..., Run]) -> None:
    before, after = make_run(**ONE, rate=200), make_run(**ONE, rate=200, arms=("primary-only",))
    with pytest.warns(UserWarning, match=f"{after.id} lacks .*: get-user, replicas"):
        assert set(labkit.compare(before, after)["arm"]) == {"primary-only"}


@shares_samples
def test_run_with_cpu_interference_gives_unbounded_intervals() -> None:
    with pytest.warns(UserWarning, match="disturbed read-consistency"):
        assert set(labkit.compare("5679e8", "5679e8")["relative_high"]) == {np.inf}


@shares_samples
def test_concurrency_sweeps_are_compared_at_each_user_count() -> None:
    run = labkit.open_run("aa89a1")
    found = labkit.compare(run, run).loc["p99_ms"]
    assert found[["vus", "after"]].to_numpy().tolist() == run.table()[["vus", "p99_ms"]].to_numpy().tolist()
    assert set(found["n"]) == {3}
    assert np.isfinite(found["relative_high"]).all()


@shares_samples
def test_all_reasons_against_a_comparison_are_reported_together(recorded_run: Run) -> None:
    with pytest.raises(BadInput, match=r"(?s)runs of read-scaling and failover.*named twice"):
        labkit.compare([recorded_run, recorded_run], "422c93")
    with pytest.raises(BadInput, match=r"after.*no run"):
        labkit.compare(recorded_run, [])

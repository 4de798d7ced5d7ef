"""`labkit.compare`: an assertion on its frame holds only where the runs show that it does."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest

import labkit
from labkit import paths
from labkit.analysis.statistics import compare as statistics
from labkit.errors import BadInput
from labkit.experiments.catalogue import EXPERIMENTS
from labkit.run.store import Run

ONE = {"workloads": ("get-user",), "block_s": 1.0, "warmup_s": 0.2}


def test_two_runs_are_compared_by_their_rounds(make_run: Callable[..., Run]) -> None:
    before, same, slower = (make_run(**ONE, rounds=6, rate=rate, seed=n) for n, rate in enumerate((4000, 4000, 2000)))
    assert labkit.compare(before, same).loc["p50_ms", "relative_high"].max() < 0.1
    found = labkit.compare(before, slower).loc["p50_ms"]
    assert found["before"].tolist() == before.table()["p50_ms"].tolist()
    assert found["after"].tolist() == slower.table()["p50_ms"].tolist()
    assert ((found["relative_low"] > 0.8) & (found["relative_high"] < 1.2)).all()
    assert {*found["unit"], *found["n"]} == {"round", 6}


def test_three_runs_a_side_have_the_intervals_of_the_command(make_run: Callable[..., Run]) -> None:
    before, after = ([make_run(**ONE, rounds=1, rate=rate + n, seed=rate + n) for n in range(3)] for rate in (300, 400))
    found, known = labkit.compare(before, after).loc["p99_ms"], statistics.runs(before, after, ["p99_ms"])
    for column in ("relative", "relative_low", "relative_high"):
        assert found[column].tolist() == pytest.approx(known[column].tolist())
    assert set(found["unit"]) == {"run"}


def test_failovers_of_two_modes_compare_and_one_trial_rules_nothing_out() -> None:
    found = labkit.compare("422c93", "3c6e03")
    assert found.loc["lost", "difference"] == 7448
    assert found.loc["rto_ms", "relative"] == pytest.approx(86.6 / 95.7 - 1, abs=0.001)
    assert found.loc["p99_ms", "relative_high"].max() == np.inf


@pytest.mark.parametrize("experiment", [name for name in EXPERIMENTS if name not in statistics.COMPARABLE])
def test_a_run_of_any_experiment_does_not_differ_from_itself(experiment: str) -> None:
    run = labkit.open_run(next(paths.sample_runs().glob(f"{experiment}/2*")))
    found = labkit.compare(run, run)
    assert set(found["relative"].dropna()) == {0}
    assert ((found["relative_low"] <= 0) & (found["relative_high"] >= 0)).all()
    if experiment in ("durability-matrix", "managed-failover", "quorum-commit", "read-consistency"):
        assert found["n"].min() >= 3, "each arm of the report has its trials or rounds"


def test_all_that_keeps_runs_from_being_compared_is_said_at_once(recorded_run: Run) -> None:
    with pytest.raises(BadInput, match=r"(?s)runs of read-scaling and failover.*named twice"):
        labkit.compare([recorded_run, recorded_run], "422c93")
    with pytest.raises(BadInput, match="after names no run"):
        labkit.compare(recorded_run, [])

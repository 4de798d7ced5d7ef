"""Early stopping: rounds end at the target precision or at the time limit."""

from typing import Any

import numpy as np
import pytest

import labkit
from labkit._internal.names import PRIMARY_ONLY, REPLICAS
from labkit.analysis import frames
from labkit.analysis.statistics import compare, intervals
from labkit.clusters.cluster import Cluster
from labkit.experiments.read_scaling.summary import summarize_run
from labkit.results.checkers import completeness
from labkit.results.schema.events import StoppingRuleReached
from labkit.results.store import Run, open_run

SHORT: dict[str, Any] = {"cluster": "shared", "keep_cluster": True, "users": 2000, "vus": 2, "connections": 2}
SHORT |= {"workloads": "get-user", "arms": f"{PRIMARY_ONLY},{REPLICAS}", "think_s": 0.02, "rounds": 20}
SHORT |= {"duration_s": 10, "warmup_s": 0.1, "interventions_s": 0, "repeat_disturbed": 0}

pytestmark = pytest.mark.usefixtures("steady")


def recorded(**more: Any) -> Run:
    p = labkit.ReadScaling.build(SHORT | more)
    return open_run(labkit.read_scaling(p).path)


def test_rounds_stop_at_the_target_precision_and_report_a_widened_interval(
    cluster: Cluster, capfd: pytest.CaptureFixture[str]
) -> None:
    assert cluster.nodes
    run = recorded(within_percent=100, time_limit_s=0)
    assert not completeness.find_missing_or_damaged_data(run)
    by_round = frames.rounds(run).pivot(index="round", columns="arm", values="requests_per_s")
    rates = by_round[PRIMARY_ONLY], by_round[REPLICAS]
    before, after = (each.to_numpy() for each in rates)
    rounds = next(
        n for n in range(6, 21) if intervals.can_stop_early(before[:n], after[:n], 1.0)
    )  # 6, unless a round stalled
    assert [(each.why, each.rounds) for each in run._events_of(StoppingRuleReached)] == [("within_percent", rounds)]
    middle, low, high = np.log(intervals.paired_ratio(*rates))
    widened = middle + intervals.EARLY_STOP_WIDENING * (np.array([low, high]) - middle)
    baseline, candidate = frames.headline(run)["requests_per_s"]
    shift = np.log(candidate / baseline) - middle  # the interval also covers the ratio of the pooled rates
    valid = pytest.approx(np.expm1(widened + np.array([min(shift, 0), max(shift, 0)])), rel=1e-4, abs=1e-6)
    row, table = summarize_run(run).rows[0], compare.arms(run, ["requests_per_s"]).iloc[0]
    assert [row.low, row.high] == valid
    assert [table["relative_low"], table["relative_high"]] == valid
    assert f"after {rounds} rounds" in summarize_run(run).notes[0]
    progress = capfd.readouterr().err
    assert "±" in progress
    assert "get-user" not in progress, "progress shows the width of the interval, and no result"


@pytest.mark.before_release
def test_rounds_stop_at_the_time_limit_and_still_give_a_confidence_interval(cluster: Cluster) -> None:
    assert cluster.nodes
    run = recorded(within_percent=0, time_limit_s=1)
    assert [(each.why, each.rounds) for each in run._events_of(StoppingRuleReached)] == [("time_limit_s", 3)]
    assert not completeness.find_missing_or_damaged_data(run)
    row = summarize_run(run).rows[0]
    # With a think time, all three rounds can count the same requests, and identical rounds give no interval.
    assert (row.low is not None) == (len(set(row.rounds)) > 1)

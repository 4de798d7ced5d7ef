"""The round-robin mutex: the measured cost of a pick, and the cost needed to explain the original report."""

from pathlib import Path
from statistics import median
from typing import get_args

import pytest

from labkit._internal.names import Policy
from labkit.experiments.service import mutex_cost
from labkit.experiments.shared import policy_benchmark
from labkit.results.schema.events import NodeSelectionTiming
from labkit.results.store import Run, RunStore


@pytest.fixture
def run(tmp_path: Path) -> Run:
    return RunStore(tmp_path).create("service", {})


def timed(policy: Policy, pick_ns: float, threads: int = 1) -> NodeSelectionTiming:
    return NodeSelectionTiming(
        policy=policy, nodes=2, threads=threads, pick_ns=[pick_ns * (1 + i / 100) for i in range(9)]
    )


def test_every_balancing_policy_is_timed_with_one_thread_and_with_several(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(policy_benchmark, "_CONTENDED_NS", 200_000)
    costs = policy_benchmark.measure_node_selection_costs()
    # The report uses the median too. A single batch can show no CPU time at all.
    found = {(cost.policy, cost.threads): median(cost.pick_ns) for cost in costs}
    assert set(found) == {(name, threads) for name in get_args(Policy) for threads in (1, policy_benchmark.THREADS)}
    assert 0 < found["round-robin", 1] < found["round-robin-locked", 1] < 100_000


def test_fast_mutex_cannot_explain_the_slowdown_in_the_reference_report(run: Run) -> None:
    run.record_event(timed("round-robin", 30))
    run.record_event(timed("round-robin-locked", 100))
    run.record_event(timed("round-robin-locked", 200, threads=4))
    (note,) = mutex_cost.build_mutex_cost_notes(run)
    assert mutex_cost.read_reference_report_rates().implied_overhead_ns == pytest.approx(
        1e9 / 2665.4 - 1e9 / 2853.0, rel=0.01
    )
    assert "explains at most 0.87 %" in note
    assert str(
        mutex_cost.tabulate_replica_selection_cost(run).loc["round-robin-locked", "a pick alone, ns"]
    ).startswith("104")
    assert (
        mutex_cost.tabulate_replica_selection_cost(run).loc["round-robin-locked", "needed, times a pick alone"] == "237"
    )


def test_slow_mutex_may_explain_the_slowdown_in_the_reference_report(run: Run) -> None:
    run.record_event(timed("round-robin-locked", 25_000))
    assert "may explain" in mutex_cost.build_mutex_cost_notes(run)[0]


def test_run_without_balancing_policy_timings_has_no_mutex_notes(run: Run) -> None:
    assert mutex_cost.build_mutex_cost_notes(run) == []
    assert "none" in mutex_cost.tabulate_replica_selection_cost(run).to_string()

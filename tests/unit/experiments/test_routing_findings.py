"""Findings of the routing experiment, on synthetic runs with known values."""

import re
from collections.abc import Callable, Mapping
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from fixtures.run_records import a_host, a_host_cpu, a_load, a_server
from fixtures.synthetic_runs import sample_of, shares_samples

from labkit.analysis import export
from labkit.analysis.statistics import compare
from labkit.experiments.routing import figures, findings
from labkit.experiments.routing.failure_stats import (
    is_write_trial,
    summarize_failure_trials,
    tabulate_cpu_and_disruption_per_route,
)
from labkit.experiments.routing.parameters import Routing
from labkit.experiments.routing.route_costs import cost_per_route
from labkit.experiments.routing.summary import build_summary_chart
from labkit.results.schema import OUTCOMES, FaultImpact, RouteBlock
from labkit.results.store import Run, RunStore

pytestmark = pytest.mark.slow

SECOND = 1_000_000_000
BALANCED = "haproxy-leastconn"
RunOf = Callable[..., Run]


@pytest.fixture
def run_of(tmp_path: Path) -> RunOf:
    """`run_of({"libpq": 900}, …)`: four steady-state rounds with these requests/s by route, then two trials of
    a killed replica with the given seconds of downtime by route."""

    def made(rates: Mapping[str, float], bad: Mapping[str, float] | None = None, last: float = 0.5) -> Run:
        run = RunStore(tmp_path).create(
            "routing", Routing().as_dict(), host=a_host(), nodes=[a_server("pg1", "primary"), *map(a_server, NODES)]
        )
        rng, blocks = np.random.default_rng(1), []
        for turn in range(4):
            for route, rate in rates.items():
                blocks.append(_normal(run, len(blocks), route, turn, rate * rng.normal(1, 0.003), last))
        for turn in range(2):
            for route, bad_s in (bad or {}).items():
                blocks.append(_trial(run, len(blocks), route, turn, bad_s))
        run.update(blocks=blocks)
        run.set_status("complete")
        return run

    return made


NODES = ("pg2", "pg3")


def _normal(run: Run, number: int, route: str, turn: int, rate: float, last: float) -> RouteBlock:
    facts = {"block": number, "workload": "get-user, replicas alike", "arm": route, "round": turn, "phase": "alike"}
    facts |= {"from_ns": number * SECOND, "warm_until_ns": number * SECOND, "to_ns": (number + 1) * SECOND}
    direct = route == "round-robin"
    used = a_host_cpu(service=0.0 if direct else 0.1, idle=0.5 if direct else 0.4)
    _write(run, number, np.arange(number * SECOND, (number + 1) * SECOND, SECOND / rate).astype(np.int64), last)
    connections = {"pg2": 16, "pg3": 16} if direct else {route: 32}
    return _block(**facts, nodes=list(NODES), connections=connections, vus=10, host_cpu=used, disturbed=False)


def _trial(run: Run, number: int, route: str, turn: int, bad_s: float) -> RouteBlock:
    begins = number * SECOND
    facts = {"block": number, "workload": "get-user", "arm": route, "round": turn, "offered_per_s": 100.0}
    facts |= {"from_ns": begins, "warm_until_ns": begins, "to_ns": begins + 3 * SECOND, "nodes": list(NODES)}
    found = FaultImpact(
        requests=90, errors=round(10 * bad_s), hanging=0, bad_s=bad_s, longest_s=0.1, misled=None, even_s=None
    )
    _write(run, number, np.arange(begins, begins + SECOND, SECOND // 100), 0.5, failing=round(10 * bad_s))
    happened = {
        "trouble": "killed",
        "node": "pg3",
        "trouble_ns": begins + SECOND // 10,
        "back_ns": begins + SECOND // 2,
    }
    return _block(**facts, **happened, through=found, disturbed=False)


def _block(**facts: object) -> RouteBlock:
    return RouteBlock(**a_load().as_json() | facts)


def _write(run: Run, number: int, done: np.ndarray, last: float, failing: int = 0) -> None:  # type: ignore[type-arg]
    none = np.zeros(len(done), np.int32)
    by_last = (np.arange(len(done)) % 100 < 100 * last).astype(np.int32)
    outcome = np.where((np.arange(len(done)) >= 20) & (np.arange(len(done)) < 20 + failing), 1, 0).astype(np.int32)
    with run.open_table_writer("ops", number) as ops:
        ops.write(
            {"block": none + number, "node": (by_last, list(NODES)), "start_ns": done - 1_000_000, "wait_ns": none}
            | {"latency_ns": none + 1_000_000, "outcome": (outcome, OUTCOMES), "sqlstate": (none, [""]), "rows": none}
        )


def test_slower_balancer_is_reported_as_worse_with_its_cpu_cost(run_of: RunOf) -> None:
    run = run_of({"round-robin": 1000, BALANCED: 800})
    found = cost_per_route(run).set_index("route")
    assert found["relative"][BALANCED] == pytest.approx(-0.2, abs=0.01)
    assert found["balancer_us"]["round-robin"] == 0
    assert found["balancer_us"][BALANCED] == pytest.approx(0.1e6 / 800, rel=0.02)
    assert [row.significant_direction for row in run.answer.rows] == ["worse"]
    assert f"20 % fewer reads with {BALANCED}" in run.answer.says
    differs = next(each for each in compare.comparisons(run) if each.arm == BALANCED)
    assert [str(each) for each in differs.differs] == [f"route: round-robin → {BALANCED}"]


@pytest.mark.before_release
def test_small_significant_gain_is_slight_and_no_reason_to_choose_a_route(run_of: RunOf) -> None:
    run = run_of({"round-robin": 1000, BALANCED: 1050})
    assert [row.significant_direction for row in run.answer.rows] == ["better"]
    assert "slightly higher throughput" in run.answer.says
    assert set(findings.tabulate_recommended_routes(run)["take"]) == {"round-robin"}


@pytest.mark.before_release
def test_route_that_stopped_early_is_shown_with_the_rate_of_round_robin_in_its_rounds(run_of: RunOf) -> None:
    run = run_of({"round-robin": 1000, BALANCED: 800})
    run.update(blocks=[*run.blocks, _normal(run, len(run.blocks), "round-robin", 4, 2000, 0.5)])
    table = findings.tabulate_results(run).droplevel(0)
    assert int(table["requests/s"]["round-robin"].replace(",", "")) == pytest.approx(1200, rel=0.01)
    before, after, change = re.match(r"(\S+) → (\S+): (\S+)", table["against round-robin"][BALANCED]).groups()
    assert [int(before.replace(",", "")), int(after)] == pytest.approx([1000, 800], rel=0.01)
    assert change == "−20"


@pytest.mark.before_release
@pytest.mark.parametrize("rates", [(1000, 1000, 1200), (1200, 800, 1000), (1000, 800, 800)])
def test_summary_claims_only_significant_differences_between_balancers(run_of: RunOf, rates: tuple[int, ...]) -> None:
    others = dict(zip((BALANCED, "envoy-leastconn", "libpq"), rates, strict=True))
    found = run_of({"round-robin": 1000} | others).answer
    shows = {row.label: row.substantial_direction for row in found.rows if row.label != "libpq"}
    assert ("more reads" in found.says) == ("better" in shows.values())
    assert ("fewer reads" in found.says) == ("worse" in shows.values())
    if len(set(shows.values())) > 1:
        for route, shown in shows.items():
            assert (f"more reads with {route}" in found.says) == (shown == "better")
            assert (f"fewer reads with {route}" in found.says) == (shown == "worse")


@shares_samples
def test_summary_states_when_downtime_is_summed_over_several_failures() -> None:
    run = sample_of("routing")
    reads = summarize_failure_trials(run).query("route == 'round-robin'")
    reads = reads[~reads["trouble"].map(is_write_trial)]
    assert run.answer.adds.startswith(f"Summed over {len(reads)} failures")
    assert run.answer.adds.endswith(f"instead of {reads['bad_s'].sum():.1f} s.")


@pytest.mark.parametrize(("last", "fairness"), [(0.5, 1.0), (0.25, 0.8), (0.0, 0.5)])
def test_fairness_is_one_for_even_load_and_one_over_n_for_a_single_node(
    run_of: RunOf, last: float, fairness: float
) -> None:
    (row,) = cost_per_route(run_of({"round-robin": 1000}, last=last)).itertuples()
    assert row.unfit == pytest.approx(last, abs=0.01)
    assert row.fairness == pytest.approx(fairness, abs=0.01)


def test_failure_trials_rank_routing_methods_and_are_excluded_from_steady_state_results(
    run_of: RunOf, tmp_path: Path
) -> None:
    run = run_of({"round-robin": 1000, "libpq": 1000}, {"round-robin": 2.0, "libpq": 0.1})
    assert len(findings.tabulate_main_metrics(run)) == 2
    assert findings.find_validity_problems(run) == []
    assert summarize_failure_trials(run).set_index("route")["bad_s"].to_dict() == {"round-robin": 2.0, "libpq": 0.1}
    assert tabulate_cpu_and_disruption_per_route(run)["bad_s"].tolist() == [2.0, 0.1]
    assert findings.tabulate_recommended_routes(run)["take"]["Reads continue when a replica dies"] == "libpq"
    assert re.search(r"2 failures.*0\.1 s instead.*2 s", run.answer.adds)
    assert run.answer.short_warning == "2 trials"
    (even_again,) = set(findings.tabulate_failure_trials(run)["even again after, s"])
    assert re.search("^not .*2 of 2", even_again)
    drawn = build_summary_chart(run)
    assert drawn is not None
    assert "libpq" in drawn.html()
    for draw in (
        figures.plot_cpu_against_disruption,
        figures.plot_steady_state_throughput,
        figures.plot_failure_timeline,
    ):
        assert draw(run).svg().startswith("<?xml")
    rows = pd.read_csv(export.export_run(run, "trials", tmp_path / "trials.csv"))
    assert rows["route"].tolist() == ["round-robin", "libpq"] * 2


@pytest.mark.before_release
def test_run_without_failure_trials_reports_that_none_was_tried(run_of: RunOf) -> None:
    run = run_of({"round-robin": 1000})
    assert findings.tabulate_failure_trials(run).iloc[0, 0] == "none was tried"
    assert run.answer.says == "Nothing was compared."
    assert build_summary_chart(run) is None
    assert "No failure" in run_of({"round-robin": 1000, BALANCED: 800}).answer.adds
    for draw in (figures.plot_cpu_against_disruption, figures.plot_failure_timeline):
        assert "No failure" in draw(run).svg()


@pytest.mark.before_release
def test_a_single_route_has_a_message_in_place_of_the_comparison() -> None:
    run = sample_of("routing")
    run.record.blocks = [block for block in run.blocks if block.arm == "round-robin"]
    (ax,) = figures.plot_steady_state_throughput(run).axes
    assert (len(ax.lines), len(ax.texts)) == (0, 1)

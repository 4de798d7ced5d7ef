"""Findings of the service experiment, on synthetic runs with known values."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from fixtures.run_records import a_host_cpu
from fixtures.service_runs import CPU_US, PARTS, POOLS, Served, build
from fixtures.synthetic_runs import MakeRun

from labkit.analysis import frames
from labkit.analysis.frames import http_service
from labkit.analysis.html_charts import ChangeChart
from labkit.analysis.statistics import compare
from labkit.errors import BadInput
from labkit.experiments.service import figures, findings, request_breakdown
from labkit.experiments.service.parameters import ThroughAService
from labkit.experiments.service.summary import build_summary_chart
from labkit.results.schema import ArmTimeSlices, InterleavedResult
from labkit.results.store import Run, read_run

pytestmark = pytest.mark.slow


@pytest.fixture(scope="session")
def service_run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """One ordinary run through a service, for tests that only read."""
    return build(tmp_path_factory.mktemp("service") / "runs", Served())


@pytest.fixture
def make_service_run(tmp_path: Path) -> Callable[..., Run]:
    """`make_service_run(through=…, …)`: a synthetic run with these fields of `Served`."""

    def make(**changes: Any) -> Run:
        return build(tmp_path / "runs", Served(**changes))

    return make


def test_summary_covers_replica_gain_latency_breakdown_and_pool_size(service_run: Run) -> None:
    found = service_run.answer
    assert found.rows[0].significant_direction != "better"
    assert found.says.startswith("About the same")
    assert re.search("50 %.*way to", found.adds)
    limit, connections = (asked.answer for asked in found.next)
    assert re.match(r"Unknown.* (4\.9|5) times as many", limit)
    assert connections.startswith("4 per node")
    drawn = build_summary_chart(service_run)
    assert drawn is not None
    assert all(f", {share} %" in drawn.html() for share in (50, 20, 15, 10, 5))


@pytest.mark.before_release
def test_change_from_separate_turns_is_in_a_row_with_the_rates_of_those_turns(make_service_run: MakeRun) -> None:
    run = make_service_run(pools=(), policies=())
    workload = frames.headline(run)["workload"].iloc[0]
    arms = {
        arm: ArmTimeSlices(nodes=["pg1"], connections=4, responses=responses, seconds=[1.0] * 3)
        for arm, responses in zip(compare.ARMS, ([500, 510, 490], [650, 640, 660]), strict=True)
    }
    run.update(interleaved=[InterleavedResult(workload=workload, turn_s=0.25, arms=arms)])
    table = findings.tabulate_results(read_run(run.path)).loc[workload]
    shown = table[["primary alone", "replicas", "paired difference"]]
    assert shown.loc["requests/s in separate turns"].tolist() == ["500", "650", "+30 %"]
    assert shown.loc["requests/s", "paired difference"] == ""
    assert "compared" not in table


@pytest.mark.before_release
def test_summary_reports_idle_connections_when_requests_wait_in_the_pool(make_service_run: MakeRun) -> None:
    waiting = {"wait": 0.0, "way_in": 0.03, "handler": 0.02, "pool": 0.92, "query": 0.02, "way_out": 0.01}
    run = make_service_run(parts=waiting, pools=(), policies=())
    # 100 users spend 2 % of their time in queries, on 8 connections.
    assert re.search("75 %.*idle", run.answer.next[1].answer)


@pytest.mark.before_release
def test_bottleneck_is_unknown_when_other_programs_used_the_cpu(make_service_run: MakeRun) -> None:
    run = make_service_run(several=3000.0, pools=(), policies=())
    run.update(blocks=[block.with_changes(host_cpu=a_host_cpu(others=1.0), disturbed=True) for block in run.blocks])
    assert run.answer.short_warning == "shared CPU"
    assert run.answer.next[0].answer.startswith("Unknown")


def test_latency_parts_sum_to_the_total_latency(service_run: Run) -> None:
    parts = http_service.latency_breakdown_by_block(service_run)
    assert parts["added_up"].to_numpy() == pytest.approx(1, abs=0.05)
    shares = request_breakdown.compute_latency_breakdown(service_run).groupby("part")["share"].mean()
    assert shares.to_dict() == pytest.approx({name: share for name, share in PARTS.items() if name != "wait"}, abs=1e-3)
    assert "parts unknown" not in [doubt.tag for doubt in service_run.answer.doubts]


@pytest.mark.before_release
def test_latency_breakdown_is_withheld_when_parts_do_not_sum_to_the_total(make_service_run: MakeRun) -> None:
    run = make_service_run(timed_slower=1.1, pools=(), policies=())
    assert run.answer.short_warning == "parts unknown"
    assert re.search("110|109", run.answer.doubts[0].phrase)
    assert "of its time" not in run.answer.heading
    assert isinstance(build_summary_chart(run), ChangeChart)


def test_cpu_per_request_is_attributed_to_each_process(service_run: Run) -> None:
    found = request_breakdown.compute_cpu_breakdown(service_run).set_index(["through", "process"])["us"]
    assert found[True, "service"] == pytest.approx(CPU_US["service"], rel=0.02)
    assert found[True, "servers"] == pytest.approx(found[False, "servers"], rel=0.02)
    assert (False, "service") not in found.index
    idle = http_service.cpu_per_request(service_run)["idle_service_cores"].dropna()
    assert idle.to_numpy() == pytest.approx(0.001)
    assert request_breakdown.tabulate_cpu_per_request(service_run).iloc[-1]["share of a core"] == "0.1 %"


def tabulate_usage_with_pool_wait(run: Run) -> pd.DataFrame:
    usage = findings.filter_service_arms(frames.resources(run))
    return pd.concat([usage, http_service.pool_wait_over_time(usage)], ignore_index=True)


def test_littles_law_holds_for_every_pool(service_run: Run) -> None:
    pools = findings.filter_service_arms(http_service.tabulate_pool_stats(service_run))
    assert set(pools["node"]) == {node for pool in POOLS.values() for node in pool}
    assert pools["busy"].to_numpy() == pytest.approx(pools["in_use"].to_numpy(), rel=0.01)
    assert pools["queued"].to_numpy() == pytest.approx(pools["waiting"].to_numpy(), rel=0.01)
    usage = tabulate_usage_with_pool_wait(service_run)
    acquire = usage[usage["metric"] == "acquire_ms"]["value"]
    assert acquire.to_numpy() == pytest.approx(50 * PARTS["pool"], rel=0.02)


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ({"pool_sizes": "4,2"}, ["pool_sizes: '4,2' must ascend"]),
        ({"pool_sizes": "100,200"}, ["up to 326", "max_connections"]),
        ({"step_s": 0.2}, ["step_s: 0.2 s is too short"]),
        ({"duration_s": 1, "rounds": 4}, ["rounds: 4 rounds of 0.25 s", "raise duration_s to 2"]),
        ({"replicas": 0}, ["replicas"]),
        ({"vus": 2, "processes": 3}, ["cannot share vus: 2"]),
    ],
)
def test_invalid_service_parameters_are_rejected_up_front(values: dict[str, Any], words: list[str]) -> None:
    with pytest.raises(BadInput) as caught:
        ThroughAService.build(values)
    for word in words:
        assert word in str(caught.value)


@pytest.mark.before_release
def test_missing_interval_and_cpu_samples_are_reported(make_service_run: MakeRun) -> None:
    run = make_service_run(pools=(), policies=(), rounds=1)
    run.update(blocks=[block.with_changes(host_cpu=None) for block in run.blocks])
    assert np.isnan(request_breakdown.compute_latency_breakdown(run)["low"]).all()
    assert re.search("1 round.*no confidence interval", run.answer.adds)
    assert "not known" in request_breakdown.tabulate_cpu_per_request(run).to_string()


@pytest.mark.before_release
@pytest.mark.parametrize(("per_s", "is_limit"), [(3000.0, True), (1900.0, False)])
def test_single_service_process_is_the_bottleneck_only_if_several_processes_are_faster(
    make_service_run: MakeRun, per_s: float, is_limit: bool
) -> None:
    run = make_service_run(several=per_s, pools=(), policies=())
    assert run.answer.next[0].answer.startswith("Yes") == is_limit
    assert "2 processes" in [row.remark for row in run.answer.rows]
    assert [len(pair.differs) for pair in compare.comparisons(run)] == [1] * 6
    assert findings.tabulate_multi_process_gain(run).shape == (1, 5)


@pytest.mark.parametrize("values", [{"connections": 2}, {"connections": 140, "step_s": 0}, {"vus": 1}])
def test_service_uses_one_process_when_parameters_leave_no_room_for_more(values: dict[str, Any]) -> None:
    p = ThroughAService.build(values)
    assert not p.includes_multi_process_arms
    assert "service_processes: skipping the multi-process service" in p.list_adjustment_notices()[-1]


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("hits", "label", "note"), [(0, "no hits", "match no rows"), (0.5, "50 % hits", "50 % of the")]
)
def test_search_hit_ratio_is_reported_and_only_empty_searches_are_compared_with_the_reference(
    make_service_run: MakeRun, hits: float, label: str, note: str
) -> None:
    run = make_service_run(workloads=("search-users",), hit_ratio=hits, pools=(), policies=())
    assert note in run.answer.notes[-1]
    assert f"search-users, {label}" in figures.plot_cpu_per_request(run).alt
    assert ("original: replicas" in findings.tabulate_results(run)) == (not hits)

"""The load generator measures correctly: a stall, a server compared with itself, and a rate above capacity."""

import time
from dataclasses import replace

import pytest
from fixtures.clusters import paused
from fixtures.counted_loads import running_load

from labkit.analysis.frames.block_stats import blocks
from labkit.clusters.cluster import Cluster
from labkit.experiments.max_throughput import findings as search_findings
from labkit.experiments.max_throughput.parameters import MaxThroughput
from labkit.experiments.max_throughput.runner import max_throughput
from labkit.experiments.measuring_honestly import findings
from labkit.experiments.measuring_honestly.parameters import MeasuringHonestly
from labkit.experiments.measuring_honestly.runner import measuring_honestly
from labkit.loadgen.generator.arrivals import ClosedLoop, OpenLoop
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.workloads.get_user import GetUserByNumberWorkload

pytestmark = pytest.mark.long


def sleep_in_every_request(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    class Sleeps(GetUserByNumberWorkload):
        statement = f"SELECT pg_sleep({seconds}) WHERE $1::text IS NOT NULL"

        def make_result_checker(self):
            return lambda result, _: result.ntuples == 1

    monkeypatch.setattr("labkit.kit.measuring.prepared_load.create_workload", lambda _, data, **__: Sleeps(data))


@pytest.mark.parametrize(
    "arrivals", [OpenLoop(200, "constant"), ClosedLoop(4, think_s=4 / 200)], ids=["open", "closed"]
)
def test_stall_delays_every_due_request_in_open_loop_but_one_per_user_in_closed_loop(
    load: LoadSpec, cluster: Cluster, arrivals: OpenLoop | ClosedLoop
) -> None:
    with running_load(replace(load, arrivals=arrivals, timeout_s=60)) as running:
        running.wait_for(10)
        with paused(cluster.primary()):
            time.sleep(0.5)  # the length of the stall, in which 100 requests are due
            end_ns = time.monotonic_ns() - load.epoch_ns
        running.wait_for(120)
    ops = running.ops
    delayed = ((ops["start_ns"] < end_ns) & (ops["start_ns"] + ops["latency_ns"] > end_ns)).sum()
    assert delayed >= 90 if isinstance(arrivals, OpenLoop) else 0 < delayed <= 4


@pytest.mark.usefixtures("lab_data", "steady")
def test_coordinated_omission_experiment_records_a_stall_and_same_server_comparisons() -> None:
    p = MeasuringHonestly.build(
        {"cluster": "own-honest", "replicas": 0, "users": 2000, "connections": 8, "vus": 2, "rate": 200}
        | {"comparisons": 2, "pairs": 3, "pair_block_s": 0.1, "warmup_s": 0.05, "block_s": 2, "little_levels": "1"}
    )
    run = measuring_honestly(p)
    for metric in ("requests_per_s", "p50_ms"):
        assert len(findings.compare_server_with_itself(run, metric)) == 2
    assert findings.count_responses_slower_than(run, findings.OPEN_LOOP, 250) > findings.count_responses_slower_than(
        run, findings.CLOSED_LOOP, 250
    )


@pytest.mark.usefixtures("lab_data", "steady")
def test_throughput_search_ends_between_a_sustained_rate_and_a_failed_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """2 connections and 100 ms per request serve 20 requests per second at most."""
    sleep_in_every_request(monkeypatch, 0.1)
    p = MaxThroughput.build(
        {"cluster": "own-search", "replicas": 0, "users": 2000, "connections": 2, "rate_low": 10, "rate_high": 160}
        | {"p99_limit_ms": 1000, "trial_s": 1, "arrival": "constant", "precision": 0.5, "confirm": 1}
    )
    run = max_throughput(p)
    trials = blocks(run)
    assert 10 <= run.record.found_per_s < 40
    assert set(trials["holds"]) == {True, False}
    assert not trials[trials["offered_per_s"] >= 40]["holds"].any()
    assert search_findings.tabulate_main_metrics(run)["p99_ms"].iloc[0] <= 1000 * 1.05


@pytest.mark.before_release
@pytest.mark.usefixtures("lab_data", "steady")
def test_rate_is_sustained_when_requests_take_longer_than_the_warm_up(monkeypatch: pytest.MonkeyPatch) -> None:
    sleep_in_every_request(monkeypatch, 0.7)
    p = MaxThroughput.build(
        {"cluster": "own-search", "replicas": 0, "users": 2000, "connections": 40, "rate_low": 30, "rate_high": 31}
        | {"p99_limit_ms": 2000, "warmup_s": 0.1, "trial_s": 1, "arrival": "constant", "confirm": 1}
    )
    assert max_throughput(p).record.found_per_s == 31

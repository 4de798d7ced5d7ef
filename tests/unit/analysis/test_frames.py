"""The data frames of a synthetic run reproduce the values it was generated from."""

import itertools
import re
from collections.abc import Callable, Iterable
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from fixtures.run_records import a_host_cpu, a_load
from fixtures.synthetic_runs import NODES, SECOND, UNMEASURED, MakeRun, requests
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from labkit.analysis import frames
from labkit.analysis.report import tables
from labkit.analysis.run_answers import verdicts
from labkit.analysis.statistics import compare
from labkit.errors import RunUnreadable
from labkit.results.store import Run, RunStore

pytestmark = pytest.mark.slow


def select_arm(frame: pd.DataFrame, workload: str = "get-user", arm: str = "primary-only") -> pd.DataFrame:
    return frame[(frame["workload"] == workload) & (frame["arm"] == arm)]


def measured_ops(run: Run, workload: str, arm: str) -> pd.DataFrame:
    """Return the requests scheduled in the measured part of a block, regardless of when they finished."""
    ops = run.table("ops")
    parts = [
        ops[(ops["block"] == b.block) & (ops["start_ns"] >= b.warm_until_ns) & (ops["start_ns"] < b.to_ns)]
        for b in run.blocks
        if (b.workload, b.arm) == (workload, arm)
    ]
    return pd.concat(parts)


@pytest.mark.quick
def test_summary_table_counts_only_requests_scheduled_after_the_warm_up(recorded_run: Run) -> None:
    ops = measured_ops(recorded_run, "search-users", "replicas-round-robin")
    row = select_arm(frames.headline(recorded_run), "search-users", "replicas-round-robin").iloc[0]
    assert row["requests"] == len(ops)
    assert row["requests_per_s"] == pytest.approx(len(ops) / 6.0, rel=0.002)  # some responses came after the end
    expected = np.percentile(ops["latency_ns"] / 1e6, [50, 90, 95, 99, 100])
    assert row[["p50_ms", "p90_ms", "p95_ms", "p99_ms", "max_ms"]].to_numpy(float) == pytest.approx(expected, rel=1e-6)
    assert len(ops) < (recorded_run.table("ops")["block"].isin([7, 8, 11])).sum()


@pytest.mark.quick
def test_errors_are_counted_and_kept_out_of_latency(make_run: MakeRun) -> None:
    run = make_run(failures={("get-user", "primary-only"): 30}, rounds=2)
    run.update(blocks=[block.with_changes(problems={"57P01": f"first of {block.block}"}) for block in run.blocks])
    row = select_arm(frames.headline(run)).iloc[0]
    assert row["errors"] == 60
    assert row["requests_per_s"] == pytest.approx((row["requests"] - 60) / 4.0, rel=0.002)
    assert frames.errors(run).to_dict("records") == [
        {"workload": "get-user", "arm": "primary-only", "sqlstate": "57P01", "requests": 60, "message": "first of 0"}
    ]
    assert select_arm(frames.per_second(run))["errors_per_minute"].sum() == pytest.approx(60 * 60)


def test_each_script_of_a_mix_has_its_own_statistics(make_run: MakeRun, recorded_run: Run) -> None:
    """Two in three requests ran the first script. Some failed requests were never sent and so have no script."""
    run = make_run(workloads=("get-user",), rounds=2, failures={("get-user", "primary-only"): 15})
    ops = run.table("ops")
    number = np.arange(len(ops), dtype=np.int32)
    which = np.where((ops["outcome"] == "fail") & (number % 5 == 0), 2, number % 3 // 2)
    with run.open_table_writer("scripts", "load") as scripts:
        same = {name: ops[name] for name in ("block", "start_ns", "latency_ns", "outcome")}
        scripts.write(same | {"script": (which, ["read", "write", ""])})
    found = frames.scripts(run)
    rows = itertools.product(("primary-only", "replicas-round-robin"), ("read", "write"))
    assert list(zip(found["arm"], found["script"], strict=True)) == list(rows)
    for row in found.itertuples():
        mine = measured_ops(run, "get-user", row.arm)
        mine = mine[which[mine.index] == ["read", "write"].index(row.script)]
        right = mine[mine["outcome"] == "ok"]
        assert row.requests == len(mine)
        assert row.error_share == pytest.approx(1 - len(right) / len(mine))
        expected = np.percentile(right["latency_ns"] / 1e6, [50, 95, 99])
        assert [row.p50_ms, row.p95_ms, row.p99_ms] == pytest.approx(expected, rel=1e-6)
    answered = frames.headline(run)["requests_per_s"].tolist()
    assert found.groupby("arm")["requests_per_s"].sum().tolist() == pytest.approx(answered)
    assert found["error_share"].gt(0).tolist() == [True, True, False, False]
    assert re.search("Median.*replicas: read 50 ms", str(verdicts(run)))
    assert frames.scripts(recorded_run).empty


def test_per_round_totals_match_the_summary_table(recorded_run: Run) -> None:
    rounds, headline = frames.rounds(recorded_run), frames.headline(recorded_run)
    assert len(rounds) == 12
    assert rounds.groupby(["workload", "arm"])["requests"].sum().sum() == headline["requests"].sum()
    assert rounds["wait_p50_ms"].to_numpy() == pytest.approx(0.2 * rounds["p50_ms"].to_numpy(), rel=0.01)


def test_per_second_buckets_cover_the_measured_time_once_and_never_span_two_rounds(make_run: MakeRun) -> None:
    run = make_run(block_s=2.7, rounds=2)
    seconds = select_arm(frames.per_second(run))
    assert len(seconds) == 6  # three bins of 0.9 s in each of two rounds: no remainder
    assert seconds["second"].tolist() == pytest.approx([0.45, 1.35, 2.25, 3.15, 4.05, 4.95])
    assert seconds["round"].tolist() == [0, 0, 0, 1, 1, 1]
    total = (seconds["requests_per_s"] * 0.9).sum()
    head = select_arm(frames.headline(run)).iloc[0]
    assert total == pytest.approx(head["requests_per_s"] * head["measured_s"], rel=1e-3)
    assert (seconds["service_p50_ms"] < seconds["p50_ms"]).all()


def test_latency_ecdf_reaches_one_at_the_slowest_request(recorded_run: Run) -> None:
    curve, row = select_arm(frames.ecdf(recorded_run)), select_arm(frames.headline(recorded_run)).iloc[0]
    assert curve["share"].is_monotonic_increasing
    assert curve["latency_ms"].is_monotonic_increasing
    assert curve["share"].iloc[-1] == 1.0
    assert curve["latency_ms"].iloc[-1] == pytest.approx(row["max_ms"])
    assert np.interp(0.5, curve["share"], curve["latency_ms"]) == pytest.approx(row["p50_ms"], rel=0.01)


def one_block(
    folder: Path, latency: np.ndarray, outcome: np.ndarray, cuts: Iterable[int] = (), rate: float | None = None
) -> Run:
    """Build a run of requests scheduled evenly over ten seconds, split into files at the indexes `cuts`."""
    run = RunStore(folder).create("read-scaling", {})
    due = np.linspace(0, 10 * SECOND - 1, len(latency)).astype(np.int64)
    edges = sorted({0, len(latency), *(c for c in cuts if c < len(latency))})
    for number, (a, b) in enumerate(itertools.pairwise(edges)):
        with run.open_table_writer("ops", f"part-{number}") as part:
            part.write(requests(0, due[a:b], latency[a:b], outcome[a:b]))
    run.update(blocks=[a_load(vus=None if rate else 1, offered_per_s=rate, to_ns=10 * SECOND)])
    run.set_status("complete")
    return run


def test_requests_that_finish_after_the_block_count_in_the_percentiles(tmp_path: Path) -> None:
    """Every tenth request outlasts its block. Counting only requests that finish in the block would miss them."""
    latency = np.where(np.arange(10_000) % 10 == 0, 12 * SECOND, SECOND // 1000)
    run = one_block(tmp_path, latency, np.zeros(10_000, np.int32), rate=1000.0)
    row = frames.headline(run).iloc[0]
    assert row["p95_ms"] == row["p99_ms"] == 12_000
    assert row["requests_per_s"] == pytest.approx(900, abs=1)
    assert "Requests queued" not in str(verdicts(run))


def test_steadily_growing_latency_is_reported_as_a_backlog(tmp_path: Path) -> None:
    run = one_block(tmp_path, np.arange(10_000) * SECOND // 1000, np.zeros(10_000, np.int32), rate=1000.0)
    assert re.search("queued.*primary alone.*500 of 1,000", str(verdicts(run)))


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    latencies=st.lists(st.integers(1, 10**10), min_size=1, max_size=60),
    cuts=st.lists(st.integers(0, 60), max_size=3),
    ok=st.lists(st.booleans(), min_size=60, max_size=60),
)
def test_summary_table_does_not_depend_on_how_requests_are_split_into_files(
    tmp_path: Path, latencies: list[int], cuts: list[int], ok: list[bool]
) -> None:
    latency = np.array(latencies, np.int64)
    outcome = np.where(ok[: len(latency)], 0, 1).astype(np.int32)
    run = one_block(tmp_path, latency, outcome, cuts)
    row = frames.headline(run).iloc[0]
    right = latency[outcome == 0] / 1e6
    assert row["requests"] == len(latency)
    assert row["errors"] == len(latency) - len(right)
    if len(right):
        assert row["p99_ms"] == pytest.approx(np.percentile(right, 99), rel=1e-5)
        assert row["mean_ms"] == pytest.approx(right.mean(), rel=1e-5)
    else:
        assert np.isnan(row["p99_ms"])


@pytest.mark.quick
def test_counters_become_rates_and_gauges_are_unchanged(recorded_run: Run) -> None:
    usage = frames.resources(recorded_run)
    by_metric = usage.groupby(["node", "metric"])["value"].mean()
    assert by_metric["pg1", "cpu_percent"] == pytest.approx(60)
    assert by_metric["generator", "cpu_percent"] == pytest.approx(40)
    assert by_metric["pg3", "read_bytes_per_s"] == pytest.approx(2**20)
    assert by_metric["host", "load5"] == 1.5
    assert not usage["metric"].str.endswith("_total").any()
    assert usage["second"].between(0, 6).all()


def test_counter_reset_gives_no_rate_and_no_rate_spans_two_blocks(make_run: MakeRun) -> None:
    run = make_run(rounds=2, workloads=("get-user",))
    samples = run.table("samples")
    restarted = run.blocks[1].warm_until_ns + SECOND
    counted = (samples["node"] == "pg1") & (samples["metric"] == "cpu_seconds_total")
    samples.loc[counted & (samples["t_ns"] >= restarted), "value"] -= 1000.0
    (run.path / "samples" / "sampler.parquet").unlink()
    with run.open_table_writer("samples", "sampler") as part:
        part.write({name: samples[name].tolist() for name in samples.columns})
    usage = frames.resources(run)
    rates = usage[(usage["node"] == "pg1") & (usage["metric"] == "cpu_percent")]
    assert rates["value"].to_numpy() == pytest.approx(60)
    whole = usage[(usage["node"] == "pg2") & (usage["metric"] == "cpu_percent")]
    assert len(rates) == len(whole) - 1


def test_disk_space_reports_the_first_and_last_sample(recorded_run: Run) -> None:
    space = frames.disk_space(recorded_run).set_index(["node", "metric"])
    assert space.loc[("pg1", "data_directory_bytes"), "first"] == 100 * 2**20
    times = recorded_run.table("samples")["t_ns"]
    assert space.loc[("pg3", "data_directory_bytes"), "last"] == (100 + times.max() / SECOND) * 2**20


def test_unmeasured_metrics_have_a_reason_and_no_rows(recorded_run: Run) -> None:
    missing, usage = frames.not_measured(recorded_run), frames.resources(recorded_run)
    assert set(missing["metric"]) == {"received_bytes_per_s", "sent_bytes_per_s"}
    assert set(missing["node"]) == set(NODES)
    assert set(missing["reason"]) == {UNMEASURED}
    assert not usage["metric"].isin(missing["metric"]).any()


def test_utilisation_is_in_cores_and_sums_to_the_core_count(make_run: MakeRun) -> None:
    found = frames.utilisation(make_run(rounds=1, host_cpu=a_host_cpu(others=0.1, idle=0.4)))
    parts = found[[name for name in found if name.endswith("_cores")]]
    assert parts.sum(axis="columns").to_numpy() == pytest.approx(2)
    assert found["pg1_cores"].to_numpy() == pytest.approx(0.8)
    assert found["others_cores"].to_numpy() == pytest.approx(0.1)
    table = tables.utilisation(make_run(rounds=1, host_cpu=a_host_cpu()))
    assert {"pg1, cores", "load generator, cores", "other programs, cores", "idle, cores"} <= set(table.columns)


def test_utilisation_reports_time_throttled_by_a_cpu_limit(make_run: MakeRun) -> None:
    run = make_run(rounds=1)
    t_ns = np.arange(0, run.blocks[-1].to_ns, SECOND // 2)
    with run.open_table_writer("samples", "throttling") as part:
        part.write(
            {
                "t_ns": t_ns,
                "node": ["pg1"] * len(t_ns),
                "metric": ["throttled_seconds_total"] * len(t_ns),
                "value": t_ns / SECOND * 0.4,
            }
        )
    assert frames.utilisation(run)["throttled_percent"].to_numpy() == pytest.approx(40)


def test_bottleneck_probing_rounds_and_rerun_rounds_are_excluded_from_statistics(make_run: MakeRun) -> None:
    plain = make_run(rounds=3, seed=5)
    run = make_run(rounds=3, seed=5, changes={"connections doubled": 2.0})
    for frame_of in (frames.headline, frames.rounds, frames.per_second, frames.ecdf, frames.littles_law, frames.blocks):
        pd.testing.assert_frame_equal(frame_of(run), frame_of(plain))
    assert len(frames.resources(run)) == len(frames.resources(plain))
    run = make_run(rounds=3, seed=5)
    run.update(blocks=[block.with_changes(replaced=block.round == 1) for block in run.blocks])
    assert set(frames.rounds(run)["round"]) == {0, 2}
    assert frames.headline(run)["measured_s"].to_numpy() == pytest.approx(4)
    assert set(compare.arms(run)["n"]) == {2}


def test_littles_law_check_passes_consistent_runs_and_flags_a_wrong_user_count(make_run: MakeRun) -> None:
    for think_s in (0, 0.025):
        assert frames.littles_law(make_run(rounds=2, think_s=think_s))["ok"].all()
    run = make_run(rounds=2)
    run.update(blocks=[block.with_changes(vus=60) for block in run.blocks])
    law = frames.littles_law(run)
    assert not law["ok"].any()
    assert law["deviation_percent"].to_numpy() == pytest.approx(-100 / 6, abs=1.5)


@pytest.mark.quick
def test_wrong_responses_errors_and_interruption_make_a_run_invalid(make_run: MakeRun) -> None:
    run = make_run(wrong=2, failures={("search-users", "replicas-round-robin"): 100}, rounds=1, status="failed")
    problems = "\n".join(frames.validity(run))
    assert re.search("not finish.*interrupted", problems)
    assert "get-user, primary-only: 2 responses were wrong" in problems
    assert "search-users, replicas: 5" in problems
    assert len(frames.validity(run)) == 3


def test_summary_table_raises_for_a_run_interrupted_before_measurement(tmp_path: Path) -> None:
    run = RunStore(tmp_path).create("read-scaling", {})
    with pytest.raises(RunUnreadable, match="interrupted"):
        frames.headline(run)
    assert frames.resources(run).empty


def test_reference_report_figures_have_the_same_columns_as_the_summary_table(recorded_run: Run) -> None:
    reference = frames.reference()
    assert list(reference.columns) == list(frames.headline(recorded_run).columns)
    row = select_arm(reference).iloc[0]
    assert (row["requests"], row["errors"]) == (856_449, 0)
    assert row["requests_per_s"] == pytest.approx(2853.0007)
    assert row["p95_ms"] == 580.42
    assert reference["p99_ms"].isna().all()


def test_open_loop_run_reports_offered_rate_and_dropped_requests(make_run: Callable[..., Run]) -> None:
    run = make_run(failures={("get-user", "primary-only"): 7}, sqlstate="LK002", offered_per_s=1000.0, wait_share=0.5)
    head = frames.headline(run)
    assert frames.is_open(run)
    assert head["dropped"].tolist() == [21, 0, 0, 0]
    assert (head["offered_per_s"] == 1000).all()
    assert head["service_p99_ms"].to_numpy() == pytest.approx(head["p99_ms"].to_numpy() / 2, rel=1e-3)
    assert frames.littles_law(run).empty
    table = tables.headline(run)
    assert table.loc[("get-user", "dropped"), "primary alone"] == "21"
    assert "asked for/s" not in tables.headline(make_run()).index.get_level_values(1)
    # Open-loop throughput equals the offered rate, so the answer does not compare it.
    assert {row.measure for row in run.answer.rows} == {"p50, ms", "p99, ms"}
    assert "open" in tables.littles_law(run).to_string()


def test_block_shorter_than_the_sampling_interval_has_no_resource_metrics(make_run: Callable[..., Run]) -> None:
    run = make_run(rounds=1)
    short = [block.with_changes(from_ns=block.from_ns + 1, to_ns=block.from_ns + 2) for block in run.blocks]
    run.update(blocks=[block.with_changes(warm_until_ns=block.from_ns) for block in short])
    assert frames.resources(run).empty
    assert frames.utilisation(run)["throttled_percent"].isna().all()

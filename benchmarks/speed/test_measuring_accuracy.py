"""The accuracy of the load generators: stalls, percentiles beside pgbench's, false positives, the highest rate."""

import os
import subprocess
import threading
import time
from dataclasses import replace
from pathlib import Path

import numpy as np
import psycopg
import pytest
from fixtures.clusters import paused
from fixtures.loads import DATA, with_connections
from fixtures.optional_programs import needs

from labkit._internal.progress import Progress
from labkit.analysis.frames import headline, littles_law
from labkit.analysis.frames.block_stats import blocks
from labkit.analysis.statistics.intervals import binomial_upper_quantile
from labkit.clusters.cluster import Cluster
from labkit.experiments.max_throughput import findings as search_findings
from labkit.experiments.max_throughput.parameters import MaxThroughput
from labkit.experiments.max_throughput.runner import max_throughput
from labkit.experiments.measuring_honestly import findings
from labkit.experiments.measuring_honestly.parameters import MeasuringHonestly
from labkit.experiments.measuring_honestly.runner import measuring_honestly
from labkit.experiments.service import k6
from labkit.loadgen.generator.arrivals import ClosedLoop, OpenLoop
from labkit.loadgen.generator.block_runner import BlockRunner, ScheduledBlock
from labkit.loadgen.generator.engine import run_load
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.generator.spec import LoadSpec, merge_shard_results
from labkit.loadgen.routing import ServiceEndpoint
from labkit.loadgen.service import RunningService
from labkit.loadgen.workloads.get_user import GetUserByNumberWorkload, GetUserWorkload
from labkit.results.parquet import RunTables
from labkit.results.schema import BlockSchedulePosition
from labkit.results.store import RunStore


@pytest.fixture
def load(load: LoadSpec) -> LoadSpec:
    """Run pgbench's query with 8 users on 8 connections, for longer than the default load."""
    return replace(
        load,
        workload=GetUserByNumberWorkload(DATA),
        arrivals=ClosedLoop(8),
        targets=with_connections(load, 8),
        duration_s=4.0,
        warmup_s=0.5,
        timeout_s=10.0,
    )


def latencies_ms(spec: LoadSpec) -> np.ndarray:
    result = run_load(spec)
    assert not result.sqlstates
    ops = RunTables(spec.part.parent.parent).read_table("ops")
    done = ops["start_ns"] + ops["latency_ns"]
    inside = (done >= result.warm_until_ns) & (done < result.to_ns)
    spec.part.unlink()
    return ops["latency_ns"][inside].to_numpy() / 1e6


def test_half_second_stall_shows_in_open_loop_p99_but_not_in_closed_loop_p99(load: LoadSpec, cluster: Cluster) -> None:
    """Both loops send 500 requests/s, but closed-loop users wait for their responses (coordinated omission)."""
    lasted_ms = []

    def stalled(arrivals: OpenLoop | ClosedLoop) -> np.ndarray:
        def stall() -> None:
            with paused(cluster.primary()):
                since = time.monotonic()
                time.sleep(0.5)  # the length of the stall is what is measured
            lasted_ms.append((time.monotonic() - since) * 1000)  # longer than half a second on a busy machine

        timer = threading.Timer(2.0, stall)
        timer.start()
        try:
            return latencies_ms(replace(load, arrivals=arrivals))
        finally:
            timer.join()

    opened, closed = stalled(OpenLoop(500, "constant")), stalled(ClosedLoop(4, think_s=4 / 500))
    assert closed.max() > 450  # the stall did occur
    # 500 ms of 4 s: an eighth of the requests were due in it, the slowest hundredth waited for all of it but 40 ms
    assert np.percentile(opened, 99) == pytest.approx(lasted_ms[0] - 0.01 * 4000, rel=0.1)
    assert (opened > 50).mean() == pytest.approx((lasted_ms[0] - 50) / 4000, rel=0.25)
    assert np.percentile(closed, 99) < 0.1 * np.percentile(opened, 99)


def test_latency_percentiles_match_the_pgbench_log_within_5_percent(
    load: LoadSpec, cluster: Cluster, tmp_path: Path
) -> None:
    """Both clients run a statement of known duration on 8 connections.

    The statement sleeps for 4 to 12 ms, so that the tail comes from the server and not from machine noise. pg_sleep
    rounds up to whole milliseconds. With a minimum of 4.5 ms, each percentile is at least 3.5 standard errors from the
    boundary between two milliseconds, where chance would decide its value.
    """
    statement = "SELECT pg_sleep(0.0045 + 0.008 * random() ^ 3) WHERE {}::text IS NOT NULL"
    script = tmp_path / "sleep.sql"
    script.write_text("\\set number random(0, 4999)\n" + statement.format(":number") + ";\n", encoding="utf-8")
    known = psycopg.conninfo.conninfo_to_dict(cluster.primary().conninfo("app"))
    words = [Path(cluster.binaries) / "pgbench", "-n", "-M", "prepared", "-j", 1, "-c", 8, "-T", 4, "-l", "-f", script]
    words += ["-h", known["host"], "-p", known["port"], "-U", known["user"], known["dbname"]]
    secret = os.environ | {"PGPASSWORD": str(known.get("password", ""))}

    with subprocess.Popen([str(w) for w in words], cwd=tmp_path, env=secret, stdout=subprocess.DEVNULL) as pgbench:
        ours = latencies_ms(replace(load, workload=Sleeps(DATA)))
    assert pgbench.returncode == 0
    (log,) = tmp_path.glob("pgbench_log.*")
    theirs, ranks = np.loadtxt(log, usecols=2) / 1e3, (50, 90, 95, 99)
    assert np.percentile(ours, ranks) == pytest.approx(np.percentile(theirs, ranks), rel=0.05)


class Sleeps(GetUserByNumberWorkload):
    """The same statement, for our generator."""

    statement = "SELECT pg_sleep(0.0045 + 0.008 * random() ^ 3) WHERE $1::text IS NOT NULL"  # type: ignore[assignment]

    def make_result_checker(self):  # type: ignore[no-untyped-def]
        return lambda result, _: result.ntuples == 1


def test_comparing_a_server_with_itself_rarely_gives_a_false_positive(lab_data: Path) -> None:
    """Run 8 comparisons of 5 short pairs with `compare.compare_paired_blocks`. One false positive in 20 is expected."""
    del lab_data
    p = MeasuringHonestly.build(
        {"cluster": "own-honest", "replicas": 0, "users": 2000, "connections": 8, "vus": 2, "rate": 500}
        | {"comparisons": 8, "pairs": 5, "pair_block_s": 0.1, "warmup_s": 0.05, "block_s": 2, "little_levels": "1"}
    )
    run = measuring_honestly(p)
    for metric in ("requests_per_s", "p50_ms"):
        same = findings.compare_server_with_itself(run, metric)
        assert len(same) == 8
        assert same["differs"].sum() <= binomial_upper_quantile(8, surprise=0.001)
    figures = headline(run).set_index("arm")
    assert figures.loc[findings.OPEN_LOOP, "p99_ms"] > 350
    assert figures.loc[findings.CLOSED_LOOP, "p99_ms"] < 100


def test_max_throughput_search_finds_a_known_capacity(lab_data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """4 connections at 10 ms per request serve 400 requests/s, and p99 exceeds its limit just below that.

    The search tries no rate between 390 and 427 requests/s: in a short trial, a rate slightly above capacity builds too
    short a queue to detect.
    """
    del lab_data
    monkeypatch.setattr("labkit.kit.measuring.prepared_load.create_workload", lambda _, data, **__: Slow(data))
    p = MaxThroughput.build(
        {"cluster": "own-search", "replicas": 0, "users": 2000, "connections": 4, "rate_low": 180, "rate_high": 3000}
        | {"p99_limit_ms": 60, "trial_s": 1.5, "arrival": "constant", "precision": 0.2, "confirm": 1}
    )
    run = max_throughput(p)
    every = blocks(run)
    assert run.record.found_per_s == pytest.approx(350, rel=0.25)
    assert run.record.found_per_s < 400
    assert every["holds"].nunique() == 2
    assert not every[every["offered_per_s"] > 450]["holds"].any()
    assert search_findings.tabulate_main_metrics(run)["p99_ms"].iloc[0] <= 60 * 1.05


class Slow(Sleeps):
    statement = "SELECT pg_sleep(0.01) WHERE $1::text IS NOT NULL"  # type: ignore[assignment]


def test_shards_in_other_processes_begin_together_and_keep_every_user_busy(load: LoadSpec) -> None:
    with GeneratorPool(2) as generators:
        shards = generators.run_sharded_load(
            replace(load, arrivals=ClosedLoop(7), targets=with_connections(load, 5), duration_s=1)
        )
    ops, whole = RunTables(load.part.parent.parent).read_table("ops"), merge_shard_results(shards)
    assert abs(shards[0].from_ns - shards[1].from_ns) < 0.2e9
    done = ops["start_ns"] + ops["latency_ns"]
    inside = ops[(done >= whole.warm_until_ns) & (done < whole.to_ns)]
    assert inside["latency_ns"].sum() / (whole.to_ns - whole.warm_until_ns) == pytest.approx(7, rel=0.1)


@needs("k6")
def test_k6_keeps_every_user_busy(service: RunningService, tmp_path: Path) -> None:
    run = RunStore(tmp_path).create("read-scaling", {})
    through, workload = ServiceEndpoint(service.url, 10, behind=("pg2", "pg3")), GetUserWorkload(DATA)
    with k6.create_generator_pool() as generators, Progress("measuring", 1, "s") as bar:
        driver = BlockRunner(run, generators, bar, warmup_s=0.3, timeout_s=5.0, seed=1, live=None)
        driver.run_block(
            ScheduledBlock(
                BlockSchedulePosition(workload=workload.name, arm="k6", round=0), workload, through, ClosedLoop(10), 0.7
            )
        )
    run.set_status("complete")
    assert headline(run)["requests_per_s"].iloc[0] > 50
    assert littles_law(run)["in_flight"].iloc[0] == pytest.approx(10, rel=0.25)

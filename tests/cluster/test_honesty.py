"""What the load generator says is what happened: stalls, percentiles beside pgbench's, a server against itself."""

from __future__ import annotations

import os
import subprocess
import threading
import time
from dataclasses import replace
from pathlib import Path

import numpy as np
import psycopg
import pytest
from fix_cluster import paused
from fix_load import DATA, with_connections

from labkit.analysis.frames import headline
from labkit.analysis.frames.single_blocks import blocks
from labkit.analysis.statistics.intervals import most_by_chance
from labkit.experiments.max_throughput import findings as search_findings
from labkit.experiments.max_throughput.drive import max_throughput
from labkit.experiments.max_throughput.parameters import MaxThroughput
from labkit.experiments.measuring_honestly import findings
from labkit.experiments.measuring_honestly.drive import measuring_honestly
from labkit.experiments.measuring_honestly.parameters import MeasuringHonestly
from labkit.lab.cluster.cluster import Cluster
from labkit.lab.load.arrivals import Closed, Open
from labkit.lab.load.engine import run_load
from labkit.lab.load.spec import LoadSpec
from labkit.lab.workloads.get_user import GetUserByNumber
from labkit.run.parts import Tables

pytestmark = [pytest.mark.alone, pytest.mark.long]


@pytest.fixture
def load(load: LoadSpec) -> LoadSpec:
    """pgbench's query by 8 users on 8 connections, for longer."""
    return replace(
        load,
        workload=GetUserByNumber(DATA),
        arrivals=Closed(8),
        targets=with_connections(load, 8),
        duration_s=4.0,
        warmup_s=0.5,
        timeout_s=10.0,
    )


def latencies_ms(spec: LoadSpec) -> np.ndarray:
    result = run_load(spec)
    assert not result.sqlstates
    ops = Tables(spec.part.parent.parent).table("ops")
    done = ops["start_ns"] + ops["latency_ns"]
    inside = (done >= result.warm_until_ns) & (done < result.to_ns)
    spec.part.unlink()
    return ops["latency_ns"][inside].to_numpy() / 1e6


def test_half_a_second_of_standstill_is_in_the_open_p99_and_not_in_the_closed(load: LoadSpec, cluster: Cluster) -> None:
    """Both ask 500 times a second; the closed loop's users wait for their answers."""
    lasted_ms = []

    def stalled(arrivals: Open | Closed) -> np.ndarray:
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

    opened, closed = stalled(Open(500, "constant")), stalled(Closed(4, think_s=4 / 500))
    assert closed.max() > 450  # it was there
    # 500 ms of 4 s: an eighth of the requests were due in it, the slowest hundredth waited for all of it but 40 ms
    assert np.percentile(opened, 99) == pytest.approx(lasted_ms[0] - 0.01 * 4000, rel=0.1)
    assert (opened > 50).mean() == pytest.approx((lasted_ms[0] - 50) / 4000, rel=0.25)
    assert np.percentile(closed, 99) < 0.1 * np.percentile(opened, 99)


def test_percentiles_agree_with_pgbench_s_own_log(load: LoadSpec, cluster: Cluster, tmp_path: Path) -> None:
    """A statement that takes a known while, 8 connections each: the two see the same percentiles within 5 %.

    It sleeps for 4 to 12 ms, so that the distribution has a shape and its tail is the server's own and not what the
    machine's other work adds to a microsecond. pg_sleep waits for whole milliseconds, rounded up: with 4.4 rather than
    4 none of the percentiles lies where one millisecond gives way to the next, and chance would decide which it is.
    """
    statement = "SELECT pg_sleep(0.0044 + 0.008 * random() ^ 3) WHERE {}::text IS NOT NULL"
    script = tmp_path / "sleep.sql"
    script.write_text("\\set number random(0, 4999)\n" + statement.format(":number") + ";\n", encoding="utf-8")
    known = psycopg.conninfo.conninfo_to_dict(cluster.primary().conninfo("app"))
    words = [Path(cluster.binaries) / "pgbench", "-n", "-M", "prepared", "-j", 1, "-c", 8, "-T", 4, "-l", "-f", script]
    words += ["-h", known["host"], "-p", known["port"], "-U", known["user"], known["dbname"]]
    secret = os.environ | {"PGPASSWORD": str(known.get("password", ""))}

    def apart(attempt: int) -> dict[int, float]:
        """How far the two are from each other at each percentile, as a share of pgbench's."""
        folder = tmp_path / f"log{attempt}"
        folder.mkdir()
        theirs_runs = subprocess.Popen([str(w) for w in words], cwd=folder, env=secret, stdout=subprocess.DEVNULL)
        ours = latencies_ms(replace(load, workload=Sleeps(DATA), seed=attempt))
        assert theirs_runs.wait(60) == 0
        (log,) = folder.glob("pgbench_log.*")
        theirs = np.loadtxt(log, usecols=2) / 1e3
        return {q: float(np.percentile(ours, q) / np.percentile(theirs, q)) - 1 for q in (50, 90, 95, 99)}

    # What else the machine does for some seconds can hit one of them; a generator that measures wrongly does always.
    found = []
    for attempt in range(3):
        found.append(apart(attempt))
        if all(abs(difference) <= 0.05 for difference in found[-1].values()):
            return
    pytest.fail(f"apart by more than 5 % in each of three attempts: {found}")


class Sleeps(GetUserByNumber):
    """The same statement, for our generator."""

    statement = "SELECT pg_sleep(0.0044 + 0.008 * random() ^ 3) WHERE $1::text IS NOT NULL"  # type: ignore[assignment]

    def checker(self):  # type: ignore[no-untyped-def]
        return lambda result, _: result.ntuples == 1


def test_a_server_rarely_differs_from_itself(lab_data: Path) -> None:
    """8 comparisons of 5 short pairs each, by `compare.paired`: one of 20 is expected, many more are a fault."""
    del lab_data
    p = MeasuringHonestly.build(
        {"cluster": "own-honest", "replicas": 0, "users": 2000, "connections": 8, "vus": 2, "rate": 500}
        | {"comparisons": 8, "pairs": 5, "pair_block_s": 0.1, "warmup_s": 0.05, "block_s": 2, "little_levels": "1"}
    )
    run = measuring_honestly(p)
    for metric in ("requests_per_s", "p50_ms"):
        same = findings.self_comparisons(run, metric)
        assert len(same) == 8
        assert same["differs"].sum() <= most_by_chance(8, surprise=0.001)
    figures = headline(run).set_index("arm")
    assert figures.loc[findings.OPEN, "p99_ms"] > 350
    assert figures.loc[findings.CLOSED, "p99_ms"] < 100


def test_the_highest_rate_is_found_where_the_server_s_pace_is_known(
    lab_data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """4 connections, 10 ms per request: 400 per second are possible, and just below that p99 grows beyond the limit.

    No rate that the search tries lies between 390 and 427 per second: in a short trial a rate a little above the pace
    makes no queue that is long enough to be seen.
    """
    del lab_data
    monkeypatch.setattr("labkit.experiments.read_load.workload", lambda _, data, **__: Slow(data))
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
    assert search_findings.headline(run)["p99_ms"].iloc[0] <= 60 * 1.05


def test_a_rate_of_requests_that_take_longer_than_the_warm_up_holds(
    lab_data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    del lab_data
    monkeypatch.setattr("labkit.experiments.read_load.workload", lambda _, data, **__: Slower(data))
    p = MaxThroughput.build(
        {"cluster": "own-search", "replicas": 0, "users": 2000, "connections": 40, "rate_low": 30, "rate_high": 31}
        | {"p99_limit_ms": 1100, "warmup_s": 0.1, "trial_s": 1, "arrival": "constant", "confirm": 1}
    )
    assert max_throughput(p).record.found_per_s == 31


class Slow(Sleeps):
    statement = "SELECT pg_sleep(0.01) WHERE $1::text IS NOT NULL"  # type: ignore[assignment]


class Slower(Sleeps):
    statement = "SELECT pg_sleep(0.7) WHERE $1::text IS NOT NULL"  # type: ignore[assignment]

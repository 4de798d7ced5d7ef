"""The load generator's punctuality, and Little's law over its records."""

from dataclasses import replace

import numpy as np
import pytest
from cluster.loadgen.test_load import Ask
from fixtures.loads import drive

from labkit.loadgen.generator import records
from labkit.loadgen.generator.arrivals import OpenLoop
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.results.parquet import RunTables


def test_twenty_users_on_four_connections_obey_littles_law(load):
    result, ops = drive(replace(load, duration_s=1))
    inside = ops[(ops["start_ns"] + ops["latency_ns"]).between(result.warm_until_ns, result.to_ns)]
    assert inside["latency_ns"].sum() / (result.to_ns - result.warm_until_ns) == pytest.approx(20, rel=0.05)
    assert inside["wait_ns"].sum() / inside["latency_ns"].sum() == pytest.approx(16 / 20, rel=0.1)
    assert result.pool_busy_fraction > 0.9


def test_slow_request_times_out_soon_after_its_deadline(load):
    slow_seventh = Ask("SELECT pg_sleep(CASE WHEN $1::int4 % 7 = 3 THEN 30 ELSE 0.001 END)")
    _, ops = drive(replace(load, workload=slow_seventh, duration_s=1, timeout_s=0.3))
    assert 0.3e9 <= ops.loc[ops["sqlstate"] == records.DEADLINE_EXCEEDED, "latency_ns"].max() <= 0.6e9


def test_requests_at_a_low_rate_are_sent_on_schedule(load):
    """Waits that were rounded up to milliseconds would make half of them later than 0.5 ms."""
    _, ops = drive(replace(load, arrivals=OpenLoop(97), warmup_s=0, duration_s=2))
    assert ops["wait_ns"].quantile(0.4) < 400_000


def test_two_processes_begin_together_and_keep_an_even_rate(load):
    with GeneratorPool(processes=2) as generators:
        first, second = generators.run_sharded_load(
            replace(load, arrivals=OpenLoop(400, "constant"), warmup_s=0.5, duration_s=1)
        )
    assert abs(first.from_ns - second.from_ns) < 0.1e9
    due = np.sort(RunTables(load.part.parent.parent).read_table("ops")["start_ns"])
    assert np.median(np.diff(due)) == pytest.approx(2.5e6, rel=0.2)

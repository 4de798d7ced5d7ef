"""`frames.saturation` on real servers whose limit is known. benchmarks/speed has those for a quiet machine."""

import sys
import time

import psutil
import pytest
from fixtures.read_findings import describe_comparisons

import labkit

pytestmark = [
    pytest.mark.before_release,
    pytest.mark.skipif(sys.platform != "linux", reason="CPU use is attributed to programs only on Linux"),
]
BUSY = "SELECT count(*) FROM generate_series(1, 20000)"
TARGETS = {"primary only": "primary", "replicas": "replicas"}
CORES = psutil.cpu_count()


@pytest.fixture
def idle_cores(monkeypatch):
    """Make the sampler see as many idle cores again as the machine has, whatever the other tests use."""
    read_times = psutil.cpu_times

    def add_idle_time(percpu=False):
        times = read_times()
        times = times._replace(idle=times.idle + CORES * time.monotonic())
        return [times] if percpu else times

    monkeypatch.setattr(psutil, "cpu_times", add_idle_time)
    monkeypatch.setattr(psutil, "cpu_count", lambda **_: 2 * CORES)


def read_limit(run):
    (row,) = labkit.frames.saturation(run).itertuples()
    return row


def test_rate_that_was_served_is_the_limit(cluster):
    assert read_limit(labkit.load_test(cluster, "SELECT 1", rate=50, duration_s=2)).kind == "offered load"


@pytest.mark.usefixtures("idle_cores")
def test_sleeping_queries_are_limited_by_their_connections(cluster):
    limit = read_limit(labkit.load_test(cluster, "SELECT pg_sleep(0.1)", vus=16, connections=8, duration_s=3))
    assert limit.kind == "connections"
    assert "Timeout:PgSleep" in limit.text


@pytest.mark.skipif(CORES > 16, reason="32 connections would not fill the machine")
def test_busy_queries_fill_the_machine(cluster):
    run = labkit.load_test(cluster, BUSY, vus=32, duration_s=2)
    assert read_limit(run).kind == "machine"
    (ax,) = labkit.plots.cpu_shares(run).axes
    widths = {bars.get_label(): bars[0].get_width() for bars in ax.containers}
    assert sum(widths.values()) == pytest.approx(CORES)
    assert widths["pg1"] > 5 * widths["pg2"]


def test_throttled_server_is_limited_by_its_quota(make_cluster):
    limited = make_cluster(replicas=0)
    limited.primary().limit_cpu(0.1)
    run = labkit.load_test(limited, BUSY, vus=4, duration_s=4)
    assert (read_limit(run).kind, read_limit(run).node) == ("quota", "pg1")
    assert "quota of 0.1 CPU" in labkit.plots.cpu_shares(run).axes[0].texts[0].get_text()


@pytest.mark.usefixtures("slowed_generator", "idle_cores")
def test_finding_begins_with_a_slowed_generator(cluster):
    # If other tests stall the servers for a tenth of the measured time, the generator really is idle.
    run = labkit.load_test(cluster, "SELECT 1", on=TARGETS, vus=64, duration_s=4, processes=1)
    assert set(labkit.frames.saturation(run)["kind"]) == {"generator"}
    assert "load generator" in describe_comparisons({"reads": run})[0]


@pytest.mark.skipif(CORES > 2, reason="two slowed generators would leave cores idle, and still be the limit")
@pytest.mark.usefixtures("slowed_generator")
def test_second_slowed_generator_fills_two_cores(cluster):
    run = labkit.load_test(cluster, "SELECT 1", on=TARGETS, vus=64, duration_s=1.5, processes=2)
    assert set(labkit.frames.saturation(run)["kind"]) == {"machine"}
    assert "generator" not in " ".join(describe_comparisons({"reads": run}))

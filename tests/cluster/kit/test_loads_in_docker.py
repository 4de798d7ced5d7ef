"""The loads of lab 3 in Docker. tests/notebooks/test_labs.py runs the lab itself on embedded servers."""

import contextlib
import os
import time

import pytest
from fixtures.optional_programs import needs

import labkit
from labkit.clusters.waiting import wait_until
from labkit.results.schema.events import ProbeFailed

pytestmark = [
    needs("docker"),
    pytest.mark.before_release,
    pytest.mark.timeout(900),
    pytest.mark.usefixtures("lab_data"),
]


@pytest.fixture
def cluster():
    name = f"loads-{os.getpid()}"
    try:
        yield labkit.up(name, replicas=2, provider="docker")
    finally:
        labkit.down(name, provider="docker", purge=True)


def test_compare_finds_the_higher_latency_of_a_load_test_without_the_index(cluster):
    labkit.seed(cluster, users=30_000)
    before = labkit.load_test(cluster, "search-users", vus=1, duration_s=0.5, warmup_s=0.1)
    cluster.primary().sql("DROP INDEX users_names")
    after = labkit.load_test(cluster, "search-users", vus=1, duration_s=0.5, warmup_s=0.1)

    assert labkit.compare(before, after).loc["p50_ms", "relative"] > 0


def test_script_reads_from_both_replicas_and_samples_their_lag_during_writes(cluster):
    cluster.primary().sql("CREATE TABLE orders AS SELECT generate_series(1, 1000) AS id")
    cluster.wait_for_catchup()
    script = "\\set id random(1, 1000)\nSELECT id FROM orders WHERE id = :id"
    with labkit.background_load(cluster, "insert", rate=100):
        reads = labkit.load_test(cluster, script, on="replicas", think_s=0.05, duration_s=2, warmup_s=0.1)

    assert reads.passed, reads.problem
    assert list(reads.table().workload) == ["script"]
    assert set(reads.requests().node) == {"pg2", "pg3"}
    assert reads.resources().query("role == 'replica'").lag_bytes.notna().any()


def test_killed_replica_is_recorded_as_down_while_the_other_serves(cluster):
    victim, survivor = cluster.replicas()
    with labkit.background_load(cluster, "SELECT 1", on="replicas", policy="round-robin", vus=10, think_s=0.2) as reads:

        def has_failed_probe():
            return (victim.name, "server") in {(event.node, event.probe) for event in reads.run._events_of(ProbeFailed)}

        time.sleep(2.5)  # samples from before the kill
        victim.kill()
        # The sampler needs three seconds to give up on a container that hangs while it dies.
        wait_until(has_failed_probe, 60, "the sampler to notice")
        time.sleep(2.5)  # whole seconds without the victim

    requests = reads.run.requests()
    first_error_s = requests.query("outcome != 'ok'").second.min()  # a busy Docker engine takes seconds to kill
    served_later = requests[(requests.outcome == "ok") & (requests.second > first_error_s + 1)]
    assert set(served_later.node) == {survivor.name}
    assert "down" in set(reads.run.resources().query("node == @victim.name").role)
    assert len(reads.run.plot("cpu").axes) == 1

    labkit.background_load(cluster, "SELECT 1", on="replicas")  # labkit's own kill is no crash
    victim.start()
    with contextlib.suppress(labkit.ClusterError):
        victim.sql("COPY (SELECT) TO PROGRAM 'kill -QUIT $(head -n 1 postmaster.pid)'")
    wait_until(lambda: not victim.control.running(), 60, "the server to exit")
    with pytest.raises(labkit.BadInput, match=f"{victim.name}, which crashed"):
        labkit.background_load(cluster, "SELECT 1", on="replicas")

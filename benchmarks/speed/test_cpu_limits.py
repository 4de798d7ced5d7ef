"""The accuracy of CPU limits and of CPU readings, and the throughput that more CPU gives."""

import os
import subprocess
import sys
import time
from statistics import fmean

import pytest
from cluster.clusters.test_cpu_quota import kept_busy
from fixtures.optional_programs import needs

import labkit
from labkit.clusters.waiting import wait_until
from labkit.experiments.cpu_budget.findings import compute_speedups

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the quota needs /proc")


@pytest.fixture
def node(make_cluster):
    return make_cluster(replicas=0).primary()


@pytest.fixture
def docker_name(docker_engine, lab_data):
    """Yield a name for a cluster in Docker, and remove that cluster afterwards."""
    assert docker_engine
    assert lab_data
    name = f"limits-{os.getpid()}"
    yield name
    labkit.down(name, provider="docker", purge=True)


def cores_used(node, seconds=3.0):
    def reading():
        usage = node.control.read_resource_usage()
        return usage.cpu_s, (usage.read_at_ns or time.monotonic_ns()) / 1e9

    stale = reading()
    wait_until(lambda: reading()[1] > stale[1], 10, "a new reading")
    cpu_s, began = reading()
    wait_until(lambda: reading()[1] > began + seconds, seconds + 10, "the last reading")
    later_cpu_s, ended = reading()
    return (later_cpu_s - cpu_s) / (ended - began)


def test_a_busy_server_stays_within_its_quota(node):
    with kept_busy(node):
        node.limit_cpu(0.1)
        assert 0 < cores_used(node, 2.0) <= 0.115


def test_servers_use_their_quota_in_turns(cluster):
    for each in cluster.nodes:
        each.limit_cpu(0.25)
    try:
        run = labkit.load_test(cluster, "SELECT 1", on={"a": "primary", "b": "replicas"}, vus=100, connections=4)
    finally:
        for each in cluster.nodes:
            each.limit_cpu(None)
    percent = run.resources().query("node in ['pg1', 'pg2', 'pg3']").groupby(["arm", "node"])["cpu_percent"].mean()
    assert percent.max() == pytest.approx(25, rel=0.02)


def test_a_run_under_a_budget_records_no_more_cpu_than_the_budget(cluster):
    small = {"cluster": cluster.name, "keep_cluster": True, "users": 2000, "vus": 8, "connections": 8, "rounds": 1}
    small |= {"workloads": "get-user", "arms": "primary-only,replicas-round-robin", "duration_s": 1, "warmup_s": 0.1}
    run = labkit.run("cpu-budget", **small, node_cpus=0.1, budgets="limited", repeat_disturbed=0, interventions_s=0)
    cpu = labkit.frames.resources(run).query("arm == 'primary-only' and node == 'pg1' and metric == 'cpu_percent'")
    assert 0 < cpu["value"].mean() < 15


@needs("docker")
def test_embedded_cpu_quota_matches_docker_within_15_percent(node, docker_name):
    used = []
    for each in (node, labkit.up(docker_name, replicas=0, provider="docker").primary()):
        with kept_busy(each):
            each.limit_cpu(0.25)
            used.append(cores_used(each))
    assert used[0] == pytest.approx(used[1], rel=0.15)


@needs("docker")
def test_cpu_reading_under_load_matches_docker_stats(docker_name):
    """The tolerance is 8 % of a core, because the two sampling windows do not coincide."""
    node = labkit.up(docker_name, replicas=0, provider="docker").primary()
    command = ["docker", "stats", "--no-stream", "--format", "{{.CPUPerc}}", f"{docker_name}-pg1"]
    with kept_busy(node):
        node.limit_cpu(0.5)
        measured = 100 * cores_used(node)
        shown = fmean(float(subprocess.check_output(command, text=True, timeout=60).strip("%\n")) for _ in range(2))
    assert measured == pytest.approx(shown, abs=8)
    assert measured == pytest.approx(50, abs=8)


@needs("docker")
def test_replicas_add_throughput_when_they_add_cpu(docker_name):
    """Three nodes have three times the CPU. The budget is small, so that one free core can provide it."""
    small = {"workload": "select-only", "setup": "1", "vus": 50, "connections": 6, "duration_s": 3, "rounds": 3}
    small |= {"warmup_s": 0.3, "node_cpus": 0.1, "repeat_disturbed": 0, "interventions_s": 0, "budgets": "limited"}
    run = labkit.run("cpu-budget", provider="docker", cluster=docker_name, **small)
    assert compute_speedups(run).set_index("arm").loc["all-nodes-round-robin", "ratio"] > 1.2

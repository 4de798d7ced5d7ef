"""The metrics of a comparison in turns: each arm's own memory and connections, and CPU use on a slow Docker engine."""

import sys
import time

import pytest
from psycopg.conninfo import conninfo_to_dict

import labkit
from labkit.clusters.providers.embedded.server import EmbeddedServer
from labkit.kit.measuring import solo_readings
from labkit.kit.measuring.prepared_load import PreparedLoad

TARGETS = {"before": "primary", "after": "replicas"}
SHORT = {"on": TARGETS, "vus": 2, "connections": 2, "duration_s": 0.5, "warmup_s": 0.1}


@pytest.fixture(autouse=True)
def always_in_turns(steady):
    steady.never_skip_turns()


def get_solo_readings(run):
    return {arm: totals.solo_readings for arm, totals in labkit.open_run(run.path).record.interleaved[0].arms.items()}


def test_each_arm_has_the_memory_and_connections_of_a_plain_load(make_each):
    cluster = make_each(replicas=1)
    options = {"vus": 24, "connections": 24, "duration_s": 0.5, "warmup_s": 0.1}
    solo = get_solo_readings(run := labkit.load_test(cluster, "SELECT 1", on=TARGETS, **options))
    for row in run.resources().dropna(subset=["connections", "memory_bytes"]).itertuples():
        assert {"connections": row.connections, "memory_bytes": row.memory_bytes} == pytest.approx(
            solo[row.arm][row.node]
        )
    assert [[solo[arm][node]["connections"] for node in ("pg1", "pg2")] for arm in TARGETS] == [[24, 0], [0, 24]]
    assert solo["before"]["pg1"]["memory_bytes"] > 1.25 * solo["after"]["pg1"]["memory_bytes"]
    for arm, target in TARGETS.items():
        with labkit.background_load(cluster, "SELECT 1", on=target, vus=24, connections=24, warmup_s=0.3):
            for node in cluster.nodes:
                read = getattr(node.control, "read_fresh_resource_usage", node.control.read_resource_usage)
                assert solo[arm][node.name]["memory_bytes"] == pytest.approx(read().memory_bytes, rel=0.1)


def test_attached_servers_have_only_connections(own_cluster, monkeypatch):
    uri = "postgresql://{user}:{password}@{host}:{port}/{dbname}"
    uris = [uri.format_map(conninfo_to_dict(node.conninfo())) for node in own_cluster.nodes]
    monkeypatch.setenv("LABKIT_ATTACH", " ".join(uris))
    solo = get_solo_readings(labkit.load_test(labkit.up(provider="attach"), "SELECT 1", **SHORT))
    assert [solo[arm]["pg1"] for arm in TARGETS] == [{"connections": 2}, {"connections": 0}]


def test_backend_that_outlives_its_arm_leaves_no_readings(cluster, monkeypatch, request):
    run_block = PreparedLoad.run_block

    def keep_a_backend_as_a_pooler_does(reads, planned):
        request.addfinalizer(cluster.primary().connect("app").close)
        return run_block(reads, planned)

    monkeypatch.setattr(PreparedLoad, "run_block", keep_a_backend_as_a_pooler_does)
    monkeypatch.setattr(solo_readings, "_EXIT_DEADLINE_S", 0.1)
    assert get_solo_readings(labkit.load_test(cluster, "SELECT 1", **SHORT)) == {"before": {}, "after": {}}


@pytest.mark.skipif(sys.platform != "linux", reason="the quota needs /proc")
def test_turn_under_a_quota_is_sampled_only_after_the_idle_quota_is_used_up(cluster, monkeypatch):
    first_samples_ns = []
    monkeypatch.setattr(PreparedLoad, "on_turn_start", lambda _, from_ns, __: first_samples_ns.append(from_ns))
    cluster.primary().limit_cpu(0.25)
    try:
        run = labkit.load_test(cluster, "SELECT 1", **SHORT)
    finally:
        cluster.primary().limit_cpu(None)
    assert [at_ns - run.epoch_ns for at_ns in first_samples_ns] == [block.warm_until_ns for block in run.blocks]
    assert all(block.warm_until_ns - block.from_ns >= 0.1e9 for block in run.blocks)


def test_turns_are_long_enough_for_two_slow_readings(cluster, monkeypatch):
    def read_slowly(server):
        time.sleep(0.3)
        return server.read_resource_usage()

    monkeypatch.setattr(EmbeddedServer, "min_usage_span_s", 0.25, raising=False)
    monkeypatch.setattr(EmbeddedServer, "read_fresh_resource_usage", read_slowly, raising=False)
    run = labkit.load_test(cluster, "SELECT 1", **SHORT | {"duration_s": 2})
    assert run.record.interleaved[0].turn_s > 2 * 0.3

"""The warning about a replica that serves reads while it does not stream, or is far behind."""

import contextlib
import re
import time

import pytest
from fixtures.imitated_apis import serve

import labkit
from labkit.analysis.summaries import stale_replicas
from labkit.clusters.providers.attach.provider import AttachedNode
from labkit.clusters.waiting import wait_until
from labkit.metrics import Sampler, server_probe
from labkit.results.store import RunStore

pytestmark = pytest.mark.usefixtures("small_clusters")
READ = "SELECT count(*) FROM people"
SHORT = {"rate": 20, "connections": 2, "duration_s": 1.5, "warmup_s": 0, "sample_interval_s": 0.2}


@pytest.fixture
def nodes(own_cluster):
    own_cluster.primary().sql("CREATE TABLE people (name text); GRANT ALL ON people TO PUBLIC")
    own_cluster.wait_for_catchup()
    return own_cluster.nodes


def disconnect(replica):
    replica.sql("ALTER SYSTEM SET primary_conninfo = ''")
    replica.reload()
    wait_until(lambda: replica.sql("SELECT pid FROM pg_stat_wal_receiver").empty, 30, "the WAL receiver's exit")


def list_named_replicas(run):
    return re.findall(r"Reads from (\w+)", " ".join(run.warnings))


def repeat_queries(queries, duration_s):
    """Send each node's query over one connection, as a pool does."""
    with contextlib.ExitStack() as stack:
        sessions = [(stack.enter_context(node.connect()), query) for node, query in queries.items()]
        for _ in range(round(duration_s / 0.05)):
            for session, query in sessions:
                session.execute(query)
            time.sleep(0.05)


def test_only_the_disconnected_replica_that_served_reads_is_named(own_cluster, nodes):
    _, serving, unused = nodes
    disconnect(unused)
    with labkit.record(own_cluster, sample_interval_s=0.2) as recording:
        disconnect(serving)
        repeat_queries({serving: READ, unused: "SELECT 1"}, 2.5)  # A session reports its scans once a second.
    sql_load = labkit.load_test(own_cluster, READ, on=serving.name, **SHORT)
    with serve(lambda *_: (200, len(serving.sql(READ)))) as url:  # a backend without a pool
        http_load = labkit.load_test(own_cluster, labkit.http(url).get("/people"), **SHORT | {"rate": 5})
    for run in (recording.run, sql_load, http_load):
        assert list_named_replicas(run) == [serving.name]


def test_a_delayed_replica_is_named_only_once_the_primary_has_written(own_cluster, nodes, monkeypatch):
    primary, upstream, cascaded = nodes
    cascaded.repoint(upstream)
    cascaded.configure({"recovery_min_apply_delay": "1h"})
    assert list_named_replicas(labkit.load_test(own_cluster, READ, on="replicas", **SHORT)) == []

    for module in (server_probe, stale_replicas):
        monkeypatch.setattr(module, "STALE_LAG_S", 0.3)
    primary.sql("INSERT INTO people VALUES ('Ann')")
    with labkit.record(own_cluster, sample_interval_s=0.2) as recording:
        repeat_queries({cascaded: READ}, 2.5)
    assert list_named_replicas(recording.run) == [cascaded.name]


def test_a_role_without_pg_monitor_sees_which_replica_streams(nodes, tmp_path):
    disconnect(nodes[2])
    run = RunStore(tmp_path).create("sampling", {})
    with Sampler([AttachedNode(node.name, node.conninfo("app")) for node in nodes], run, 0.2) as sampler:
        sampler.sample_now()
    samples = run.table("samples").query("metric == 'streaming'")
    assert set(zip(samples.node, samples.value, strict=True)) == {("pg2", 1), ("pg3", 0)}


def test_refused_connection_attempts_are_not_sampled_as_streaming(make_cluster, tmp_path):
    (replica,) = make_cluster(replicas=1).replicas()
    replica.configure({"wal_retrieve_retry_interval": "1ms"})
    replica.disconnect()
    run = RunStore(tmp_path).create("sampling", {})
    with Sampler([replica], run, 0.2) as sampler:
        for _ in range(100):
            sampler.sample_now()
    assert set(run.table("samples").query("metric == 'streaming'").value) == {0}

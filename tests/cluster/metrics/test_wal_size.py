"""The metric `wal_size`, checked against the files in pg_wal."""

import matplotlib.pyplot as plt
import pytest

import labkit
from labkit.clusters.providers.attach.provider import AttachedNode
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.waiting import wait_until
from labkit.metrics import Sampler
from labkit.metrics import sampler as sampler_module
from labkit.results.store import RunStore

MIB = 2**20


@pytest.fixture(scope="module")
def cluster(lab_data):
    assert lab_data
    yield EmbeddedProvider().up(ClusterSpec("wal-size", replicas=1))
    EmbeddedProvider().down("wal-size", purge=True)


def sum_wal_files(node):
    return sum(file.stat().st_size for file in (node.control.data_directory / "pg_wal").iterdir() if file.is_file())


def test_samples_follow_the_files_on_every_node(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(sampler_module, "FLUSH_INTERVAL_S", 0)
    run, before = RunStore(tmp_path).create("sampling", {}), sum_wal_files(cluster.primary())

    def latest_sizes_match():
        sizes = run.table("samples").query("metric == 'pg_wal_bytes'").sort_values("t_ns").groupby("node").value.last()
        return all(sizes.get(node.name) == sum_wal_files(node) for node in cluster.nodes)

    with Sampler(cluster.nodes, run, 0.2), cluster.primary().connect() as connection:
        wait_until(latest_sizes_match, 20, "the sizes before the writes", interval_s=0.1)
        for _ in range(before // (16 * MIB) + 1):
            connection.execute("SELECT pg_logical_emit_message(false, 'test', 'x'), pg_switch_wal()")
        cluster.wait_for_catchup(20)
        assert sum_wal_files(cluster.primary()) > before
        wait_until(latest_sizes_match, 20, "the sizes after the writes", interval_s=0.1)


def test_a_load_test_shows_it_in_the_frame_the_plot_and_the_report(cluster):
    before = {node.name: sum_wal_files(node) for node in cluster.nodes}
    run = labkit.load_test(cluster, "SELECT 1", rate=20, duration_s=2)
    sizes = run.resources().groupby("node").pg_wal_bytes.max()
    (ax,) = run.plot("wal_size").axes
    plt.close(ax.figure)
    ((plot,),) = labkit.over_time(run).views["WAL size"].rows.values()
    for node, line, series in zip(cluster.nodes, ax.lines, plot.series, strict=True):
        assert before[node.name] <= sizes[node.name] <= sum_wal_files(node)
        assert sizes[node.name] / MIB in line.get_ydata()
        assert before[node.name] <= series.y[0] * MIB <= sum_wal_files(node)


def test_without_pg_monitor_it_has_a_reason_and_the_other_metrics_remain(cluster, tmp_path):
    run = RunStore(tmp_path).create("sampling", {})
    with Sampler([AttachedNode("pg1", cluster.primary().conninfo("app"))], run, 0.2) as sampler:
        wait_until(lambda: "pg_wal_bytes" in sampler.not_measured["pg1"], 20, "the refusal")
    assert "pg_monitor" in sampler.not_measured["pg1"]["pg_wal_bytes"]
    metrics = set(run.table("samples").metric)
    assert "in_recovery" in metrics
    assert "pg_wal_bytes" not in metrics


def test_a_run_of_an_earlier_release_has_a_reason():
    (ax,) = labkit.open_run("422c93").plot("wal_size").axes
    plt.close(ax.figure)
    assert not [line for line in ax.lines if line.get_gid() != "fault"]
    assert ax.texts[0].get_text().startswith("not measured")

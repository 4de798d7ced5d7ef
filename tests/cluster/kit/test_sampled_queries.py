"""`sample=`, `Run.samples` and their plots."""

import numpy as np
import pytest
from fixtures.clusters import MakeCluster
from matplotlib import pyplot

import labkit
from labkit.analysis.html_charts.over_time import build_overview_chart
from labkit.clusters.cluster import Cluster
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput
from labkit.results import json_files, layout
from labkit.results.store import Run

NAME = r"../$\oops$ <b>"
TYPES = r"""SELECT label, 1.5 AS number, interval '1 min' AS age, pg_is_in_recovery() AS replica, now() AS at
FROM unnest(ARRAY['_$\oops$ <i> 5%', 'password=hunter2']) AS label;"""


def wait_for_sample(run: Run, name: str, key: str, node: str | None = None) -> None:
    """Wait for a new sample of a query that has `key`: rows or error."""
    since_ns = run.now_ns()

    def has_sample() -> bool:
        records = json_files.read_json_lines(run.path / layout.QUERY_SAMPLES)
        return any(r["name"] == name and key in r and r["t_ns"] > since_ns and r.get("node") == node for r in records)

    wait_until(has_sample, 30, f"{key} of {name}")


def test_all_unusable_queries_are_reported_before_the_load(cluster: Cluster) -> None:
    sample = {
        "cpu": "SELECT 1 AS one",
        "typo": "SELECT * FROM no_such_table",
        "text": "SELECT 'a' AS letter, ARRAY[1] AS numbers",
        "many": "SELECT generate_series(1, 100000000) AS n",
        "twice": "SELECT 1, 2",
        "writes": "SELECT * FROM (SELECT 1 AS one FROM pg_class LIMIT 1 FOR UPDATE) AS locked",
        "nowhere": ("pg9", "SELECT 1 AS one"),
        "shape": 5,
    }
    runs = labkit.runs()
    with pytest.raises(BadInput) as raised:
        labkit.load_test(cluster, "SELECT 1", vus=-1, sample={**sample, "good": "SELECT 1 AS one -- comment"})
    assert [problem.split("'")[1] for problem in raised.value.problems[:-1]] == list(sample)
    assert labkit.runs() == runs


@pytest.mark.quick
def test_columns_become_series_whose_names_stay_text(cluster: Cluster) -> None:
    replica = cluster.replicas()[0]
    sample = {NAME: (replica, TYPES), "empty": "SELECT 1 AS one WHERE false"}
    with labkit.background_load(cluster, "SELECT 1", rate=20, sample=sample, sample_interval_s=0.2) as load:
        for _ in range(3):
            wait_for_sample(load.run, NAME, "rows", replica.name)
    run = labkit.open_run(load.run.path)
    frame = run.samples(NAME)
    assert list(frame) == ["second", "label", "number", "age", "replica", "at"]
    assert frame[["number", "age", "replica"]].drop_duplicates().to_numpy().tolist() == [[1.5, 60, 1]]
    assert frame["second"].between(0, run.blocks[0].measured_s).all()
    assert run.samples("empty").empty
    figure = run.plot([NAME, "empty"])
    figure.canvas.draw()
    assert r"_$\oops$ <i> 5%, age" in [text.get_text() for text in figure.axes[0].get_legend().get_texts()]
    pyplot.close(figure)
    page = build_overview_chart(run).html()
    assert "&lt;i&gt; 5%, age" in page
    assert "<i> 5%" not in page
    assert b"hunter2" not in (run.path / layout.QUERY_SAMPLES).read_bytes()
    with pytest.raises(BadInput):
        run.samples("unknown")


def test_blocked_query_leaves_a_gap_and_sampling_follows_a_failover(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=1)
    old, new = cluster.nodes
    old.sql("CREATE TABLE gate ()")
    sample = {"gate": "SELECT count(*) FROM gate", "port": "SELECT inet_server_port() AS port"}
    waiting = "SELECT 1 FROM pg_locks WHERE NOT granted"
    with labkit.record(cluster, sample=sample, sample_interval_s=0.2) as recording:
        wait_for_sample(recording.run, "gate", "rows", old.name)
        with old.connect() as blocker:
            blocker.execute("BEGIN; LOCK gate")
            wait_for_sample(recording.run, "gate", "error")
        old.kill()
        cluster.failover()
        for name in sample:
            wait_for_sample(recording.run, name, "rows", new.name)
        blocker = new.connect()
        blocker.execute("BEGIN; LOCK gate")
        wait_until(lambda: len(new.sql(waiting)), 20, "the query to block")
    with blocker:
        wait_until(lambda: new.sql(waiting).empty, 20, "the query to be cancelled")
    with pytest.warns(UserWarning, match="failed"):
        gate, port = (recording.run.samples(name) for name in sample)
    assert list(port["port"].unique()) == [old.port, new.port]
    assert len(port) > len(gate)
    figure = recording.run.plot("gate")
    counts = np.asarray(figure.axes[0].lines[0].get_ydata())
    pyplot.close(figure)
    first, *_, last = np.flatnonzero(counts == 0)
    assert np.isnan(counts[first:last]).any()


def test_queries_never_take_the_connections_of_the_load(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=0, settings={"max_connections": "14"})

    def run_with_queries(count: int) -> Run:
        sample = {f"query {number}": "SELECT 1 AS one" for number in range(count)}
        return labkit.load_test(cluster, "SELECT 1", rate=20, connections=4, duration_s=0.5, sample=sample)

    for count in (5, 21):
        with pytest.raises(BadInput, match="sample: "):
            run_with_queries(count)
    run = run_with_queries(4)
    assert not any(block.sqlstates for block in run.blocks)
    assert "FATAL" not in set(run.log()["level"])

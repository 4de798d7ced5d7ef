"""The table and the frame of requests and resources before and after."""

import math

import pytest
from bs4 import BeautifulSoup
from fixtures.synthetic_runs import sample_of, shares_samples
from matplotlib.figure import Figure

import labkit
from labkit._internal.number_formatting import MIB, format_change_interval, format_relative_change
from labkit.analysis.frames.solo_readings import SHARED_NOTE, SOLO_NOTE
from labkit.analysis.html_charts.over_time import build_overview_chart
from labkit.results.schema import RECORDING, ImportedBlock, ServerRoleAndSettings
from labkit.results.store import RunStore

pytestmark = pytest.mark.slow

IN_TURNS = "c3a299"  # a sample without solo readings or node_load


@pytest.fixture
def record(tmp_path):
    """Return a function that stores a recording of a Compose project whose primary has a known, constant usage."""

    def store(cores, tasks, memory_mib, **samples):
        usage = {"db-2": (cores, tasks, memory_mib), "db-1": (1 - cores, 0, 50), "backend": (1, 1, 10)}
        rows = []
        for second in range(6):
            for node, (cpu, load, mib) in (usage | {"adminer": (0, 0, 1)}).items():
                values = {"cpu_seconds_total": cpu * second, "load_seconds_total": load * second} | samples
                rows += [(second * 10**9, node, *item) for item in (values | {"memory_bytes": mib * MIB}).items()]
        run = RunStore(tmp_path).create(RECORDING, {"sample_interval_s": 1.0, "log": ""})
        with run.open_table_writer("samples") as writer:
            columns = map(list, zip(*rows, strict=True))
            writer.write(dict(zip(["t_ns", "node", "metric", "value"], columns, strict=True)))
        times = {"from_ns": 0, "warm_until_ns": 0, "to_ns": 5 * 10**9 + 1}
        roles = {"db-1": "replica", "db-2": "primary"}
        run.update(
            provider="compose",
            blocks=[ImportedBlock(block=0, round=0, workload="recording", arm="cluster", requests=0, **times)],
            nodes=[ServerRoleAndSettings(name=name, role=role, settings={}) for name, role in roles.items()],
            containers=["backend", "adminer"],
            not_measured={"db-2": {"read_bytes_total": "no <counter>"}},
        )
        run.set_status("complete")
        return run

    return store


@pytest.mark.quick
def test_table_shows_known_usage_with_the_primary_first_and_explains_what_is_missing(record):
    table = labkit.tables.side_by_side({"<before>": record(0.99, 8, 140), "after": record(0.33, 0.001, 98)})
    assert list(table.index.unique(1)) == ["requests", "db-2 (primary)", "db-1 (replica)", "backend (container)"]
    rows = {(node.split()[0], metric): cells for (_, node, metric), *cells in table.itertuples()}
    assert rows["db-2", "CPU, % of a core"] == ["99", "33", "−67 %"]
    assert rows["db-2", "load average, tasks"] == ["8", "< 0.01", "−100 %"]
    assert rows["db-2", "memory, MiB"] == ["140", "98", "−30 %"]
    assert rows["db-1", "CPU, % of a core"] == ["1", "67", "–"]
    assert rows["db-2", "disk read, MiB/s"] == ["not measured", "not measured", "–"]
    assert ("backend", "connections") not in rows
    for text in (str(table), BeautifulSoup(table._repr_html_(), "html.parser").text):
        assert all(words in text for words in ("<before>", "no <counter>", "adminer"))
        assert "nan" not in text.lower()


def test_runs_with_equal_or_reserved_names_keep_a_column_each(record):
    first, second = record(0.5, 1, 1), record(0.25, 1, 1)
    for runs in ([first, second.path], {"node": first, "change": second}):
        frame = labkit.frames.side_by_side(runs)
        assert frame.query("node == 'db-2' and metric == 'cpu_percent'").iloc[0, 3:].tolist() == [50, 25]
        assert labkit.tables.side_by_side(runs).columns.is_unique


@shares_samples
def test_figures_and_intervals_are_those_of_the_runs_other_results():
    run = labkit.open_run(IN_TURNS)
    frame = labkit.frames.side_by_side({"get-user": run})
    assert list(frame) == ["workload", "node", "metric", *run.table()["arm"]]
    for _, node, metric, *values in frame.itertuples(index=False):
        rows = run.resources().query("node == @node") if node else run.table()
        assert values == pytest.approx(rows.groupby("arm", sort=False)[metric].mean().tolist(), nan_ok=True)
    table, row = labkit.tables.side_by_side(run), run.answer.rows[0]
    interval = format_change_interval(row.low, row.high)
    assert table["change"].iloc[0] == f"{format_relative_change(row.change)} ({interval})"
    assert table.loc[("get-user", "pg1 (primary)", "memory, MiB"), "change"] == "–"
    assert SHARED_NOTE in table.attrs["notes"]


def test_table_charts_and_resources_show_solo_readings():
    run = labkit.open_run(IN_TURNS)
    arms = run.record.interleaved[0].arms
    for arm, mib, connections in zip(list(arms), (200, 100), (16, 0), strict=True):
        readings = {"memory_bytes": mib * MIB, "connections": connections}
        arms[arm] = arms[arm].with_changes(solo_readings=dict.fromkeys(["pg1", "pg2", "pg3"], readings))
    for arm, mib, connections in zip(arms, (200, 100), (16, 0), strict=True):
        rows = run.resources().query("workload == 'get-user' and arm == @arm")
        assert (set(rows.memory_bytes), set(rows.connections.round(9))) == ({mib * MIB}, {connections})
        assert rows.active_connections.between(0, connections).all()
        samples = labkit.frames.resources(run).query("workload == 'get-user' and arm == @arm and node == 'pg1'")
        assert set(samples.query("metric == 'memory_bytes'").value) == {mib * MIB}
        for metric, expected in (("memory", mib), ("connections", connections)):
            run.plot(metric, arm=arm, ax=(ax := Figure().subplots()))
            assert set(ax.lines[0].get_ydata()) == {expected}
    table = labkit.tables.side_by_side(run)
    assert table.loc["get-user", "pg1 (primary)", "memory, MiB"].tolist() == ["200", "100", "−50 %"]
    assert {SOLO_NOTE, SHARED_NOTE} & set(table.attrs["notes"]) == {SOLO_NOTE}
    (memory,) = (view for view in build_overview_chart(run).views["get-user"].metrics if "Memory" in view.title)
    assert [plot.series[0].y[0] for plot in memory.rows["get-user"]] == [200, 100]


@shares_samples
def test_note_explains_why_docker_stats_shows_more_memory(record):
    def count_notes(run):
        return sum("docker stats" in note for note in labkit.tables.side_by_side(run, brief=True).attrs["notes"])

    assert count_notes(record(0.5, 1, 140, cached_bytes=40 * MIB)) == 1
    assert count_notes(record(0.5, 1, 140)) == 0  # On Podman, the memory includes the page cache.
    assert count_notes(labkit.open_run(IN_TURNS)) == 0  # embedded servers


@shares_samples
def test_failover_has_all_request_figures():
    run = sample_of("failover")
    figures = labkit.frames.side_by_side(run).query("node == ''").set_index("metric").iloc[:, -1]
    assert all(map(math.isfinite, figures))
    assert figures["p50_ms"] < figures["p90_ms"] < figures["p99_ms"] == run.table()["p99_ms"].item()
    assert any("pg1 cover only" in note for note in labkit.tables.side_by_side(run).attrs["notes"])


def test_runs_without_a_load_are_refused():
    for runs in ({}, sample_of("promotion-crash")):
        with pytest.raises(labkit.BadInput, match="runs"):
            labkit.tables.side_by_side(runs)

"""Every declared metric that has samples is drawn by every renderer, for each kind of run."""

import dataclasses

import numpy as np
import pytest
from fixtures.synthetic_runs import sample_of
from matplotlib.figure import Figure

from labkit.analysis.frames import node_time_series
from labkit.analysis.frames.row_helpers import filter_rows
from labkit.analysis.html_charts.over_time import build_overview_chart, has_request_time_series, over_time
from labkit.analysis.metric_definitions import COUNTER_RATES, METRICS, METRICS_BY_KEY, OVERVIEW_METRICS, PLOT_METRICS
from labkit.results.checkers.host_cpu import LOCAL_PROCESSES
from labkit.results.schema import RECORDING, ImportedBlock, ServerRoleAndSettings
from labkit.results.store import RunStore

pytestmark = pytest.mark.slow


def list_sampled_lines(metric, rows):
    """Return the names of the lines that have values, independently of `choose_lines`."""
    if metric.frame == "resources":
        rows = rows[rows["metric"].isin(metric.columns) & (rows["node"].eq("host") == (metric.nodes == "host"))]
        if metric.key == "disk":  # An old run lacks the writes, and so the sum.
            rows = rows[rows["metric"] == "written_bytes_per_s"]
        if metric.is_per_node:
            return set(rows["node"])
    columns = set(rows["metric"] if metric.frame == "resources" else rows.dropna(axis="columns", how="all"))
    return {name for name, column in zip(metric.lines or [""], metric.columns, strict=True) if column in columns}


def take_lines(ax):
    """Return the names of the lines with values, and empty the Axes, because creating one is slow."""
    labels = [line.get_label() for line in ax.lines if is_data(line) and np.isfinite(line.get_ydata()).any()]
    for artist in [*ax.lines, *ax.texts]:
        artist.remove()
    return {"" if label.startswith("_") else label for label in labels}


def is_data(line):
    return line.get_transform() is line.axes.transData


def list_html_lines(view, workload):
    return {line.name.split(" (")[0] for line in view.rows[workload][0].series if np.isfinite(line.y).any()}


def check_renderers(run, idle=()):
    """Check the lines of the run's first workload and arm, and return the keys of the metrics that have samples."""
    seconds, ax = node_time_series.per_second(run), Figure().subplots()
    load = seconds.iloc[0][["workload", "arm"]].to_dict()
    workload, samples = load["workload"], node_time_series.read_samples(run)
    rows = {"per_second": filter_rows(seconds, **load), "resources": filter_rows(samples, **load)}

    def list_sampled(metrics):
        return [(m, lines) for m in metrics if m.frame in rows and (lines := list_sampled_lines(m, rows[m.frame]))]

    for metric, lines in list_sampled(PLOT_METRICS.values()):
        run.plot(metric.key, ax=ax, **load)
        assert take_lines(ax) == lines - {*idle, *LOCAL_PROCESSES}, metric.key
    if has_request_time_series(run):  # The HTML charts show loads, not failover trials.
        tabs = over_time(run, arms=[load["arm"]])
        for metric, lines in list_sampled(METRICS):
            if metric.name in tabs.views:
                assert list_html_lines(tabs.views[metric.name], workload) == lines - {*idle}, metric.key
            else:
                assert any(metric.title in note and "0 throughout" in note for note in tabs.footnotes), metric.key
        views = {view.title.split(",")[0]: view for view in build_overview_chart(run).views[workload].metrics}
        omitted = {"errors", "load_average"} if "Load average of each node" in views else {"errors"}
        for metric, lines in list_sampled(m for m in OVERVIEW_METRICS if m.key not in omitted):
            drawn = list_html_lines(views[metric.title], workload) if metric.title in views else set()
            assert drawn == lines - {*idle, *LOCAL_PROCESSES}, metric.key
    return {metric.key for metric, _ in list_sampled(METRICS)}


@pytest.mark.parametrize(
    "experiment",
    ["failover", *(pytest.param(name, marks=pytest.mark.before_release) for name in ("cpu-budget", "service"))],
)
def test_stored_run(experiment):
    run = sample_of(experiment)
    if experiment != "failover":  # Only the first arm is checked, so do not analyse the others.
        run.record.blocks = [block for block in run.blocks if block.arm == run.blocks[0].arm]
    assert check_renderers(run) >= {"throughput", "cpu", "host_cpu"}


def test_synthetic_load(make_run):
    assert check_renderers(make_run(rounds=2, workloads=("get-user",), arms=("primary-only",))) >= {"latency", "cpu"}


def test_compose_recording_with_samples_of_every_metric(tmp_path):
    containers = ["backend", "adminer"]
    declared = {key: metric for key, metric in METRICS_BY_KEY.items() if metric.frame == "resources"}
    counters = {rate: counter for counter, (rate, _) in COUNTER_RATES.items()}
    sampled = sorted({counters.get(column, column) for metric in declared.values() for column in metric.columns})
    rows = [
        (second * 10**9, node, metric, 0.0 if node == "adminer" else 1.0 + second)
        for second in range(6)
        for node in ["host", "db", *containers]
        for metric in sampled
    ]
    run = RunStore(tmp_path).create(RECORDING, {"sample_interval_s": 1.0})
    with run.open_table_writer("samples") as writer:
        writer.write(dict(zip(["t_ns", "node", "metric", "value"], map(list, zip(*rows, strict=True)), strict=True)))
    times = {"from_ns": 0, "warm_until_ns": 0, "to_ns": 5 * 10**9 + 1}
    run.update(
        provider="compose",
        blocks=[ImportedBlock(block=0, round=0, workload="recording", arm="cluster", requests=0, **times)],
        nodes=[ServerRoleAndSettings(name="db", role="replica", settings={})],
        containers=containers,
    )
    run.set_status("complete")
    assert check_renderers(run, idle=["adminer"]) == declared.keys()


def test_metric_with_an_undeclared_unit_is_refused():
    with pytest.raises(ValueError, match="KiB"):
        dataclasses.replace(METRICS_BY_KEY["memory"], unit="KiB")

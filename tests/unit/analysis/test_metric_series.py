"""`run.plot` and `over_time` draw the same series, from one table of metrics."""

import matplotlib.pyplot as plt
import numpy as np
import pytest

import labkit
from labkit import frames
from labkit.analysis.metric_definitions import METRICS, METRICS_BY_KEY, PLOT_METRICS

pytestmark = pytest.mark.slow

SECOND = 10**9


@pytest.fixture(autouse=True)
def figures_are_closed():
    yield
    plt.close("all")


def draw_both_ways(run, key):
    """Return {line name: finite y values} as drawn by `run.plot` and `over_time`."""

    def read_axes(ax, legend):
        lines = [line for line in ax.lines if line.get_gid() != "fault"]
        names = [text.get_text() for text in legend.get_texts()] if legend else [""]
        return dict(zip(names, (line.get_ydata() for line in lines), strict=True))

    (ax,) = run.plot(key).axes
    (view,) = labkit.over_time(run, metrics=[key]).views.values()
    ((plot,),) = view.rows.values()
    drawn = (
        read_axes(ax, ax.get_legend()),
        {series.name: np.array(series.y) for series in plot.series},
    )
    return [{name: y[np.isfinite(y)] for name, y in lines.items()} for lines in drawn]


def test_keys_are_unique_and_every_metric_has_a_line_or_a_reason(recorded_run):
    assert len(METRICS_BY_KEY) == len(METRICS)
    axes = plt.figure().subplots(len(PLOT_METRICS))
    recorded_run.plot(list(PLOT_METRICS), axes=axes, workload="get-user", arm="primary-only")
    for key, ax in zip(PLOT_METRICS, axes, strict=True):
        assert ax.lines or ax.texts[0].get_text().startswith("not measured"), key


def test_errors_have_the_unit_of_throughput_in_every_plot(make_run):
    run = make_run(
        rounds=1, workloads=("get-user",), arms=("primary-only",), failures={("get-user", "primary-only"): 7}
    )
    seconds = frames.per_second(run)
    assert seconds["errors_per_minute"].any()
    for lines in draw_both_ways(run, "errors"):
        assert lines[""] == pytest.approx(seconds["failures_per_minute"].to_numpy() / 60)


def test_every_plot_follows_a_promotion(make_run):
    """pg2 is promoted after 3 s, but the old primary goes on reporting the lag of pg2's slot."""
    run = make_run(rounds=1, workloads=("get-user",), arms=("primary-only",), block_s=6.0)
    promoted_ns, stale_lag = run.blocks[0].warm_until_ns + 3 * SECOND, 2**40
    t_ns = np.arange(1, run.blocks[0].to_ns, SECOND // 2)
    later_ns = t_ns[t_ns > promoted_ns] + 1
    with run.open_table_writer("samples", "promotion") as part:
        for metric, times, values in (
            ("in_recovery", t_ns, 1.0 * (t_ns < promoted_ns)),
            ("lag_bytes", later_ns, np.full(len(later_ns), float(stale_lag))),
        ):
            part.write({"t_ns": times, "node": ["pg2"] * len(times), "metric": [metric] * len(times), "value": values})

    for lines in draw_both_ways(run, "lag"):
        assert lines["pg2 (replica → primary)"].max() < stale_lag / 1024 / 1000

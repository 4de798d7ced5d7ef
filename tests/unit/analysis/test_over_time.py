"""Every metric of a load over time, in one chart."""

from collections.abc import Callable

import numpy as np
import pytest
from bs4 import BeautifulSoup
from fixtures.synthetic_runs import UNMEASURED
from hypothesis import given
from hypothesis import strategies as st

import labkit
from labkit.analysis.html_charts.over_time import MAX_POINTS, downsample
from labkit.analysis.metric_definitions import METRICS
from labkit.errors import BadInput
from labkit.results.store import Run


@pytest.mark.slow
def test_each_metric_has_a_chart_or_a_note_and_unmeasured_is_not_shown_as_zero(recorded_run: Run) -> None:
    chart = labkit.over_time(recorded_run)
    notes = {title: line for line in chart.footnotes for title in line.partition(": ")[0].split(" · ")}
    for metric in METRICS:
        assert metric.optional or (metric.name in chart.views) != (metric.title in notes), metric.name
    assert UNMEASURED in notes["Network received by the servers"]
    assert "0 throughout" not in notes["Network received by the servers"]


def test_chart_notes_which_node_has_no_values_for_a_metric(make_run: Callable[..., Run]) -> None:
    run = make_run(rounds=1, workloads=("get-user",))
    run.update(not_measured={"pg9": {"memory_bytes": "it was away"}})
    assert "pg9 not measured (it was away)" in labkit.over_time(run, metrics=["memory"]).html()


def test_optional_metric_without_values_gets_a_note_if_it_is_requested(recorded_run: Run) -> None:
    (note,) = labkit.over_time(recorded_run, metrics=["throttled"]).footnotes
    assert "not measured" in note


def test_arms_are_shown_side_by_side_on_one_scale(make_run: Callable[..., Run]) -> None:
    run = make_run(rounds=2, workloads=("get-user",), rates={("get-user", "primary-only"): 200.0})
    chart = labkit.over_time(run, metrics=["throughput", "errors"])
    (row,) = BeautifulSoup(chart.html(), "html.parser").select(".in-line")
    assert [plot["data-name"] for plot in row.select(".plot")] == ["primary alone", "replicas"]
    assert len({(area["data-x"], area["data-y"]) for area in row.select(".area")}) == 1
    assert chart.footnotes == ["Errors: 0 throughout."]
    alone = labkit.over_time(run, arms=["primary-only"], metrics=["throughput"])
    ((plot,),) = alone.views["throughput"].rows.values()
    assert np.mean(plot.series[0].y) == pytest.approx(200, rel=0.1)


def test_run_without_a_load_has_only_notes_and_an_unknown_metric_is_refused(recorded_run: Run) -> None:
    chart = labkit.over_time(labkit.open_run("failover/latest"))
    assert not chart.views
    assert chart.footnotes
    with pytest.raises(BadInput, match="there are: throughput"):
        labkit.over_time(recorded_run, metrics=["speed"])


@given(st.integers(1, 3000), st.integers(0, 1000))
def test_downsampling_keeps_maximum_minimum_and_gaps(length: int, seed: int) -> None:
    y = np.append(np.random.default_rng(seed).normal(size=length), np.nan)
    x, kept = downsample(np.arange(length + 1.0), y)
    assert len(x) <= MAX_POINTS + 1
    assert (np.nanmax(kept), np.nanmin(kept)) == (np.nanmax(y), np.nanmin(y))
    assert np.isnan(kept[-1])
    assert (np.diff(x) > 0).all()

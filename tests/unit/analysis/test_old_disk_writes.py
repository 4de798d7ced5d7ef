"""Runs whose disk writes came from the overcounting kernel counter carry a warning, and stay valid."""

from __future__ import annotations

import warnings

import numpy as np
import pytest
from fixtures.synthetic_runs import MakeRun
from matplotlib import pyplot
from matplotlib.text import Text

import labkit
from labkit.analysis.charts.over_time import build_overview_chart
from labkit.analysis.frames.disk_write_counter import OVERCOUNT_WARNING

pytestmark = pytest.mark.slow

SECOND = 10**9


@pytest.mark.parametrize(
    ("provider", "source", "bytes_per_s", "on_charts", "in_summary"),
    [
        ("embedded", None, 290e6, True, True),
        ("embedded", None, 1e5, True, False),
        ("embedded", "wchar", 290e6, False, False),
        ("docker", None, 290e6, False, False),
    ],
)
def test_only_runs_with_the_old_counter_warn(
    make_run: MakeRun, provider: str, source: str | None, bytes_per_s: float, on_charts: bool, in_summary: bool
) -> None:
    run = make_run(rounds=1)
    run.update(provider=provider, disk_write_source=source)
    t_ns = np.arange(0, run.blocks[-1].to_ns, SECOND // 2)
    with run.open_table_writer("samples", "writes") as part:
        names = {"node": ["pg1"] * len(t_ns), "metric": ["written_bytes_total"] * len(t_ns)}
        part.write(names | {"t_ns": t_ns, "value": t_ns / SECOND * bytes_per_s})

    for chart in (build_overview_chart(run), labkit.over_time(run, metrics=["data written"])):
        assert (OVERCOUNT_WARNING in chart.html()) == on_charts
    assert OVERCOUNT_WARNING not in labkit.over_time(run, metrics=["CPU"]).html()
    figure = run.plot("disk")
    texts = [" ".join(text.get_text().split()) for text in figure.findobj(Text)]
    pyplot.close(figure)
    assert (OVERCOUNT_WARNING in texts) == on_charts

    assert (OVERCOUNT_WARNING in [warning.phrase for warning in run.answer.doubts]) == in_summary
    assert not run.answer.problems
    with warnings.catch_warnings(record=True, action="always") as caught:
        run.resources()
    assert any(OVERCOUNT_WARNING in str(warning.message) for warning in caught) == in_summary

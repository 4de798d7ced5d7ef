"""Disk writes that came from the overcounting kernel counter are not measured, and their runs stay valid."""

import numpy as np
import pytest
from fixtures.synthetic_runs import MakeRun
from matplotlib import pyplot

import labkit
from labkit.analysis.html_charts.over_time import build_overview_chart

pytestmark = pytest.mark.slow

SECOND = 10**9
BYTES_PER_S = 290e6
REASON = "folios"


@pytest.mark.parametrize(
    ("provider", "source", "is_measured"),
    [("embedded", None, False), ("embedded", "wchar", True), ("docker", None, True)],
)
def test_only_the_old_counter_is_not_measured(
    make_run: MakeRun, provider: str, source: str | None, is_measured: bool
) -> None:
    run = make_run(rounds=1, workloads=("get-user",), arms=("primary-only",))
    run.update(provider=provider, disk_write_source=source)
    t_ns = np.arange(0, run.blocks[-1].to_ns, SECOND // 2)
    with run.open_table_writer("samples", "writes") as part:
        names = {"node": ["pg1"] * len(t_ns), "metric": ["written_bytes_total"] * len(t_ns)}
        part.write(names | {"t_ns": t_ns, "value": t_ns / SECOND * BYTES_PER_S})

    primary = run.resources().query("node == 'pg1'")
    assert primary["written_bytes_per_s"].mean() == pytest.approx(BYTES_PER_S if is_measured else np.nan, nan_ok=True)
    assert primary["read_bytes_per_s"].notna().any()
    charts = build_overview_chart(run), labkit.over_time(run, metrics=["data read", "data written"])
    for text in (*(chart.html() for chart in charts), labkit.tables.side_by_side(run).to_markdown()):
        assert (REASON not in text) == is_measured
    figure = run.plot(["disk", "data_written"])
    pyplot.close(figure)
    for ax in figure.axes:
        assert bool(ax.lines) == is_measured
        assert any(REASON in text.get_text() for text in ax.texts) != is_measured

    assert not run.answer.problems
    assert run.table("samples")["metric"].eq("written_bytes_total").sum() == len(t_ns)

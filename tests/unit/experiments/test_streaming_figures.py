"""The streaming-replication report: legible figures, and an answer with exact counts."""

import itertools
from pathlib import Path

import numpy as np
import pytest
from fixtures.figure_checks import check_legible
from matplotlib.colors import to_hex

from labkit.analysis.matplotlib_plots.style import BLACK
from labkit.experiments.streaming_replication import figures, findings
from labkit.experiments.streaming_replication.parameters import StreamingReplication
from labkit.experiments.streaming_replication.summary import build_summary_chart, summarize_run
from labkit.plots import FigureWithAltText
from labkit.results.schema.events import (
    CommitLatencies,
    CommitVisibilityDelays,
    LagSample,
    RecoveryConflict,
    ReplicaRebuilt,
    SlotSample,
)
from labkit.results.store import Run, RunStore

pytestmark = pytest.mark.slow

LEVELS = ("off", "local", "remote_write", "on", "remote_apply")
REPLICAS = ("pg2", "pg3")


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """A synthetic run of a busy machine: rows become visible from 3 ms before to 300 ms after their commit."""
    root: Path = tmp_path_factory.mktemp("streaming")
    made = RunStore(root).create("streaming-replication", StreamingReplication().as_dict(), versions={}, git=None)
    rng = np.random.default_rng(1)
    for node, step in itertools.product(REPLICAS, range(50)):
        at: list[int] = sorted(rng.integers(0, 20 << 20, 4).tolist())
        behind = dict(zip(("sent", "write", "flush", "replay"), at, strict=True))
        made.record_event(
            LagSample(
                second=step / 10,
                node=node,
                wal_bytes=0,
                loaded=True,
                **{f"{name}_behind_bytes": value for name, value in behind.items()},
                **dict.fromkeys(("write_lag_s", "flush_lag_s", "replay_lag_s"), 0.01),
            )
        )
    for number, level in enumerate(LEVELS):
        made.record_event(CommitLatencies(level=level, synchronous="pg2", latency_ms=[0.2 + number] * 40, seconds=2.0))
        for node in REPLICAS:
            stale = np.concatenate([-rng.exponential(1, 20), rng.exponential(100, 20)])
            missed = (stale - 0.1).tolist()
            made.record_event(
                CommitVisibilityDelays(
                    level=level, node=node, stale_ms=stale.tolist(), missed_ms=missed, resolution_ms=0.1
                )
            )
    settings = {"hot_standby_feedback": "off", "max_standby_streaming_delay": "200ms"}
    made.record_event(
        RecoveryConflict(node="pg2", after_s=0.3, sqlstate="40001", message="cancelled", detail="", **settings)
    )
    made.record_event(SlotSample(node="pg3", wal_status="reserved", safe_wal_bytes=1 << 20, retained_bytes=28 << 20))
    made.record_event(SlotSample(node="pg3", wal_status="lost", safe_wal_bytes=None, retained_bytes=None))
    made.record_event(ReplicaRebuilt(node="pg3", seconds=1.0))
    made.set_status("complete")
    return made


@pytest.fixture(scope="module", params=["plot_wal_positions", "plot_replication_lag", "plot_row_visibility"])
def sheet(request: pytest.FixtureRequest, run: Run) -> FigureWithAltText:
    return getattr(figures, request.param)(run)


def test_each_replica_has_a_nonempty_panel(sheet: FigureWithAltText) -> None:
    assert len(sheet.axes) == len(REPLICAS)
    for ax, node in zip(sheet.axes, REPLICAS, strict=True):
        assert node in ax.get_title(loc="left")
        assert len(ax.lines) >= 3


def test_labels_do_not_overlap_and_are_not_clipped(sheet: FigureWithAltText) -> None:
    check_legible(sheet)


def test_lines_differ_in_colour_and_dash_style(sheet: FigureWithAltText) -> None:
    lines = [line for line in sheet.axes[0].lines if not str(line.get_label()).startswith("_")]
    colours = [to_hex(line.get_color()) for line in lines]
    assert len(set(colours)) == len(lines)
    assert BLACK not in colours
    assert len({str(line.get_linestyle()) for line in lines}) >= 3


def test_summary_table_and_figure_agree_on_read_your_writes(run: Run) -> None:
    """The plotted share at zero delay equals the share in the table and in the answer."""
    table, missed = findings.tabulate_results(run), {row.label: row.value or 0 for row in summarize_run(run).rows}
    for row in findings.tabulate_differences(run).itertuples():
        panel = figures.plot_row_visibility(run).axes[REPLICAS.index(row.node)]
        line = next(line for line in panel.lines if line.get_label() == row.level)
        x, y = (np.asarray(data, dtype=float) for data in line.get_data())
        assert (x[0], y[0]) == (0.0, pytest.approx(row.visible_share))
        assert (np.diff(x) >= 0).all()
        assert y[-1] == 1.0
        shown = f"{round(40 * row.visible_share)} of 40"
        name = row.node + (" (synchronous)" if row.synchronous else "")
        assert table.loc[(row.level, name), "own write found at once"] == shown
        missed[row.level] -= 40 - round(40 * row.visible_share)
    assert missed == dict.fromkeys(LEVELS, 0)


def test_row_counts_as_immediately_visible_if_no_read_after_commit_missed_it(tmp_path: Path) -> None:
    """With remote_apply, half of the first successful reads return after the commit, since reads are sequential."""
    made = RunStore(tmp_path).create("streaming-replication", StreamingReplication().as_dict(), versions={}, git=None)
    answered = np.linspace(-0.2, 0.3, 40)
    made.record_event(CommitLatencies(level="remote_apply", synchronous="pg2", latency_ms=[1.0] * 40, seconds=2.0))
    early = {"stale_ms": answered.tolist(), "missed_ms": (answered - 0.31).tolist(), "resolution_ms": 0.3}
    made.record_event(CommitVisibilityDelays(level="remote_apply", node="pg2", **early))
    (row,) = findings.tabulate_differences(made).itertuples()
    assert row.visible_share == 1.0
    assert row.p50_ms == row.max_ms == 0.0
    assert row.answered_p50_ms > 0
    line = figures.plot_row_visibility(made).axes[0].lines[0]
    assert set(line.get_ydata()) == {1.0}
    assert findings.tabulate_results(made).iloc[0]["own write found at once"] == "40 of 40"


@pytest.mark.parametrize(("commits", "missed"), [(2000, 1), (50, 2), (50, 50), (50, 0)])
def test_reads_that_missed_a_committed_row_are_counted_and_never_rounded_to_zero(
    tmp_path: Path, commits: int, missed: int
) -> None:
    """The run was interrupted after its first commit level."""
    made = RunStore(tmp_path).create("streaming-replication", StreamingReplication().as_dict(), versions={}, git=None)
    made.record_event(CommitLatencies(level="local", synchronous="pg2", latency_ms=[1.0] * commits, seconds=2.0))
    assert summarize_run(made).says.startswith("Unknown")
    assert build_summary_chart(made) is None
    seen = [*[7.0] * missed, *[-1.0] * (commits - missed)]
    made.record_event(
        CommitVisibilityDelays(level="local", node="pg2", stale_ms=seen, missed_ms=seen, resolution_ms=0.3)
    )
    assert findings.tabulate_results(made).iloc[0]["own write found at once"] == f"{commits - missed:,} of {commits:,}"
    found = summarize_run(made)
    assert f"{missed} of {commits:,}" in found.short
    assert "local" in found.says
    assert ("7 ms" in found.adds) == bool(missed)


@pytest.mark.quick
def test_summary_mentions_default_synchronous_commit_recovery_conflict_and_slot(run: Run) -> None:
    assert "synchronous_commit = on" in summarize_run(run).says
    promise, read, slot = (asked.answer for asked in summarize_run(run).next)
    assert "20 of 40 reads missed" in promise
    assert "300 ms" in read
    assert "28 MiB" in slot
    drawn = build_summary_chart(run)
    assert drawn is not None
    assert all(level in drawn.html() for level in LEVELS)


def test_the_shared_y_axis_covers_a_second_replica_that_lags_more(tmp_path: Path) -> None:
    run = RunStore(tmp_path).create("streaming-replication", StreamingReplication().as_dict(), versions={}, git=None)
    for node, lag in zip(REPLICAS, (1, 100), strict=True):
        values = {f"{name}_behind_bytes": lag << 20 for name in ("sent", "write", "flush", "replay")}
        values |= dict.fromkeys(("write_lag_s", "flush_lag_s", "replay_lag_s"), lag)
        run.record_event(LagSample(second=0, node=node, wal_bytes=0, loaded=True, **values))
    for plot in (figures.plot_wal_positions, figures.plot_replication_lag):
        ax = plot(run).axes[1]
        assert ax.get_ylim()[0] == 0 < ax.dataLim.y1 < ax.get_ylim()[1]

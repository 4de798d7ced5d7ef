"""Exports: what other tools read back is what the run holds."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from fix_cli import invoke
from fix_managed import a_managed, lost
from hypothesis import example, given
from hypothesis import strategies as st

from labkit import open_run
from labkit._internal import paths
from labkit.analysis import export, frames
from labkit.analysis import export as interchange
from labkit.analysis.frames.measured_blocks import read_measured_blocks
from labkit.errors import BadInput
from labkit.results.store import Run


def new_histogram() -> Any:
    """Return an empty histogram of the reference package, which is installed only where it has a wheel."""
    return pytest.importorskip("hdrh.histogram").HdrHistogram(1000, 3_600_000_000_000, 3)


def read_back(path: Path) -> dict[str, Any]:
    """The histograms of a log, added up by tag, by the package's own reader."""
    sums: dict[str, Any] = {}
    reader = pytest.importorskip("hdrh.log").HistogramLogReader(str(path), new_histogram())
    while (interval := reader.get_next_interval_histogram()) is not None:
        total = sums.setdefault(interval.get_tag(), new_histogram())
        total.add(interval)
    return sums


@given(st.dictionaries(st.integers(0, 2**13) | st.integers(0, 2**43), st.integers(1, 20_000), min_size=1, max_size=20))
@example({2**bits + offset: 64 for bits in range(43) for offset in (-1, 0)})
def test_histograms_are_encoded_as_by_the_reference_package(counts: dict[int, int]) -> None:
    reference = new_histogram()
    for value, count in counts.items():
        reference.record_value(min(max(value, 1000), 3_600_000_000_000), count)
    encoded = export.encode_hdr_histogram(np.repeat(list(counts), list(counts.values())))
    assert encoded == (reference.encode().decode(), reference.get_max_value())


def test_a_histogram_log_needs_no_package(recorded_run: Run, tmp_path: Path) -> None:
    program = "import sys; sys.modules['hdrh'] = None; from labkit.cli import main; main()"
    words = ["export", str(recorded_run.path), "--format", "hlog", "-o", str(tmp_path / "bare.hlog")]
    subprocess.run([sys.executable, "-c", program, *words], check=True, timeout=120)
    expected = interchange.export_run(recorded_run, "hlog", tmp_path / "run.hlog").read_text()
    assert (tmp_path / "bare.hlog").read_text() == expected
    assert ",HISTF" in expected


def test_a_histogram_log_holds_every_right_answer(recorded_run: Run, tmp_path: Path) -> None:
    path = interchange.export_run(recorded_run, "hlog", tmp_path / "run.hlog")
    sums = read_back(path)
    for row in frames.headline(recorded_run).itertuples():
        histogram = sums.pop(f"{row.workload}.{row.arm}")
        assert histogram.get_total_count() == row.requests - row.errors
        for q in (50, 90, 99):
            assert histogram.get_value_at_percentile(q) / 1e6 == pytest.approx(getattr(row, f"p{q}_ms"), rel=0.005)
        assert histogram.get_max_value() / 1e6 == pytest.approx(row.max_ms, rel=0.002)
    assert not sums
    starts = [float(line.split(",")[1]) for line in path.read_text().splitlines() if line.startswith("Tag=")]
    assert starts == sorted(starts)
    for *_, max_ms, encoded in (line.split(",") for line in path.read_text().splitlines() if line.startswith("Tag=")):
        assert float(max_ms) == pytest.approx(new_histogram().decode(encoded).get_max_value() / 1e6, abs=1e-6)
    assert len(starts) == sum(round(block.measured_s) for block in read_measured_blocks(recorded_run))


def test_csv_holds_no_formula_and_keeps_its_numbers(make_run: Callable[..., Run]) -> None:
    rows = pd.DataFrame({"name": ["=cmd()", "@a,b\n#c", "-1+2", "a;=b", "get-user"], "-p": [-0.5, -1e-5, 3, None, 0]})
    assert (
        interchange.to_safe_csv(rows, "%g")
        == "name,'-p\n'=cmd(),-0.5\n\"'@a,b\n#c\",-1e-05\n'-1+2,3\na;'=b,\nget-user,0\n"
    )
    run = make_run(rounds=1)
    run.update(blocks=[block.changed(workload="=1+1") for block in run.blocks])
    assert set(pd.read_csv(interchange.export_run(run, "blocks"))["workload"]) == {"'=1+1"}


def test_the_summary_has_the_shape_of_k6(make_run: Callable[..., Run], tmp_path: Path) -> None:
    """test_k6.py reads back the figures of each arm."""
    run = make_run(failures={("get-user", "primary-only"): 7})
    content = json.loads(interchange.export_run(run, "k6", tmp_path / "k6.json").read_text(encoding="utf-8"))
    assert set(content) == {"root_group", "options", "state", "metrics"}
    head = frames.headline(run)
    duration = content["metrics"]["iteration_duration{workload:get-user,arm:primary-only}"]
    assert (duration["type"], duration["contains"]) == ("trend", "time")
    assert content["metrics"]["iterations"]["values"]["count"] == head["requests"].sum()
    pooled = np.concatenate(
        [rows.successful_ms("latency") for block in read_measured_blocks(run) for rows in block.rows()]
    )
    assert content["metrics"]["iteration_duration"]["values"]["med"] == pytest.approx(float(np.median(pooled)))
    assert content["metrics"]["vus"]["values"]["max"] == run.parameters["vus"]


def test_an_open_run_reports_what_was_dropped(make_run: Callable[..., Run], tmp_path: Path) -> None:
    run = make_run(failures={("get-user", "primary-only"): 7}, sqlstate="LK002", offered_per_s=1000.0)
    content = json.loads(interchange.export_run(run, "k6", tmp_path / "k6.json").read_text(encoding="utf-8"))
    tags = "{workload:get-user,arm:primary-only}"
    assert content["metrics"]["dropped_iterations" + tags]["values"]["count"] == 7 * 3  # in three rounds
    assert content["metrics"]["checks" + tags]["values"]["fails"] == 0
    assert "vus" not in content["metrics"]


def test_the_blocks_of_a_load_are_rows_with_their_seed(recorded_run: Run, tmp_path: Path) -> None:
    rows = pd.read_csv(interchange.export_run(recorded_run, "blocks", tmp_path / "blocks.csv"))
    assert set(rows["run"]) == {recorded_run.path.name}
    assert set(rows["seed"]) == {recorded_run.parameters["seed"]}
    assert rows["requests"].tolist() == frames.blocks(recorded_run)["requests"].tolist()
    assert rows["p99_ms"].tolist() == pytest.approx(frames.blocks(recorded_run)["p99_ms"], abs=0.001)


def test_the_trials_of_a_matrix_are_rows_and_no_other_run_has_them(recorded_run: Run, tmp_path: Path) -> None:
    matrix = open_run(max((paths.sample_runs() / "durability-matrix").iterdir()))
    rows = pd.read_csv(interchange.export_run(matrix, "trials", tmp_path / "trials.csv"))
    assert rows["run"].unique().tolist() == [matrix.path.name]
    assert rows["seed"].tolist() == [block.seed for block in matrix.blocks]
    assert rows["lost"].tolist() == [block.counts.lost for block in matrix.blocks]
    with pytest.raises(BadInput, match="durability-matrix, managed-failover, routing"):
        interchange.export_run(recorded_run, "trials", tmp_path / "none.csv")
    with pytest.raises(BadInput, match="no arms"):
        interchange.export_run(matrix, "k6", tmp_path / "none.json")


def test_so_are_those_of_managed_clusters(managed_run: Callable[..., Run], tmp_path: Path) -> None:
    run = managed_run([a_managed(), a_managed(None, seed=2, **lost(3))])
    rows = pd.read_csv(interchange.export_run(run, "trials", tmp_path / "managed.csv"))
    assert rows[["block", "seed", "lost"]].to_numpy().tolist() == [[0, 1, 0], [1, 2, 3]]
    assert rows["rto_ms"].tolist() == [20_000, float("inf")]


@pytest.mark.parametrize(("name", "suffix"), [("hlog", ".hlog"), ("k6", ".json")])
def test_the_command_writes_into_the_run(make_run: Callable[..., Run], name: str, suffix: str) -> None:
    run = make_run(rounds=1)
    done = invoke("export", str(run.path), "--format", name)
    assert done.exit_code == 0
    assert Path(done.output.strip()) == run.derived / f"{name}{suffix}"
    assert invoke("export", "no-such-run", "--format", name).exit_code == 2

"""Exports: other tools read back the same values that the run contains."""

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from fixtures.command_line import invoke
from fixtures.managed_failover_runs import a_managed, lost
from hypothesis import example, given
from hypothesis import strategies as st

from labkit import open_run
from labkit._internal import paths
from labkit.analysis import export, frames
from labkit.analysis.frames.measured_blocks import read_measured_blocks
from labkit.errors import BadInput
from labkit.results.store import Run

pytestmark = pytest.mark.slow


def new_histogram() -> Any:
    """Return an empty histogram of the reference package, which is installed only where it has a wheel."""
    return pytest.importorskip("hdrh.histogram").HdrHistogram(1000, 3_600_000_000_000, 3)


def read_back(path: Path) -> dict[str, Any]:
    """Read a log with the reference package and sum its histograms by tag."""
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


def test_hlog_export_works_without_the_hdrh_package(recorded_run: Run, tmp_path: Path) -> None:
    program = "import sys; sys.modules['hdrh'] = None; from labkit.cli import main; main()"
    words = ["export", str(recorded_run.path), "--format", "hlog", "-o", str(tmp_path / "bare.hlog")]
    subprocess.run([sys.executable, "-c", program, *words], check=True, timeout=120)
    expected = export.export_run(recorded_run, "hlog", tmp_path / "run.hlog").read_text()
    assert (tmp_path / "bare.hlog").read_text() == expected
    assert ",HISTF" in expected


def test_hlog_export_contains_every_successful_request(recorded_run: Run, tmp_path: Path) -> None:
    path = export.export_run(recorded_run, "hlog", tmp_path / "run.hlog")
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


def test_csv_export_escapes_formulas_and_keeps_numbers(make_run: Callable[..., Run]) -> None:
    rows = pd.DataFrame({"name": ["=cmd()", "@a,b\n#c", "-1+2", "a;=b", "get-user"], "-p": [-0.5, -1e-5, 3, None, 0]})
    assert (
        export.to_safe_csv(rows, "%g") == "name,'-p\n'=cmd(),-0.5\n\"'@a,b\n#c\",-1e-05\n'-1+2,3\na;'=b,\nget-user,0\n"
    )
    run = make_run(rounds=1)
    run.update(blocks=[block.with_changes(workload="=1+1") for block in run.blocks])
    assert set(pd.read_csv(export.export_run(run, "blocks"))["workload"]) == {"'=1+1"}


def test_k6_export_has_the_structure_of_a_k6_summary(make_run: Callable[..., Run], tmp_path: Path) -> None:
    """test_k6.py reads back the figures of each arm."""
    run = make_run(failures={("get-user", "primary-only"): 7})
    content = json.loads(export.export_run(run, "k6", tmp_path / "k6.json").read_text(encoding="utf-8"))
    assert set(content) == {"root_group", "options", "state", "metrics"}
    head = frames.headline(run)
    duration = content["metrics"]["iteration_duration{workload:get-user,arm:primary-only}"]
    assert (duration["type"], duration["contains"]) == ("trend", "time")
    assert content["metrics"]["iterations"]["values"]["count"] == head["requests"].sum()
    pooled = np.concatenate(
        [
            rows.get_latencies_ms("latency")
            for block in read_measured_blocks(run)
            for rows in block.iter_request_chunks()
        ]
    )
    assert content["metrics"]["iteration_duration"]["values"]["med"] == pytest.approx(float(np.median(pooled)))
    assert content["metrics"]["vus"]["values"]["max"] == run.parameters["vus"]


def test_k6_export_of_an_open_loop_run_reports_dropped_iterations(make_run: Callable[..., Run], tmp_path: Path) -> None:
    run = make_run(failures={("get-user", "primary-only"): 7}, sqlstate="LK002", offered_per_s=1000.0)
    content = json.loads(export.export_run(run, "k6", tmp_path / "k6.json").read_text(encoding="utf-8"))
    tags = "{workload:get-user,arm:primary-only}"
    assert content["metrics"]["dropped_iterations" + tags]["values"]["count"] == 7 * 3  # in three rounds
    assert content["metrics"]["checks" + tags]["values"]["fails"] == 0
    assert "vus" not in content["metrics"]


def test_blocks_export_has_one_row_per_block_with_the_seed(recorded_run: Run, tmp_path: Path) -> None:
    rows = pd.read_csv(export.export_run(recorded_run, "blocks", tmp_path / "blocks.csv"))
    assert set(rows["run"]) == {recorded_run.path.name}
    assert set(rows["seed"]) == {recorded_run.parameters["seed"]}
    assert rows["requests"].tolist() == frames.blocks(recorded_run)["requests"].tolist()
    assert rows["p99_ms"].tolist() == pytest.approx(frames.blocks(recorded_run)["p99_ms"], abs=0.001)


def test_trials_export_works_for_a_matrix_and_mismatched_formats_are_refused(recorded_run: Run, tmp_path: Path) -> None:
    matrix = open_run(max((paths.sample_runs_folder() / "durability-matrix").iterdir()))
    rows = pd.read_csv(export.export_run(matrix, "trials", tmp_path / "trials.csv"))
    assert rows["run"].unique().tolist() == [matrix.path.name]
    assert rows["seed"].tolist() == [block.seed for block in matrix.blocks]
    assert rows["lost"].tolist() == [block.counts.lost for block in matrix.blocks]
    with pytest.raises(BadInput, match="durability-matrix, managed-failover, routing"):
        export.export_run(recorded_run, "trials", tmp_path / "none.csv")
    with pytest.raises(BadInput, match="no arms"):
        export.export_run(matrix, "k6", tmp_path / "none.json")


def test_trials_export_works_for_managed_failover(managed_run: Callable[..., Run], tmp_path: Path) -> None:
    run = managed_run([a_managed(), a_managed(None, seed=2, **lost(3))])
    rows = pd.read_csv(export.export_run(run, "trials", tmp_path / "managed.csv"))
    assert rows[["block", "seed", "lost"]].to_numpy().tolist() == [[0, 1, 0], [1, 2, 3]]
    assert rows["rto_ms"].tolist() == [20_000, float("inf")]


@pytest.mark.parametrize(("name", "suffix"), [("hlog", ".hlog"), ("k6", ".json")])
def test_export_command_writes_into_the_derived_folder_of_the_run(
    make_run: Callable[..., Run], name: str, suffix: str
) -> None:
    run = make_run(rounds=1)
    done = invoke("export", str(run.path), "--format", name)
    assert done.exit_code == 0
    assert Path(done.output.strip()) == run._derived_folder / f"{name}{suffix}"
    assert invoke("export", "no-such-run", "--format", name).exit_code == 2

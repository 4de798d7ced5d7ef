"""Bundled sample runs: their presets, and which files of a run are kept."""

import gzip
import re
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from fixtures.synthetic_runs import as_if_asked

from benchmarks import samples
from labkit._internal import paths
from labkit.analysis import frames
from labkit.experiments.catalogue import EXPERIMENTS
from labkit.results.store import Run, RunStore, read_run

SHARED = {"managed-failover", "read-consistency"}
"""Samples recorded on a machine shared with other programs or saturated by parallel clusters, as their reports say."""

SAMPLES = sorted(RunStore(paths.sample_runs_folder()).paths())


def test_every_experiment_has_a_valid_sample_preset() -> None:
    names = samples.list_sample_names()
    assert {samples.experiment_of(name) for name in names} == set(EXPERIMENTS)
    for name in names:
        EXPERIMENTS[samples.experiment_of(name)].parameters.load(samples.PRESETS / f"{name}.yaml")


def test_every_experiment_has_a_recorded_sample() -> None:
    assert {path.parent.name for path in SAMPLES} == set(EXPERIMENTS)


@pytest.mark.parametrize("path", SAMPLES, ids=lambda path: f"{path.parent.name}/{path.name}")
def test_sample_runs_have_no_cpu_interference(path: Path) -> None:
    assert path.parent.name in SHARED or frames.disturbed_blocks(read_run(path)) == frozenset()


def test_records_contain_no_local_paths(make_run: Callable[..., Run]) -> None:
    run = make_run(rounds=1)
    run.set_status("failed", f"{paths.clusters_folder()}/lab is gone, says {sys.prefix}/bin/x of {Path.home()}/y.sql")
    published = [
        *paths.sample_runs_folder().glob("*/*/*.json*"),
        *paths.reference_data_folder().iterdir(),
    ]  # not derived/
    contents = (gzip.decompress(file.read_bytes()) if file.suffix == ".gz" else file.read_bytes() for file in published)
    for text in (run.problem, *(content.decode() for content in contents)):
        assert re.findall(r"""[ "',]/(?!usr/)\w+/\S*""", f" {text}") == []


def test_sample_keeps_only_the_files_needed_for_its_figures(make_run: Callable[..., Run], tmp_path: Path) -> None:
    run = make_run(rounds=1)
    run._save_log("pg1", "/home/somebody")
    (run._derived_folder / "report.html").write_text("")
    (run.path / ".driven").touch()
    kept = samples.copy_as_sample(run, tmp_path / "sample")
    assert sorted(path.name for path in kept.iterdir()) == ["ops", "run.json", "samples"]
    assert kept.stat().st_mode & 0o777 == 0o755
    assert frames.headline(read_run(kept)).equals(frames.headline(run))
    assert frames.resources(read_run(kept)).equals(frames.resources(run))
    before = samples.size_bytes(kept)
    assert before == sum(path.stat().st_size for path in kept.rglob("*.*") if path.is_file())
    read_run(kept)._derived_folder.joinpath("report.html").write_text("drawn again")
    assert samples.size_bytes(kept) == before


def test_published_runs_stay_within_the_size_budget() -> None:
    """Record a new sample with less load, or `--instead` of another, if this fails."""
    assert (
        sum(map(samples.size_bytes, (paths.sample_runs_folder(), paths.reference_data_folder())))
        <= samples.MAX_TOTAL_BYTES
    )


def test_sample_omits_tables_that_no_report_uses(make_run: Callable[..., Run], tmp_path: Path) -> None:
    run = as_if_asked(make_run(rounds=1), "quorum-commit")
    kept = samples.copy_as_sample(run, tmp_path / "sample")
    assert not (kept / "ops").exists()
    assert (kept / "samples").exists()

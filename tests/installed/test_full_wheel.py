"""Typical user programs, with labkit installed from its wheel. `.ci/installed` runs these."""

import os
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

import labkit
from labkit._internal import paths

PROGRAMS = Path(__file__).with_name("programs")


@pytest.fixture(autouse=True)
def own_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LABKIT_DATA", os.fspath(tmp_path))


def test_wheel_includes_py_typed_and_the_lessons_and_presets() -> None:
    assert paths.project_folder().name == "_project"
    assert Path(labkit.__file__).with_name("py.typed").exists()
    assert (paths.notebooks_folder() / "11_failover.ipynb").exists()
    preset = paths.configs_folder() / "experiments/sample/failover.yaml"
    assert labkit.Failover.load(preset) != labkit.Failover()


def test_script_on_stdin_records_a_passing_run_that_opens_as_latest(capsys: pytest.CaptureFixture[str]) -> None:
    subprocess.run([sys.executable, "-"], input=(PROGRAMS / "run_and_assert.py").read_bytes(), timeout=200, check=True)
    assert labkit.open_run("latest").path.is_relative_to(paths.runs_folder())
    runpy.run_path(str(PROGRAMS / "own_figure.py"))
    runpy.run_path(str(PROGRAMS / "every_request.py"))
    assert "pg1" in capsys.readouterr().out


def test_compare_finds_no_p99_regression_in_the_faster_sample_run(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two samples, of which the second is clearly faster."""
    monkeypatch.setattr(sys, "argv", ["two_runs.py", "777bd0", "bda1f1"])
    runpy.run_path(str(PROGRAMS / "two_runs.py"))


def test_report_of_a_bundled_sample_run_is_not_written_into_the_package(tmp_path: Path) -> None:
    run = labkit.open_run("7cfc1c")
    assert run.report().is_relative_to(tmp_path)


def test_service_experiment_serves_every_request() -> None:
    """Only the service imports asyncpg, Starlette, uvicorn, httptools and the Prometheus client."""
    small = {"users": 500, "vus": 4, "connections": 2, "duration_s": 1, "rounds": 1, "warmup_s": 0.1}
    no_more = {"pool_sizes": "2", "policies": "round-robin", "step_s": 0.5, "step_rounds": 1, "repeat_disturbed": 0}
    run = labkit.run("service", workloads="get-user", replicas=1, **small, **no_more)
    assert set(run.requests().outcome) == {"ok"}

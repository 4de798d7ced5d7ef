"""Runs can be analysed where experiments cannot run: on simulated Windows, and with the slim distribution."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import as_on_windows

from labkit._internal import distribution, paths

PROGRAM = """
import sys
import labkit
from labkit.cli import main

def command(*words):
    assert not main(list(words), standalone_mode=False), words

command("runs", "-n", "1")
command("report", "bda1f1", "-o", "report.html")
command("audit", "422c93")
command("export", "bda1f1", "--format", "hlog", "-o", "latencies.hlog")
assert labkit.open_run("bda1f1").requests().size and labkit.compare("bda1f1", "777bd0").size
assert "acknowledged rows" in labkit.open_run("latest").report().read_text(encoding="utf-8")
assert labkit.from_requests(labkit.open_run("bda1f1").requests()[:300]).report().is_file()
assert not {"psycopg", "docker", "faker", "IPython", "nbformat", "papermill"} & sys.modules.keys()
labkit.run("failover")
"""


def test_windows_can_analyse_runs_but_refuses_to_run_experiments(tmp_path: Path) -> None:
    shutil.copytree(paths.sample_runs_folder() / "failover", tmp_path / "runs" / "failover")
    (tmp_path / "program.py").write_text(PROGRAM, encoding="utf-8")
    words = [sys.executable, "-X", "warn_default_encoding", as_on_windows.__file__, "program.py"]
    environment = os.environ | {"LABKIT_DATA": str(tmp_path)}
    done = subprocess.run(words, cwd=tmp_path, env=environment, capture_output=True, encoding="utf-8", timeout=200)
    assert done.returncode == 2, done.stderr
    assert "Linux or macOS" in done.stderr.splitlines()[-1]
    assert "\N{MINUS SIGN}" in done.stdout


def test_slim_distribution_has_the_same_files_with_fewer_dependencies() -> None:
    whole, slim = _project(paths.project_folder()), _project(paths.project_folder() / "slim")
    assert (whole["name"], slim["name"]) == (distribution.FULL_NAME, distribution.SLIM_NAME)
    assert {*slim["dependencies"], *slim["optional-dependencies"]["cluster"]} < set(whole["dependencies"])
    assert set(whole["files"]) <= {source.removeprefix("../") for source in slim["files"]}
    for key in ("requires-python", "license", "scripts", "entry-points"):
        assert slim[key] == whole[key]


def _project(folder: Path) -> dict[str, Any]:
    """Return the project metadata of a distribution, with the `files` of its wheel."""
    read = tomllib.loads((folder / "pyproject.toml").read_text(encoding="utf-8"))
    wheel = read["tool"]["hatch"]["build"]["targets"]["wheel"]
    return read["project"] | {"files": [*wheel.get("packages", ()), *wheel["force-include"]]}

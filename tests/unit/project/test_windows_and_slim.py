"""Runs can be analysed where experiments cannot run: on simulated Windows, and with the slim distribution."""

import json
import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest
from subprocesses import as_on_windows

from labkit._internal import distribution, paths
from labkit._internal.missing_packages import NEEDS_POSIX

pytestmark = pytest.mark.slow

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
assert labkit.open_run("bda1f1").plot("cpu").axes
assert not {"psycopg", "docker", "faker", "IPython", "nbformat", "papermill"} & sys.modules.keys()
labkit.run("failover")
"""
EACH_NAME = """
import json, labkit

errors = {}
for name in labkit.__all__:
    try:
        getattr(labkit, name)
    except ImportError as error:
        errors[name] = str(error)
print(json.dumps(errors))
"""
EACH_COMMAND_AND_CALL = """
import json, sys
import labkit
from click.testing import CliRunner
from labkit.cli import main

results = {}
calls = {"playground()": lambda: labkit.playground(browser=False)}
calls["FailoverDrill()"] = lambda: labkit.FailoverDrill(labkit.Failover())
for name, call in calls.items():
    try:
        call()
    except Exception as error:
        results[name] = str(error)
for command in sys.argv[1:]:
    done = CliRunner().invoke(main, command.split())
    if not isinstance(done.exception, SystemExit | None):
        raise done.exception
    results[command] = done.exception and done.stderr
print(json.dumps(results))
"""


def run_as_on_windows(program: str, folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    (folder / "program.py").write_text(program, encoding="utf-8")
    words = [sys.executable, "-X", "warn_default_encoding", as_on_windows.__file__, "program.py", *arguments]
    environment = os.environ | {"LABKIT_DATA": str(folder)}
    return subprocess.run(words, cwd=folder, env=environment, capture_output=True, encoding="utf-8", timeout=200)


def test_commands_and_calls_that_need_posix_name_wsl2_on_windows(tmp_path: Path) -> None:
    refused = ["lab work", "playground", "doctor", "up", "psql", "dataset", "balancer", "service", "failover", "check"]
    done = run_as_on_windows(EACH_COMMAND_AND_CALL, tmp_path, *refused, "lab copies --copy-only")
    assert done.returncode == 0, done.stderr
    results = json.loads(done.stdout)
    assert results.pop("lab copies --copy-only") is None
    calls = ["playground()", "FailoverDrill()"]
    assert [name for name, error in results.items() if NEEDS_POSIX in error] == [*calls, *refused]
    assert any((tmp_path / "copies").rglob("*.ipynb"))
    assert not (tmp_path / "work").exists()


@pytest.mark.parametrize("setup", ["", "import sys; sys.modules['psycopg'] = None"], ids=["full", "slim"])
def test_each_public_name_loads_on_windows_or_names_the_container_and_wsl2(setup: str, tmp_path: Path) -> None:
    done = run_as_on_windows(setup + EACH_NAME, tmp_path)
    assert done.returncode == 0, done.stderr
    errors = json.loads(done.stdout)
    assert {"up", "seed", "load_test", "cluster"} <= errors.keys()
    assert not {"open_run", "runs", "plots", "frames", "compare", "from_requests"} & errors.keys()
    (message,) = set(errors.values())
    assert "`docker compose up lab`" in message
    assert "WSL2" in message


def test_checkout_with_autocrlf_keeps_the_bytes_of_scripts_settings_and_runs(tmp_path: Path) -> None:
    files = ["Makefile", ".ci/run", "configs/postgresql/node.sh", "configs/balancers/haproxy.cfg", "data/runs.csv"]
    contents = {name: b"a\r\nb\n" if name.startswith("data/") else b"a\nb\n" for name in files}
    for name, content in contents.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content)
    shutil.copy(paths.project_folder() / ".gitattributes", tmp_path)
    for words in (["init"], ["add", "."], ["checkout-index", "--all", "--prefix=clone/"]):
        subprocess.run(["git", "-c", "core.autocrlf=true", *words], cwd=tmp_path, capture_output=True, check=True)
    assert {name: (tmp_path / "clone" / name).read_bytes() for name in files} == contents


def test_windows_can_analyse_runs_but_refuses_to_run_experiments(tmp_path: Path) -> None:
    shutil.copytree(paths.sample_runs_folder() / "failover", tmp_path / "runs" / "failover")
    done = run_as_on_windows(PROGRAM, tmp_path)
    assert done.returncode == 1, done.stderr
    assert "WSL2" in done.stderr.splitlines()[-1]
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

"""The plugin's options, in each form of pytest's configuration."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

TEST = """
from pytest_labkit import _read_options
def test_plugin_options_are_parsed(pytestconfig):
    assert _read_options(pytestconfig) == (1, {"work_mem": "5MB"})
"""


@pytest.mark.parametrize(
    ("file", "table", "replicas", "settings"),
    [
        ("pytest.ini", "pytest", "1", "work_mem = 5MB"),
        ("pyproject.toml", "tool.pytest.ini_options", "1", '["work_mem = 5MB"]'),
        ("pyproject.toml", "tool.pytest", "1", '"work_mem = 5MB"'),
        ("pyproject.toml", "tool.pytest", '"1"', '["work_mem = 5MB"]'),
        ("pytest.toml", "pytest", "1", '{ work_mem = "5MB" }'),
    ],
)
def test_plugin_options_accept_strings_and_native_toml_values(
    file: str, table: str, replicas: str, settings: str, tmp_path: Path
) -> None:
    if file.endswith(".toml") and table.endswith("pytest") and pytest.version_tuple < (9,):
        pytest.skip("native TOML needs pytest 9")
    (tmp_path / file).write_text(f"[{table}]\nlabkit_replicas = {replicas}\nlabkit_settings = {settings}\n")
    (tmp_path / "test_it.py").write_text(TEST)
    slow_plugins = ["-pno:schemathesis", "-pno:faker", "-pno:locust", "-pno:hypothesispytest"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *slow_plugins], cwd=tmp_path, capture_output=True, text=True, timeout=120
    )
    assert done.returncode == 0, done.stdout

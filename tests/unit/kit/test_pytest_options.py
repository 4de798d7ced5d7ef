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
RUN_EACH_FOLDER = """
import sys, pytest
slow_plugins = ["-pno:schemathesis", "-pno:faker", "-pno:locust", "-pno:hypothesispytest"]
sys.exit(max(pytest.main([*slow_plugins, folder]) for folder in sys.argv[1:]))
"""
# file, table, labkit_replicas, labkit_settings
STRINGS = [
    ("pytest.ini", "pytest", "1", "work_mem = 5MB"),
    ("pyproject.toml", "tool.pytest.ini_options", "1", '["work_mem = 5MB"]'),
]
NATIVE_TOML = [
    ("pyproject.toml", "tool.pytest", "1", '"work_mem = 5MB"'),
    ("pyproject.toml", "tool.pytest", '"1"', '["work_mem = 5MB"]'),
    ("pytest.toml", "pytest", "1", '{ work_mem = "5MB" }'),
]


def test_plugin_options_accept_strings_and_native_toml_values(tmp_path: Path) -> None:
    forms = STRINGS + NATIVE_TOML if pytest.version_tuple >= (9,) else STRINGS
    for number, (file, table, replicas, settings) in enumerate(forms):
        (folder := tmp_path / str(number)).mkdir()
        (folder / file).write_text(f"[{table}]\nlabkit_replicas = {replicas}\nlabkit_settings = {settings}\n")
        (folder / f"test_form_{number}.py").write_text(TEST)
    command = [sys.executable, "-c", RUN_EACH_FOLDER, *tmp_path.iterdir()]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout

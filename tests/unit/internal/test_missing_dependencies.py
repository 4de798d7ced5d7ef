"""A dependency that is missing, for example after `git pull`, produces an installation hint."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

HIDDEN = """
import sys
(finder,) = [each for each in sys.meta_path if getattr(each, "__name__", "") == "PathFinder"]
sys.modules.pop({package!r}, None)  # the macOS simulation imports psutil at startup
found = finder.find_spec
finder.find_spec = lambda name, *where: None if name == {package!r} else found(name, *where)
"""
NOTEBOOK = "from IPython.core.interactiveshell import InteractiveShell as S; S.instance().run_cell('import labkit')"


def run_without(package: str, program: str) -> subprocess.CompletedProcess[str]:
    """Run a program in a Python from which the package is hidden."""
    script = HIDDEN.format(package=package) + program
    return subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize(
    ("package", "program"),
    [
        ("lazy_loader", "import labkit"),
        ("psutil", "from labkit.cli import main; main()"),  # imported when the command starts
        ("pydantic", "import labkit; labkit.ReadScaling"),
    ],
)
def test_missing_dependency_prints_one_line_with_the_install_command(package: str, program: str) -> None:
    ended = run_without(package, program)
    assert ended.returncode == 2
    (line,) = ended.stderr.splitlines()
    assert package in line
    assert "`make install`" in line


def test_missing_dependency_in_a_notebook_prints_no_traceback() -> None:
    (line,) = run_without("lazy_loader", NOTEBOOK).stdout.splitlines()
    assert "`make install`" in line


def test_unrelated_missing_module_raises_the_usual_error() -> None:
    ended = run_without("", "import labkit, no_such_package")
    assert ended.returncode == 1
    assert re.search("^ModuleNotFoundError.*no_such_package", ended.stderr.splitlines()[-1])

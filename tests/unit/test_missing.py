"""A package that is not installed: whoever pulled and did not install is told what to do."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

HIDDEN = """
import sys
(finder,) = [each for each in sys.meta_path if getattr(each, "__name__", "") == "PathFinder"]
found = finder.find_spec
finder.find_spec = lambda name, *where: None if name == {package!r} else found(name, *where)
"""
NOTEBOOK = "from IPython.core.interactiveshell import InteractiveShell as S; S.instance().run_cell('import labkit')"


def ends(package: str, program: str) -> subprocess.CompletedProcess[str]:
    """How a program ends, in a Python that lacks the package."""
    script = HIDDEN.format(package=package) + program
    return subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize(
    ("package", "program"),
    [
        ("lazy_loader", "import labkit"),
        ("psutil", "from labkit.cli import main; main()"),  # as the command begins
        ("pydantic", "import labkit; labkit.ReadScaling"),
    ],
)
def test_a_missing_package_is_told_in_one_line_with_what_brings_it(package: str, program: str) -> None:
    ended = ends(package, program)
    assert ended.returncode == 2
    (line,) = ended.stderr.splitlines()
    assert package in line
    assert "`make install`" in line


def test_a_notebook_shows_that_line_alone() -> None:
    (line,) = ends("lazy_loader", NOTEBOOK).stdout.splitlines()
    assert "`make install`" in line


def test_what_others_miss_is_their_own_affair() -> None:
    ended = ends("", "import labkit, no_such_package")
    assert ended.returncode == 1
    assert re.search("^ModuleNotFoundError.*no_such_package", ended.stderr.splitlines()[-1])

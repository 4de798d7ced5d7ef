"""Example user programs pass both type checkers in strict mode, and the labs pass pyright."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import nbformat
import pytest

from labkit._internal import paths

PROGRAMS = paths.project_folder() / "tests" / "installed" / "programs"

pytestmark = pytest.mark.long


def check(folder: Path, *words: str | Path) -> None:
    done = subprocess.run([sys.executable, "-m", *words], cwd=folder, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stdout + done.stderr


def test_user_programs_pass_strict_mypy() -> None:
    """Run in the checkout, which has strict settings and the cache that `make check` filled."""
    check(paths.project_folder(), "mypy", PROGRAMS)


def test_user_programs_and_labs_pass_pyright(tmp_path: Path) -> None:
    """Run outside the checkout, so that pyright treats labkit as a library and allows only public names."""
    shutil.copytree(PROGRAMS, tmp_path / "programs")
    labs = list(paths.project_folder().glob("notebooks/labs/*.ipynb"))
    assert labs
    for lab in labs:  # One process checks everything, because reading the libraries takes most of its time.
        cells = [cell.source for cell in nbformat.read(lab, as_version=4).cells if cell.cell_type == "code"]
        code = "\n".join(["# pyright: reportUnusedExpression=false", *cells])
        (tmp_path / f"lab_{lab.stem}.py").write_text(code, encoding="utf-8")
    settings = {"strict": ["programs"], "reportUnnecessaryTypeIgnoreComment": "error"}
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings), encoding="utf-8")
    check(tmp_path, "pyright", "--outputjson", "--pythonpath", sys.executable)  # with JSON it looks for no update

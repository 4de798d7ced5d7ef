"""postgres-labkit-slim without its extra. `.ci/installed` runs this."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import labkit


def test_slim_package_writes_a_report() -> None:
    assert "7,448" in labkit.open_run("3c6e03").report().read_text(encoding="utf-8")


def test_up_without_the_extra_fails_with_a_one_line_install_hint() -> None:
    done = subprocess.run([sys.executable, "-c", "import labkit; labkit.up()"], capture_output=True, text=True)
    (line,) = done.stderr.splitlines()
    assert "postgres-labkit-slim" in line
    assert Path(line.rpartition("See ")[2]).is_file()

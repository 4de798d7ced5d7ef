"""The examples of docs/library.md, run as one program from standard input. The first runs a real failover."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from labkit._internal import paths


@pytest.mark.usefixtures("provider")
def test_library_examples_run_and_log_each_step(tmp_path: Path) -> None:
    page = (paths.project_folder() / "docs" / "library.md").read_text(encoding="utf-8")
    examples = re.findall(r"(?ms)^```python\n(.*?)^```", page)
    program = "\n".join(sorted(examples, key=lambda example: "logging" not in example))
    program = program.replace('mode="ANY 1"', 'mode="ANY 1", think_s=0.02')  # the writers need not saturate the CPU
    drawing = os.environ | {"MPLBACKEND": "Agg"}
    ended = subprocess.run(
        [sys.executable, "-"], input=program, capture_output=True, text=True, cwd=tmp_path, env=drawing, timeout=240
    )
    assert ended.returncode == 0, ended.stderr
    assert re.match(r"failover/\S+: No .*lost", ended.stdout)
    steps = ("started", "servers are up", "is lost", "is chosen", "audit passed", "block 0 has ended", "complete")
    assert re.search(".*".join(steps), ended.stderr, re.DOTALL), ended.stderr
    assert "Logging error" not in ended.stderr

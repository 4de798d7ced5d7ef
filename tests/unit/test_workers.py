"""labkit leaves the program that uses it alone: its script is executed once, and its modules are its own."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
import os
from dataclasses import dataclass
from labkit.lab.system.workers import Workers

print("executed", flush=True)

class Refused(Exception):
    pass

@dataclass
class Order:
    pieces: int

    def doubled(self):
        if not self.pieces:
            raise Refused("nothing")
        return Order(2 * self.pieces)

with Workers(1) as workers:
    assert workers.submit(os.getpid).result() != os.getpid()
    assert workers.submit(Order(2).doubled).result() == Order(4)
    assert isinstance(workers.submit(Order.doubled, Order(0)).exception(), Refused)
"""


@pytest.mark.parametrize("words", [["script.py"], ["-m", "script"], ["-"]], ids=" ".join)
def test_a_script_needs_no_guard_and_workers_know_its_classes(words: list[str], tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT, encoding="utf-8")
    done = subprocess.run(
        [sys.executable, *words], input=SCRIPT, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "executed\n", "")


def test_reports_put_no_module_in_the_place_of_another() -> None:
    script = "import sys, labkit.analysis.report\n"
    script += "print([name for name, module in sys.modules.items() if getattr(module, '__spec__', 1) is None])"
    assert subprocess.check_output([sys.executable, "-c", script], text=True, timeout=60) == "['__main__']\n"

"""labkit leaves the program that uses it alone: its script is executed once, and its modules are its own."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
import os
from dataclasses import dataclass
from labkit.clusters.system.worker_pool import WorkerPool as Workers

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
    script = "import sys; before = set(sys.modules); import labkit.analysis.report\n"
    script += "print([name for name in set(sys.modules) - before if getattr(sys.modules[name], '__spec__', 1) is None])"
    assert subprocess.check_output([sys.executable, "-c", script], text=True, timeout=60) == "[]\n"


CHECKS = """
import sys
from labkit.cli import lazy_iri_grammar as iri_grammar
iri_grammar.build_on_demand()
from jsonschema import FormatChecker
assert "rfc3987_syntax" not in sys.modules
print([FormatChecker().conforms(text, "iri") for text in ("a:b", "b")], sys.modules["rfc3987_syntax"].is_real)
"""


def test_a_command_builds_the_grammar_of_iris_when_one_is_checked(tmp_path: Path) -> None:
    real = "is_real = True\ndef is_valid_syntax(term, value): return (term, value) == ('iri', 'a:b')"
    (tmp_path / "rfc3987_syntax.py").write_text(real, encoding="utf-8")
    said = subprocess.check_output([sys.executable, "-c", CHECKS], cwd=tmp_path, text=True, timeout=60)
    assert said == "[True, False] True\n"

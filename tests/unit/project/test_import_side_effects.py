"""labkit has no side effects on the calling program: its script runs once, and its modules are not replaced."""

import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
import os
from dataclasses import dataclass
from labkit.clusters.system.worker_pool import WorkerPool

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

with WorkerPool(1) as workers:
    assert workers.submit(os.getpid).result() != os.getpid()
    assert workers.submit(Order(2).doubled).result() == Order(4)
    assert isinstance(workers.submit(Order.doubled, Order(0)).exception(), Refused)
"""


@pytest.mark.slow
@pytest.mark.parametrize("words", [["script.py"], ["-m", "script"], ["-"]], ids=" ".join)
def test_workers_need_no_main_guard_and_can_use_classes_of_the_script(words: list[str], tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT, encoding="utf-8")
    done = subprocess.run(
        [sys.executable, *words], input=SCRIPT, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "executed\n", "")


KERNEL = """
sys.path.append("")  # as in IPython, the current folder follows the standard library
from labkit.loadgen.generator.generator_pool import GeneratorPool
import own_queries

with GeneratorPool(1) as pool:
    print(pool._executor.submit(own_queries.read_limit).result())
"""


@pytest.mark.slow
def test_workers_import_the_users_modules_but_not_in_place_of_standard_ones(tmp_path: Path) -> None:
    for name in ("select", "signal", "socket", "random", "queue", "types", "warnings", "multiprocessing"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit(__file__)", encoding="utf-8")
    (tmp_path / "own_queries.py").write_text("def read_limit(): return 10", encoding="utf-8")
    # -P would be inherited by the workers, so remove the current folder as ipykernel_launcher does.
    command = [sys.executable, "-c", f"import sys; del sys.path[0]{KERNEL}"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "10\n", "")


def test_importing_reports_installs_no_stub_modules() -> None:
    script = "import sys; before = set(sys.modules); import labkit.analysis.report\n"
    script += "print([name for name in set(sys.modules) - before if getattr(sys.modules[name], '__spec__', 1) is None])"
    assert subprocess.check_output([sys.executable, "-c", script], text=True, timeout=60) == "[]\n"

"""Summarizing, plotting or reporting a load test imports no experiment."""

import subprocess
import sys
from pathlib import Path

import pytest
from fixtures.simulated_loads import simulate_processor_sharing, store_load
from fixtures.synthetic_runs import ARMS, as_if_asked

pytestmark = pytest.mark.slow

PROGRAM = """
import sys, labkit

for path in sys.argv[1:]:
    run = labkit.open_run(path)
    assert run.answer.rows and labkit.verdicts(run) and "text/html" in run._repr_mimebundle_()
    assert len(run.table()) and len(run.per_second()) and len(run.requests())
    run.passed, run.warnings, str(run), run.plot()
run.report()
print([name for name in sys.modules if name.startswith("labkit.experiments")])
"""


def test_load_tests_and_background_loads_need_no_module_of_the_experiments(tmp_path: Path, make_run) -> None:
    requests = simulate_processor_sharing(vus=10, work_s=0.05, variation=0.5, until_s=4)
    comparison = make_run(workloads=("get-user",), arms=ARMS[:2], rounds=3, block_s=1.0, rate=100)
    runs = [
        store_load(tmp_path, requests, 1, 4, vus=10),
        store_load(tmp_path, requests, 1, 4, "background", vus=10),
        as_if_asked(comparison, "load-test", workload="get-user"),
    ]
    command = [sys.executable, "-c", PROGRAM, *(run.path for run in runs)]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
    assert (done.returncode, done.stdout) == (0, "[]\n"), done.stderr

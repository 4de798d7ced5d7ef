"""The main report and labs 1 and 2 give their page although every reading of the machine fails."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from fixtures.command_line import HANG_DEADLINE_S
from fixtures.kernel_sockets import list_papermill_arguments

import labkit

PROJECT = Path(__file__).parents[2]
LABKIT = Path(sys.executable).with_name("labkit")
REASON = "InjectedFailure: the system call failed"

pytestmark = [
    pytest.mark.before_release,
    pytest.mark.timeout(HANG_DEADLINE_S + 300),
    pytest.mark.usefixtures("provider"),
]


def run_on_failing_host(*command):
    environment = os.environ | {"PYTHONPATH": str(PROJECT / "tests/subprocesses/failing_host")}
    done = subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=HANG_DEADLINE_S, check=False
    )
    assert done.returncode == 0, done.stderr[-4000:]
    return done.stdout


def test_main_report():
    values = ["users=2000", "vus=10", "connections=4", "duration_s=2", "workloads=get-user"]
    options = [word for value in values for word in ("-p", value)]
    run_on_failing_host(LABKIT, "run", "read-scaling", "-f", PROJECT / "configs/experiments/report.yaml", *options)
    run = labkit.open_run("latest")
    assert REASON in (run.path / "derived/report.html").read_text()
    assert sum(REASON in warning.phrase for warning in run.answer.doubts) == 1
    assert "machine" not in set(labkit.frames.saturation(run)["kind"])


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("notebook", "values"),
    [
        ("1_read_replicas.ipynb", {"users": 5000, "vus": 20, "connections": 4, "duration_s": 3, "turns_s": 1}),
        ("2_quorum_and_failover.ipynb", {"vus": 3, "duration_s": 1}),
    ],
    ids=["1", "2"],
)
def test_lab(tmp_path, notebook, values):
    options = [str(word) for pair in values.items() for word in ("-p", *pair)]
    lab, executed = PROJECT / "notebooks/labs" / notebook, tmp_path / notebook
    run_on_failing_host(sys.executable, *list_papermill_arguments(), lab, executed, *options)
    run_on_failing_host(LABKIT, "hand-in", executed, "-o", tmp_path / "lab.html")
    assert REASON in (tmp_path / "lab.html").read_text()

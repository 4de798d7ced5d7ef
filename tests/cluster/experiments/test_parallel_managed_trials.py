"""Managed failover trials on parallel clusters: every trial is recorded, and SIGTERM stops all clusters."""

import signal
import subprocess
import sys
from typing import Any

import pytest

import labkit
from labkit._internal import paths
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.system import processes
from labkit.clusters.waiting import wait_until
from labkit.results.store import RunStore

SMALL = {
    "manager": "labkit",
    "faults": "postgres-killed",
    "modes": "async",
    "at_once": 2,
    "trials": 3,
    "replicas": 1,
    "writers": 4,
    "think_s": 0.05,
    "before_s": 0.5,
    "after_s": 0.2,
    "cluster": "beside",
}
PROGRAM = "import labkit; labkit.managed_failover(labkit.ManagedFailover.build({}))"


@pytest.mark.before_release
@pytest.mark.long
def test_sigterm_removes_parallel_clusters_and_the_run_can_be_resumed(provider: EmbeddedProvider) -> None:
    runs = RunStore(paths.runs_folder())
    before = runs.ids("managed-failover")
    process = _start_run(SMALL)

    def one_is_done() -> bool:
        assert process.poll() is None, "the run exited before SIGTERM"
        return bool(runs.ids("managed-failover") != before and runs.latest("managed-failover").blocks)

    wait_until(one_is_done, 120, "the first trial of two clusters")
    process.send_signal(signal.SIGTERM)
    assert process.wait(60) == -signal.SIGTERM
    interrupted = runs.latest("managed-failover")
    assert (interrupted.status, interrupted.problem) == ("failed", "interrupted by SIGTERM")
    assert [name for name in provider.list_cluster_names() if name.startswith("beside")] == []
    assert [
        each for each in processes.find_processes_in_folder(paths.clusters_folder()) if "beside" in each.cwd()
    ] == []

    run = labkit.managed_failover(labkit.ManagedFailover.build({"resume": str(interrupted.path)}))

    assert (run.id, run.status, sorted(block.block for block in run.blocks)) == (interrupted.id, "complete", [0, 1, 2])
    assert all(block in run.blocks for block in interrupted.blocks), "a finished trial is not repeated"
    assert run.find_damaged_files() == []


def _start_run(parameters: dict[str, Any]) -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, "-c", PROGRAM.format(parameters)])

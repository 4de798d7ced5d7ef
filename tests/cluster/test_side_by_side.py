"""Managed clusters that are tried side by side: all of their trials count, and SIGTERM ends all of them."""

from __future__ import annotations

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
DRIVE = "import labkit; labkit.managed_failover(labkit.ManagedFailover.build({}))"


@pytest.mark.long
def test_cut_off_after_the_first_trial_nothing_is_left_and_the_run_goes_on(provider: EmbeddedProvider) -> None:
    runs = RunStore(paths.runs())
    before = runs.ids("managed-failover")
    driving = _drive(SMALL)

    def one_is_done() -> bool:
        assert driving.poll() is None, "it ended by itself"
        return bool(runs.ids("managed-failover") != before and runs.latest("managed-failover").blocks)

    wait_until(one_is_done, 120, "the first trial of two clusters")
    driving.send_signal(signal.SIGTERM)
    assert driving.wait(60) == -signal.SIGTERM
    cut_off = runs.latest("managed-failover")
    assert (cut_off.status, cut_off.problem) == ("failed", "interrupted by SIGTERM")
    assert [name for name in provider.names() if name.startswith("beside")] == []
    assert [each for each in processes.find_in_folder(paths.clusters()) if "beside" in each.cwd()] == []

    run = labkit.managed_failover(labkit.ManagedFailover.build({"resume": str(cut_off.path)}))

    assert (run.id, run.status, sorted(block.block for block in run.blocks)) == (cut_off.id, "complete", [0, 1, 2])
    assert all(block in run.blocks for block in cut_off.blocks), "a finished trial is not driven again"
    assert run.damaged() == []


def _drive(parameters: dict[str, Any]) -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, "-c", DRIVE.format(parameters)])

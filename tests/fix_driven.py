"""Helpers for `labkit run` in a temporary data folder, which is removed together with its servers."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest
from fix_cli import invoke
from fix_cluster import data_in, folder_for_servers, in_memory

from labkit._internal import paths
from labkit.clusters.providers.embedded.cluster_template import ClusterTemplate
from labkit.clusters.waiting import wait_until
from labkit.results.store import Run, RunStore


def command(*words: str) -> list[str]:
    return [sys.executable, "-c", "from labkit.cli import main; main()", *words]


def with_parameters(*pairs: str) -> list[str]:
    """Return the command-line arguments `-p name=value` for each parameter."""
    return [word for pair in pairs for word in ("-p", pair)]


@pytest.fixture
def data(prepared: ClusterTemplate) -> Iterator[Path]:
    """Point $LABKIT_DATA at a temporary folder that holds a stopped cluster named `driven`."""
    with folder_for_servers(in_memory()) as folder, data_in(folder):
        prepared.create_clone(folder / "clusters", "driven")
        yield folder
        assert invoke("down", "--all", "--purge").exit_code == 0


def nodes_running() -> list[bool]:
    """Return whether each node of every cluster is running."""
    status = json.loads(invoke("status", "--json").stdout)
    return [node["running"] for cluster in status for node in cluster["nodes"]]


def interrupted(
    words: Sequence[str],
    so_far: Callable[[Run], bool],
    begin_s: float,
    end_s: float,
    send: Callable[[int], None] = lambda pid: os.kill(pid, signal.SIGINT),
) -> tuple[subprocess.CompletedProcess[str], Run]:
    """Start a command, send SIGINT once `so_far(run)` is true, and return the ended process and the run.

    The command leads its own process group. `begin_s` is the deadline for `so_far`, and `end_s` for the exit. `send`
    replaces the SIGINT.
    """
    store = RunStore(paths.runs_folder())
    process = subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True)

    def begun() -> Run | None:
        assert process.poll() is None, f"the command exited early, with exit code {process.returncode}"
        return next((run for run in map(store.open, store.paths()) if so_far(run)), None)

    try:
        run = wait_until(begun, begin_s, "the run to reach the point of interruption", interval_s=0.1)
        assert run is not None
        send(process.pid)
        stdout, stderr = process.communicate(timeout=end_s)
    finally:
        process.kill()
        process.wait()
    return subprocess.CompletedProcess(words, process.returncode, stdout, stderr), store.open(run.path)

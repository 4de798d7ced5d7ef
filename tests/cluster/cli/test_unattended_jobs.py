"""Unattended jobs: a killed job leaves no server and blocks no other job, and user data is never lost."""

import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
from fixtures.clusters import insert, rows
from fixtures.command_line import invoke

import labkit
from labkit._internal import paths
from labkit.clusters.reservation import cluster_locks
from labkit.clusters.system import processes
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, Declined, LoadError
from labkit.kit import up_down
from labkit.kit.measuring import run_setup
from labkit.results.store import RunStore

pytestmark = pytest.mark.usefixtures("provider", "small_clusters")
JOB = labkit.Failover.build({"cluster": "night", "replicas": 1, "mode": "async"})
SPLITS = f"""
import labkit, time
from labkit.kit.measuring import run_setup
with run_setup.open_run_and_cluster(labkit.Failover.build({JOB.as_dict()!r})) as (run, cluster):
    cluster.node("pg2").promote()
    print("two primaries", flush=True)
    time.sleep(120)
"""


def split_and_interrupted() -> None:
    with pytest.raises(KeyboardInterrupt), run_setup.open_run_and_cluster(JOB) as (_, cluster):  # noqa: PT012
        cluster.node("pg2").promote()
        raise KeyboardInterrupt


def test_servers_of_a_killed_job_stop_and_the_next_job_recreates_the_cluster(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with run_setup.open_run_and_cluster(JOB):
        pass
    with subprocess.Popen([sys.executable, "-c", SPLITS], stdout=subprocess.PIPE, start_new_session=True) as job:
        assert job.stdout is not None
        assert job.stdout.readline() == b"two primaries\n"
        os.killpg(job.pid, signal.SIGKILL)
    wait_until(
        lambda: not processes.find_processes_in_folder(paths.clusters_folder() / "night"), 60, "the end of the servers"
    )
    with run_setup.open_run_and_cluster(JOB) as (_, cluster):
        assert cluster.roles() == {"pg1": "primary", "pg2": "replica"}
        insert(cluster.primary())
    with pytest.raises(Declined), run_setup.open_run_and_cluster(JOB):
        raise Declined("setup: a syntax error")
    with pytest.raises(LoadError) as failed, run_setup.open_run_and_cluster(JOB) as (_, cluster):  # noqa: PT012
        cluster.node("pg2").control.stop()
        raise LoadError("Connection refused")
    assert re.match(r"pg2 \(.*\) responded", failed.value.notes[0])
    assert capsys.readouterr().out.count("is recreated") == 1
    assert rows(labkit.up("night", 1).primary()) == 1, "the cluster is not recreated after a successful run"


def test_run_never_replaces_a_cluster_that_the_user_has_started() -> None:
    with run_setup.open_run_and_cluster(JOB):
        pass
    insert(labkit.up("night", 1).primary(), 3)
    labkit.down("night")
    split_and_interrupted()
    recorded = RunStore(paths.runs_folder()).ids()
    with pytest.raises(ClusterError, match="primary's data") as refused, run_setup.open_run_and_cluster(JOB):
        pass
    assert not refused.value.notes
    with pytest.raises(ClusterError, match="data of yours"):
        labkit.durability_matrix(labkit.DurabilityMatrix(cluster="night"))
    assert invoke("down", "--of-runs", "--purge").stdout == ""
    cluster = up_down.find_cluster("night")
    assert cluster is not None
    cluster.node("pg1").control.start()
    cluster.node("pg1")._wait_ready()
    assert rows(cluster.node("pg1")) == 3

    with pytest.raises(BadInput), run_setup.open_run_and_cluster(JOB.model_copy(update={"cluster": "other"})):
        raise BadInput("too many connections")
    assert RunStore(paths.runs_folder()).ids() == recorded, "a start that was refused records nothing"
    assert (paths.runs_folder() / JOB.experiment / "latest").resolve() == RunStore(paths.runs_folder()).latest(
        JOB.experiment
    ).path


def test_second_job_waits_for_a_reserved_cluster_and_down_removes_it_only_when_old_enough(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("LABKIT_WAIT_S", "an hour")
    with pytest.raises(BadInput, match="LABKIT_WAIT_S"), run_setup.open_run_and_cluster(JOB):
        pass
    monkeypatch.setenv("LABKIT_WAIT_S", "60")
    first = cluster_locks.reserve_cluster("embedded", "night")
    first.__enter__()
    monkeypatch.setattr(
        cluster_locks, "print_notice", lambda _: threading.Timer(0.5, first.__exit__, [None] * 3).start()
    )
    with run_setup.open_run_and_cluster(JOB) as (_, cluster):
        stopped = Path(str(cluster.primary().control.describe_location()["data_directory"])).parents[1]

    old = ("down", "--of-runs", "--older-than", "7d", "--purge", "--json")
    assert json.loads(invoke(*old).stdout) == []
    os.utime(paths.clusters_folder() / ".night.lock", (time.time() - 8 * 86400,) * 2)
    assert json.loads(invoke(*old).stdout) == [], "its servers ran until a reboot today"
    for file in stopped.rglob("*"):
        os.utime(file, (time.time() - 8 * 86400,) * 2)
    assert json.loads(invoke(*old).stdout) == [{"name": "night", "state": "removed"}]


def test_wheel_install_uses_one_data_folder_per_user_unless_a_local_one_exists(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    earlier, new = tmp_path / "earlier", tmp_path / "new"
    (earlier / "data" / "clusters").mkdir(parents=True)
    (earlier / "data" / "clusters" / ".lab.lock").touch()
    (new / "data" / "runs").mkdir(parents=True)  # of another program
    with monkeypatch.context() as patch:
        patch.setattr(paths, "project_folder", lambda: tmp_path / "site-packages" / "labkit" / "_project")
        patch.delenv("LABKIT_DATA")
        patch.delenv("XDG_DATA_HOME", raising=False)
        patch.setenv("HOME", str(tmp_path))
        found = []
        for place in (new, tmp_path, earlier):
            patch.chdir(place)
            labkit.down()
            found.append(paths.data_folder())
    assert found == [*[tmp_path / ".local/share/labkit"] * 2, earlier / "data"]
    assert capsys.readouterr().err.count(str(found[0])) == 1

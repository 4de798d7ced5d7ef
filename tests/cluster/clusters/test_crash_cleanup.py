"""An interrupted command leaves nothing that the next up or down cannot clean up."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest
from fixtures.clusters import MakeCluster
from fixtures.clusters import server as control
from fixtures.command_line import LABKIT
from fixtures.process_state import is_gone

from labkit._internal import paths
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.system import processes
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError

pytestmark = pytest.mark.usefixtures("small_clusters")
Labkit = Callable[..., subprocess.Popen[str]]

MOMENTS: dict[str, str] = {
    "the record is written": "cluster.json",
    "initdb works": "servers/pg1/data/PG_VERSION",
    "the replica is copied": "servers/pg2/data",
    "the replica starts": "servers/pg2/data/postmaster.pid",
}


@pytest.fixture
def labkit(provider: EmbeddedProvider) -> Iterator[Labkit]:
    """`labkit("up", …)`: the real command in a process of its own."""
    started: list[subprocess.Popen[str]] = []

    def start(*words: str) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            [LABKIT, *words], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True
        )
        started.append(process)
        return process

    assert provider.find("own") is None
    yield start
    for process in started:
        if process.poll() is None:
            process.kill()
        process.communicate()


def interrupt_up(labkit: Labkit, moment: str, number: signal.Signals) -> subprocess.Popen[str]:
    """Run `labkit up` and send it a signal as soon as a file shows that it has come to `moment`."""
    sign = paths.clusters_folder() / "own" / MOMENTS[moment]
    process = labkit("up", "--name", "own", "--replicas", "1")
    give_up = time.monotonic() + 60
    while not sign.exists():
        assert process.poll() is None, process.communicate()
        assert time.monotonic() < give_up, f"{sign} did not appear within 60 s"
        time.sleep(0.001)  # each moment lasts for several of these; without a pause the wait takes a core from it
    process.send_signal(number)
    process.wait(30)
    return process


def programs() -> list[psutil.Process]:
    return processes.find_processes_in_folder(paths.clusters_folder() / "own")


@pytest.mark.parametrize("moment", ["the record is written", "the replica starts"])
def test_up_recovers_a_cluster_after_an_earlier_up_was_killed(
    labkit: Labkit, make_cluster: MakeCluster, moment: str
) -> None:
    interrupt_up(labkit, moment, signal.SIGKILL)
    made = make_cluster(replicas=1)
    assert {row["application_name"]: row["state"] for row in made._read_pg_stat_replication()} == {"pg2": "streaming"}
    members = {
        member.pid
        for node in made.nodes
        if (postmaster := processes.find_postmaster(control(made, node.name).state.data_directory))
        for member in processes.list_process_tree(postmaster)
    }
    assert {process.pid for process in programs() if process.is_running()} <= members


def test_down_cleans_up_after_the_up_command_was_killed(labkit: Labkit, provider: EmbeddedProvider) -> None:
    interrupt_up(labkit, "initdb works", signal.SIGKILL)
    provider.down("own")
    assert not (paths.clusters_folder() / "own").exists()
    assert programs() == []


def test_killing_the_processes_of_a_folder_also_kills_the_shell_that_initdb_started(tmp_path: Path) -> None:
    """The shell would start a server after the cleanup. A link to bash stands in for initdb."""
    (tmp_path / "initdb").symlink_to("/bin/bash")
    command = [tmp_path / "initdb", "-c", "sh -c 'echo $$; exec sleep 60'; true"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE) as initdb:
        assert initdb.stdout is not None
        shell = psutil.Process(int(initdb.stdout.readline()))
        if psutil.Process(initdb.pid).name() != "initdb":
            shell.kill()
            pytest.skip("this system names a process after the target of its link")
        assert processes.kill_processes_in_folder(tmp_path)
        processes.wait_for_exit([shell], 5, "initdb's shell")


def test_up_adds_the_replicas_that_a_killed_up_left_unfinished(
    labkit: Labkit, make_cluster: MakeCluster, provider: EmbeddedProvider
) -> None:
    made = make_cluster(replicas=0)
    process = labkit("up", "--name", "own", "--replicas", "2")
    sign = paths.clusters_folder() / "own" / "servers" / "pg2" / "data" / "PG_VERSION"
    give_up = time.monotonic() + 60
    while not sign.exists():
        assert process.poll() is None, process.communicate()
        assert time.monotonic() < give_up
        time.sleep(0.001)
    process.kill()
    process.wait(30)
    found = provider.find("own")
    assert found is not None
    assert [node.name for node in found.nodes] == ["pg1"]
    assert control(found, "pg1").pid() == control(made, "pg1").pid()
    again = make_cluster(replicas=2)
    assert [row["application_name"] for row in again._read_pg_stat_replication()] == ["pg2", "pg3"]


@pytest.mark.parametrize(
    ("moment", "number", "by", "code"),
    [("initdb works", signal.SIGINT, "Ctrl-C", 130), ("the replica is copied", signal.SIGTERM, "SIGTERM", 143)],
)
def test_interrupt_during_creation_removes_the_cluster(
    labkit: Labkit, moment: str, number: signal.Signals, by: str, code: int
) -> None:
    process = interrupt_up(labkit, moment, number)
    _, error = process.communicate()
    assert process.returncode == code
    assert f"interrupted by {by}; " in error
    assert "Traceback" not in error
    assert not (paths.clusters_folder() / "own").exists()
    assert programs() == []


def test_two_concurrent_up_commands_create_one_cluster(labkit: Labkit) -> None:
    both = [labkit("up", "--name", "own", "--replicas", "0", "--json") for _ in range(2)]
    with ThreadPoolExecutor() as pool:
        answers = list(pool.map(lambda process: process.communicate(timeout=120), both))
    assert [process.returncode for process in both] == [0, 0], answers
    first, second = (json.loads(output)[0] for output, _ in answers)
    assert [node["pid"] for node in first["nodes"]] == [node["pid"] for node in second["nodes"]]


def test_kill_ends_the_process_tree_and_the_server_recovers_on_restart(make_cluster: MakeCluster) -> None:
    made = make_cluster(replicas=1)
    node = made.node("pg1")
    server = control(made, "pg1")
    with node.connect() as connection:
        connection.execute("CREATE TABLE kept AS SELECT 1 AS id")
    made.wait_for_catchup(20)
    idle = [node.connect() for _ in range(5)]
    postmaster = processes.find_postmaster(server.state.data_directory)
    assert postmaster is not None
    members = processes.list_process_tree(postmaster)
    assert len(members) > 8
    server.kill()
    assert [member.pid for member in members if not is_gone(member)] == []
    assert server.running() is False
    assert made.roles()["pg1"] is None
    for connection in idle:
        connection.close()
    with pytest.raises(ClusterError, match=r"pg1: .*not running"):
        server.kill()

    server.start()
    node._wait_ready(30)
    with node.connect() as connection:
        assert connection.execute("SELECT id FROM kept").fetchall() == [(1,)]
    made.wait_for_catchup(30)


def test_zombie_postmaster_counts_as_not_running(make_cluster: MakeCluster) -> None:
    # Started by a process that never collects its children and lives on, as a container's first process may.
    made = make_cluster(replicas=0)
    server = control(made, "pg1")
    server.stop()
    script = (
        "import signal, sys\n"
        "from labkit.clusters.providers.embedded.provider import EmbeddedProvider\n"
        "EmbeddedProvider().find('own').node('pg1').control.start()\n"
        "print('started', flush=True)\n"
        "signal.pause()\n"
    )
    parent = subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE, text=True)
    try:
        assert parent.stdout is not None
        assert parent.stdout.readline().strip() == "started"
        made.node("pg1")._wait_ready(30)
        pid = server.pid()
        assert pid is not None
        server.kill()
        assert psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
        assert server.running() is False
        again = make_cluster(replicas=0)
        assert control(again, "pg1").pid() not in (None, pid)
        assert again.roles() == {"pg1": "primary"}
    finally:
        parent.kill()
        parent.communicate()


def test_stale_pid_file_naming_another_process_is_ignored(make_cluster: MakeCluster) -> None:
    made = make_cluster(replicas=0)
    server = control(made, "pg1")
    server.kill()
    pid_file = server.state.data_directory / "postmaster.pid"
    lines = pid_file.read_text(encoding="utf-8").split("\n")
    pid_file.write_text("\n".join([str(os.getpid()), *lines[1:]]), encoding="utf-8")
    assert server.running() is False
    assert make_cluster(replicas=0).roles() == {"pg1": "primary"}


def test_up_revives_paused_and_killed_servers_and_down_stops_paused_ones(
    make_cluster: MakeCluster, provider: EmbeddedProvider
) -> None:
    made = make_cluster(replicas=1)
    server = control(made, "pg2")
    server.pause()
    postmaster = processes.find_postmaster(server.state.data_directory)
    assert postmaster is not None
    standing = (psutil.STATUS_STOPPED, psutil.STATUS_ZOMBIE)  # the paused postmaster reaps no backend
    wait_until(
        lambda: all(member.status() in standing for member in processes.list_process_tree(postmaster)),
        20,
        "the whole tree to be stopped",
    )
    assert server.running() is True
    again = make_cluster(replicas=1)
    assert again.node("pg2").role() == "replica"
    assert control(again, "pg2").pid() == postmaster.pid

    control(again, "pg2").kill()
    assert [lag.name for lag in again.lag() if lag.state == "disconnected"] == ["pg2"]
    again = make_cluster(replicas=1)
    assert [lag.state for lag in again.lag()] == ["streaming"]

    for node in again.nodes:
        control(again, node.name).pause()
    provider.down("own")
    assert [node.control.running() for node in again.nodes] == [False, False]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can choose the signal that a pipe sends")
def test_kill_signals_the_process_tree_simultaneously_on_linux(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = control(make_cluster(replicas=0), "pg1")
    members = processes.list_process_tree(psutil.Process(server.pid()))
    monkeypatch.setattr(processes, "_signal_sequentially", lambda *_: None)
    server.kill()
    assert all(map(is_gone, members))

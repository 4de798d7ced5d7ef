"""Clusters on a shared machine: other users cannot hold locks, a taken port loses no data, and no memory leaks."""

import contextlib
import dataclasses
import json
import os
import re
import signal
import stat
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from fixtures.clusters import MakeCluster, insert, rows, taken_port
from fixtures.os_users import User

import labkit
from labkit._internal import paths
from labkit.clusters.system import processes


def holds(user: User, lock: Path) -> bool:
    assert lock.exists()
    return not user.run("flock", "--nonblock", lock, "true").returncode


def test_another_os_user_cannot_hold_a_cluster_lock(student: User, neighbour: User) -> None:
    lock = student.data / "clusters" / ".lab.lock"
    student.run("sh", "-c", 'mkdir -p "$0/clusters" "$0/runs"; touch "$1"', student.data, lock)
    assert holds(neighbour, lock), "as earlier releases have left it"
    assert student.labkit("down").returncode == 0
    entries = {*student.data.iterdir()} - {student.data / ".gitignore"}
    assert {stat.S_IMODE(path.stat().st_mode) for path in (student.data, *entries)} == {0o700}
    assert not holds(neighbour, lock)


@pytest.mark.usefixtures("provider")
def test_cluster_moves_off_taken_ports_and_other_os_users_cannot_hold_its_locks(neighbour: User) -> None:
    before = labkit.up("own", 1)
    insert(before.primary(), 2)
    assert not any(holds(neighbour, lock) for lock in paths.clusters_folder().glob(".own.*lock"))
    before.node("pg1").control.stop()
    with taken_port(before.node("pg1").port):
        moved = labkit.up("own", 1)  # its replica runs
    labkit.down("own")
    with taken_port(moved.node("pg1").port), taken_port(moved.node("pg2").port):
        after = labkit.up("own", 1)
    insert(after.primary())
    after.wait_for_catchup()
    assert rows(after.node("pg2")) == 3


LISTEN = "import socket, sys; held = socket.create_server(('127.0.0.1', int(sys.argv[1]))); print(); input()"


def test_killed_server_restarts_on_a_new_port_and_leaves_no_shared_memory(student: User, neighbour: User) -> None:
    def up() -> int:
        return json.loads(student.labkit("up", "--replicas", "0", "--json").stdout)[0]["nodes"][0]["port"]

    def kill() -> set[str]:
        pid = int(next(student.data.rglob("postmaster.pid")).read_text().split()[0])
        mapped = Path(f"/proc/{pid}/maps").read_text(encoding="utf-8")
        processes.signal_all(members := processes.list_process_tree(psutil.Process(pid)), signal.SIGKILL)
        processes.wait_for_exit(members, 30, "the server")
        return set(re.findall(r"/dev/shm/PostgreSQL\.\d+", mapped))

    port = up()
    durable = "SET synchronous_commit = on; CREATE TABLE mine AS SELECT 4711"
    assert student.labkit("psql", "pg1", "-c", durable).returncode == 0
    files = kill()
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-uc", LISTEN, str(port)], **neighbour.options() | pipes) as listener:
        assert listener.stdout.readline()
        assert up() != port
        listener.communicate("\n")
    assert "4711" in student.labkit("psql", "pg1", "-c", "TABLE mine").stdout
    files |= kill()
    assert student.labkit("down", "--purge").returncode == 0
    assert files
    assert [file for file in files if Path(file).exists()] == []


def test_purge_removes_the_shared_memory_of_a_killed_server(make_cluster: MakeCluster) -> None:
    primary = make_cluster(replicas=0).primary()
    pid = primary.control.describe_location()["pid"]
    assert isinstance(pid, int)
    with contextlib.closing(primary.connect()) as connection:
        connection.execute("ANALYZE")  # statistics outgrow their first memory
        mapped = Path(f"/proc/{connection.info.backend_pid}/maps").read_text(encoding="utf-8")
        members = processes.list_process_tree(psutil.Process(pid))
        processes.signal_all(members, signal.SIGKILL)
    files = set(re.findall(r"/dev/shm/PostgreSQL\.\d+", mapped))
    assert len(files) >= 2
    processes.wait_for_exit(members, 30, "the server")
    labkit.down("own", purge=True)
    assert [file for file in files if Path(file).exists()] == []
    segments = Path("/proc/sysvipc/shm").read_text(encoding="utf-8").splitlines()
    assert str(pid) not in [line.split()[4] for line in segments]


def test_uid_without_a_passwd_entry_starts_servers_or_gets_an_explanation(student: User) -> None:
    nameless = dataclasses.replace(student, uid=54321, gid=54321, home=student.home / "nameless")
    nameless.home.mkdir()
    os.chown(nameless.home, nameless.uid, nameless.gid)
    try:
        assert "wrapper" in nameless.labkit("doctor", DOCKER_HOST=f"unix://{nameless.home}/none").stdout
        done = nameless.labkit("up", "--replicas", "0", "--json")
        if any(Path("/usr/lib").glob("*/libnss_wrapper.so")):
            assert done.returncode == 0, done.stderr
            assert json.loads(done.stdout)[0]["nodes"][0]["role"] == "primary"
        else:
            assert "54321" in done.stderr
            assert "libnss-wrapper" in done.stderr
    finally:
        nameless.labkit("down", "--purge")

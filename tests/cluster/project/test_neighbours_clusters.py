"""Clusters on a shared machine: other users cannot hold locks, a taken port loses no data, and no memory leaks."""

import contextlib
import dataclasses
import json
import os
import re
import signal
import stat
from pathlib import Path

import psutil
import pytest
from fixtures.clusters import MakeCluster, insert, rows, taken_port
from fixtures.os_users import User

import labkit
from labkit._internal import paths
from labkit.clusters.node import Node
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


def kill_and_list_shared_memory(node: Node) -> tuple[int, set[str]]:
    """Kill a server without labkit's own clean-up. Return its pid, and the files of its shared memory."""
    pid = node.control.describe_location()["pid"]
    with contextlib.closing(node.connect()) as connection:
        connection.execute("ANALYZE")  # statistics outgrow their first memory
        mapped = Path(f"/proc/{connection.info.backend_pid}/maps").read_text(encoding="utf-8")
        members = processes.list_process_tree(psutil.Process(pid))
        processes.signal_all(members, signal.SIGKILL)
    processes.wait_for_exit(members, 30, "the server")
    files = set(re.findall(r"/dev/shm/PostgreSQL\.\d+", mapped))
    assert len(files) >= 2
    return pid, files


def test_killed_server_restarts_on_a_new_port_and_leaves_no_shared_memory(make_cluster: MakeCluster) -> None:
    before = make_cluster(replicas=0).primary()
    insert(before, 2)
    first_pid, first_files = kill_and_list_shared_memory(before)
    with taken_port(port := before.port):
        after = labkit.up("own", 0).primary()
    assert after.port != port
    assert rows(after) == 2
    second_pid, second_files = kill_and_list_shared_memory(after)
    labkit.down("own", purge=True)
    assert [file for file in first_files | second_files if Path(file).exists()] == []
    segments = Path("/proc/sysvipc/shm").read_text(encoding="utf-8").splitlines()
    assert {str(first_pid), str(second_pid)}.isdisjoint(line.split()[4] for line in segments)


@pytest.mark.before_release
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

"""A server that ends without a shutdown leaves no shared memory, and no other segment is removed.

On Linux most tests also run with the macOS branches forced. Segments are checked by id: other tests run meanwhile.
"""

import contextlib
import ctypes
import os
import re
import shutil
import signal
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest
from fixtures.clusters import MakeCluster, server

import labkit
from labkit.clusters.providers.embedded.server import EmbeddedServer
from labkit.clusters.system import external_commands, processes, procfs, server_account, shared_memory
from labkit.clusters.system.background_agents import BackgroundAgent
from labkit.clusters.waiting import wait_until

pytestmark = pytest.mark.usefixtures("small_clusters")
LIBC = ctypes.CDLL(None)
IPC_RMID, IPC_STAT, IPC_CREAT_EXCL = 0, 2, 0o3000


class DarwinSegment(ctypes.Structure):
    """The beginning of struct shmid_ds in xnu's sys/shm.h and sys/ipc.h."""

    _fields_ = (
        *((name, ctypes.c_uint32) for name in ("uid", "gid", "cuid", "cgid")),
        *((name, ctypes.c_uint16) for name in ("mode", "seq")),
        ("key", ctypes.c_int32),
        ("segsz", ctypes.c_size_t),
        *((name, ctypes.c_int32) for name in ("lpid", "cpid")),
        ("nattch", ctypes.c_uint16),
    )


def linux_segments() -> dict[int, DarwinSegment]:
    rows = [list(map(int, row.split()[:7])) for row in Path("/proc/sysvipc/shm").read_text().splitlines()[1:]]
    return {row[1]: DarwinSegment(key=row[0], segsz=row[3], cpid=row[4], lpid=row[5], nattch=row[6]) for row in rows}


def darwin_shmctl(segment: int, command: int, result: Any) -> int:
    if command != IPC_STAT:
        return LIBC.shmctl(segment, command, result)
    if (found := linux_segments().get(segment)) is None:
        return -1
    result.raw = bytes(found)
    return 0


def darwin_ipcs(*command: str) -> SimpleNamespace:
    assert command == ("ipcs", "-m")
    head = "IPC status from <running system>\nT     ID     KEY        MODE       OWNER    GROUP\nShared Memory:\n"
    rows = (f"m {id_:6} 0x{row.key % 2**32:08x} --rw------- me staff\n" for id_, row in linux_segments().items())
    return SimpleNamespace(stdout=head + "".join(rows))


@pytest.fixture(autouse=True, params=["native", "as-macos"] if sys.platform == "linux" else ["native"])
def system(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Present this kernel's real segments in the formats of macOS, and turn off the branches that read /proc."""
    if request.param == "as-macos":
        monkeypatch.setattr(procfs, "HAS_PROCFS", False)
        monkeypatch.setattr(shared_memory, "sys", SimpleNamespace(platform="darwin"))
        monkeypatch.setattr(shared_memory, "external_commands", SimpleNamespace(run_and_capture=darwin_ipcs))
        monkeypatch.setattr(shared_memory._LIBC, "shmctl", darwin_shmctl)


def exists(segment: int) -> bool:
    return str(segment) in re.findall(r"(?m)^\S+ +(\d+) ", external_commands.run_and_capture("ipcs", "-m").stdout)


def segment_of(running: EmbeddedServer) -> int:
    segment = int((running.state.data_directory / "postmaster.pid").read_text().splitlines()[6].split()[1])
    assert exists(segment)
    return segment


def dynamic_memory_of(running: EmbeddedServer) -> set[Path]:
    """List the server's POSIX shared memory objects, which are files only on Linux."""
    if sys.platform != "linux":
        return set()
    mapped = ""
    for process in processes.list_process_tree(psutil.Process(running.pid())):
        with contextlib.suppress(OSError):  # a backend that has just exited
            mapped += Path(f"/proc/{process.pid}/maps").read_text()
    files = set(map(Path, re.findall(r"/dev/shm/PostgreSQL\.\d+", mapped)))
    assert len(files) >= 2
    return files


def kill_from_outside(running: EmbeddedServer) -> None:
    members, _ = processes.signal_tree(psutil.Process(running.pid()), signal.SIGKILL)
    processes.wait_for_exit(members, 30, "the server")


def test_killing_a_server_frees_only_its_own_shared_memory(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=1)
    primary, replica = server(cluster, "pg1"), server(cluster, "pg2")
    killed, alive, files = segment_of(primary), segment_of(replica), dynamic_memory_of(primary)
    primary.kill()
    shared_memory.release_server_segments(replica.state.data_directory)
    assert (exists(killed), exists(alive)) == (False, True)
    assert [file for file in files if file.exists()] == []
    cluster.node("pg1").start()


def test_a_server_killed_from_outside_is_cleaned_up_by_the_next_operation(make_cluster: MakeCluster) -> None:
    def check_cleanup_by(operation: Callable[[EmbeddedServer], object]) -> None:
        primary = server(make_cluster(replicas=0))
        segment, files = segment_of(primary), dynamic_memory_of(primary)
        kill_from_outside(primary)
        assert exists(segment)
        operation(primary)
        assert not exists(segment)
        assert [file for file in files if file.exists()] == []

    check_cleanup_by(EmbeddedServer.start)
    check_cleanup_by(EmbeddedServer.kill_orphaned_backends)
    check_cleanup_by(lambda _: labkit.down("own"))
    check_cleanup_by(lambda _: labkit.down("own", purge=True))
    check_cleanup_by(EmbeddedServer.delete_data_directory)


def test_shared_memory_segment_remains_until_the_last_orphaned_backend_exits(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=0)
    primary = server(cluster)
    segment = segment_of(primary)
    with contextlib.closing(cluster.primary().connect()) as connection:
        # A busy backend does not notice the postmaster's death.
        connection.pgconn.send_query(b"DO $$ BEGIN FOR i IN 1..2000000000 LOOP END LOOP; END $$")
        backend = psutil.Process(connection.info.backend_pid)
        wait_until(lambda: backend.cpu_times().user > 0.1, 30, "the backend to be busy")
        primary.kill("postmaster")
        assert exists(segment)
        assert shared_memory.is_segment_in_use(primary.state.data_directory)
        labkit.down("own")
    assert not exists(segment)


def test_purge_frees_the_shared_memory_of_a_server_whose_data_directory_was_deleted(make_cluster: MakeCluster) -> None:
    primary = server(make_cluster(replicas=0))
    segment = segment_of(primary)
    shutil.rmtree(primary.state.data_directory)
    labkit.down("own", purge=True)
    assert not exists(segment)


@pytest.mark.parametrize("system", ["native"], indirect=True)
@pytest.mark.usefixtures("lab_data")
def test_temporary_cluster_frees_its_shared_memory_on_reset_and_exit() -> None:
    """The pytest plugin's fixtures are such clusters."""
    with labkit.cluster(replicas=0) as cluster:
        cluster.snapshot()
        first = segment_of(server(cluster))
        cluster.reset()
        assert not exists(first)
        second = segment_of(server(cluster))
    assert not exists(second)


@pytest.mark.parametrize("system", ["native"], indirect=True)
def test_killing_a_background_agent_that_runs_postgres_frees_its_shared_memory(make_cluster: MakeCluster) -> None:
    """pg_auto_failover's monitor is such an agent."""
    node = make_cluster(replicas=0).primary()
    primary = node.control
    assert isinstance(primary, EmbeddedServer)
    command = psutil.Process(primary.pid()).cmdline()
    primary.stop()
    agent = BackgroundAgent("monitor", primary.state.folder)
    agent.start(command, primary.account)
    wait_until(primary.running, 30, "the server's pid file")
    node._wait_ready(30)
    segment = segment_of(primary)
    agent.kill()
    assert not exists(segment)


def test_killing_a_background_agent_frees_its_private_shared_memory(tmp_path: Path) -> None:
    """Pgpool-II creates such segments."""
    agent = BackgroundAgent("agent", tmp_path)
    program = "import ctypes, time; print(ctypes.CDLL(None).shmget(0, 4096, 0o600), flush=True); time.sleep(60)"
    agent.start([sys.executable, "-c", program], server_account.get_current_account())
    segment = int(wait_until(agent.log_tail, 20, "the id of its segment"))
    assert exists(segment)
    agent.kill()
    assert not exists(segment)


@pytest.fixture
def unattached() -> Iterator[tuple[int, int]]:
    """Create a segment that no process is attached to. Its key has the sign bit set."""
    key = -os.getpid()
    segment = LIBC.shmget(key, 4096, IPC_CREAT_EXCL | 0o600)
    assert segment >= 0
    yield key % 2**64, segment
    if exists(segment):
        LIBC.shmctl(segment, IPC_RMID, None)


def test_stale_pid_file_does_not_cause_removal_of_unrelated_shared_memory(
    tmp_path: Path, unattached: tuple[int, int]
) -> None:
    def survives(pid: object, line: str) -> bool:
        (tmp_path / "postmaster.pid").write_text(f"{pid}\n{tmp_path}\n0\n5432\n\n\n{line}\n")
        shared_memory.release_server_segments(tmp_path)
        return exists(segment)

    (key, segment), pid = unattached, os.getpid()
    assert survives(pid + 1, f"{key} {segment}")
    assert survives(pid, f"{key + 1} {segment}")
    assert survives(pid, f"{key} {segment + 2**32}")
    assert survives(pid, "")
    assert survives("", f"{key} {segment}")
    with shared_memory.release_after_kill({pid}):  # an earlier process with this pid could have created it
        pass
    assert exists(segment)
    assert not survives(-pid, f"{key} {segment}")

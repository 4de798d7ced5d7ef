"""Stopping, purging and `status` need no free space, and `up` reports why a server has exited."""

import contextlib
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest
from fixtures.command_line import invoke, shell
from fixtures.optional_programs import needs

import labkit
from labkit._internal import files
from labkit.clusters.cluster import Cluster
from labkit.clusters.system import server_account_files
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, LabkitError, WaitTimeout

pytestmark = pytest.mark.usefixtures("small_clusters")
NAME = f"full-{os.getpid()}"


@pytest.fixture
def disk(lab_data: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Mount a small file system as the data folder."""
    folder = lab_data / "disk"
    folder.mkdir(exist_ok=True)
    mount = ["mount", "-t", "tmpfs", "-o", "size=500m,nr_inodes=5k,mode=755", "none", str(folder)]
    if sys.platform != "linux" or subprocess.run(mount, check=False).returncode:
        pytest.skip("mounting a small file system needs root on Linux")
    monkeypatch.setenv("LABKIT_DATA", str(folder))
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(subprocess.run, ["umount", "--lazy", folder], check=True)
        cleanup.callback(labkit.down, NAME, purge=True)
        yield folder


def resize(disk: Path, size_bytes: int) -> None:
    subprocess.run(["mount", "-o", f"remount,size={size_bytes}", disk], check=False)


def fill(disk: Path, *, inodes: bool = False) -> None:
    if spare_bytes := max(0, shutil.disk_usage(disk).free - 2**20):  # shrinking is faster than writing
        resize(disk, shutil.disk_usage(disk).total - spare_bytes)
    with pytest.raises(OSError, match="No space"), (disk / "filler").open("ab") as filler:
        filler.writelines(bytes(2**20) for _ in range(501))
    while inodes and os.statvfs(disk).f_ffree:
        with files.suppress_disk_full():
            (disk / os.urandom(8).hex()).touch()


@pytest.mark.parametrize(
    ("provider", "inodes"),
    [
        pytest.param("embedded", False, marks=pytest.mark.before_release),
        ("embedded", True),
        pytest.param("docker", True, marks=[needs("docker"), pytest.mark.before_release]),
    ],
)
def test_status_stop_and_purge_need_no_free_space(disk: Path, provider: str, inodes: bool) -> None:
    def run(*words: str) -> list[dict]:
        fill(disk, inodes=inodes)
        done = shell(*words, "--json", "--name", NAME, "--provider", provider, HOME=str(disk), TMPDIR=str(disk))
        assert (done.returncode, done.stderr) == (0, "")
        return json.loads(done.stdout)

    primary, replica = labkit.up(NAME, 1, provider=provider).nodes
    try:
        fill(disk, inodes=inodes)
        replica.stop()
        assert [node["running"] for node in run("status")[0]["nodes"]] == [True, False]
        assert run("down")[0]["state"] == "stopped"
        assert not primary.control.running()
        assert run("down", "--purge")[0]["state"] == "removed"
        assert not list(disk.glob(f"*/{NAME}"))
    finally:
        labkit.down(NAME, provider=provider, purge=True)


def test_replicas_are_removed_and_an_interrupted_purge_leaves_no_usable_data(disk: Path) -> None:
    primary = labkit.up(NAME, 1).primary()
    fill(disk, inodes=True)
    assert invoke("replicas", "clean", "--purge", "--name", NAME).exit_code == 0
    assert not list(disk.rglob("pg2"))
    fill(disk, inodes=True)
    interrupt = mock.patch.object(
        server_account_files, "kill_processes_and_delete_folder", side_effect=KeyboardInterrupt
    )
    with interrupt, pytest.raises(KeyboardInterrupt):
        labkit.down(NAME, purge=True)
    assert not primary.control.running()
    resize(disk, 500 * 2**20)
    with pytest.raises(ClusterError, match="gone or damaged"):
        labkit.up(NAME, 0)


def test_a_lock_still_excludes_others_on_a_full_disk(disk: Path) -> None:
    fill(disk)
    first, second = (files.hold_lock(disk / "lock", LabkitError, even_if_disk_full=True) for _ in range(2))
    with first, pytest.raises(LabkitError), second:
        pass


def test_up_reports_a_replica_that_exits_for_lack_of_space(disk: Path) -> None:
    primary, replica = labkit.up(NAME, 1).nodes
    wait_streaming = Cluster.wait_streaming

    def exit_before_streaming(cluster: Cluster, *arguments: float, **options: bool) -> None:
        replica.sql("SELECT pg_wal_replay_pause()")
        primary.sql("CREATE TABLE numbers AS SELECT generate_series(1, 50000)")
        primary.sql("SELECT 1")  # rewrites the relcache init file if needed, without which logins fail on a full disk
        fill(disk)
        with contextlib.suppress(ClusterError):  # the server may exit before it responds
            replica.sql("SELECT pg_wal_replay_resume()")
        wait_until(lambda: not replica.control.running(), 60, "the exit", replica)
        wait_until(lambda: not cluster._read_pg_stat_replication(), 60, "the WAL sender's exit", primary)
        wait_streaming(cluster, *arguments, **options)

    # Reserve blocks for the log, so that the server can write its reason.
    subprocess.run(["fallocate", "--keep-size", "--length", "1M", replica.control.state.log_file], check=True)
    with mock.patch.object(Cluster, "wait_streaming", exit_before_streaming), pytest.raises(ClusterError) as raised:
        labkit.up(NAME, 1)
    assert raised.value.node == "pg2"
    assert "No space left on device" in raised.value.reason
    assert not isinstance(raised.value.__cause__, WaitTimeout)

    with pytest.raises(ClusterError, match="free some disk space"):
        labkit.up(NAME, 1)
    resize(disk, 500 * 2**20)
    labkit.up(NAME, 1).wait_for_catchup()
    assert len(replica.sql("SELECT * FROM numbers")) == 50000

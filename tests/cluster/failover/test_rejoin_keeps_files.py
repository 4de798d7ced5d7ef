"""A rejoin or rebuild keeps the node's own configuration, and the mount points in its data directory."""

import contextlib
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from fixtures.clusters import MakeCluster, insert, rows
from fixtures.command_line import on_own

from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.server import get_embedded_server
from labkit.errors import ClusterError
from labkit.failover import own_configuration, rejoining

pytestmark = pytest.mark.usefixtures("small_clusters")
EDITS = {
    "hba_file": "host all my_user 127.0.0.1/32 reject\n",
    "ident_file": "my_map alice my_user\n",
    "config_file": "temp_buffers = 9MB\n",
}


def test_rewind_interrupted_rejoin_and_rebuild_keep_the_nodes_configuration(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = make_cluster(replicas=1)
    old, new = cluster.nodes
    files = {name: Path(path) for name, path in old.settings(list(EDITS)).items()}
    for name, line in EDITS.items():
        files[name].write_text(line + files[name].read_text())
    own = {"work_mem": "7168", "shared_buffers": "2048"}
    blocking = {"hot_standby": "off", "recovery_min_apply_delay": "3600000", "default_transaction_read_only": "on"}
    defaults = old.settings(list(blocking))
    for name, value in (own | blocking).items():
        old.sql(f"ALTER SYSTEM SET {name} = {value}")
    new.configure({"work_mem": "5MB"})

    def check_configuration() -> None:
        found = dict(old.sql("SELECT name, setting FROM pg_settings").to_numpy())
        assert {name: found[name] for name in own} == own
        assert found["max_connections"] == new.settings(["max_connections"])["max_connections"]
        for name, line in EDITS.items():
            assert files[name].read_text().startswith(line)
            assert files[name].read_text().count(line) == 1
        cluster.wait_streaming(30)

    old.kill()
    cluster.failover()
    assert rejoining.rejoin(cluster, old, new) == "pg_rewind"
    check_configuration()
    assert old.settings(list(blocking)) == defaults
    assert "shared_buffers, work_mem" in capsys.readouterr().err

    own["recovery_min_apply_delay"] = "1"  # a replica keeps its delay
    old.configure({"recovery_min_apply_delay": 1})
    old.sql("ALTER SYSTEM SET max_connections = 50")

    def interrupt(*_: object) -> None:
        get_embedded_server(old).delete_data_directory()
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(rejoining, "_rewind", interrupt)
        with pytest.raises(KeyboardInterrupt):
            rejoining.rejoin(cluster, old, new)
    with monkeypatch.context() as patch:
        patch.setattr(own_configuration, "restore_files", Mock(side_effect=KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            rejoining.rejoin(cluster, old, new)
    cluster.rejoin(old)
    check_configuration()

    assert on_own("replicas", "rebuild", "pg1").exit_code == 0
    check_configuration()


def test_rebuild_drops_settings_with_which_the_server_cannot_start(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=1)
    replica = cluster.node("pg2")
    replica.sql("ALTER SYSTEM SET shared_preload_libraries = 'missing'")
    replica.stop()
    with pytest.raises(ClusterError):
        replica.start()
    result = on_own("replicas", "rebuild", "pg2")
    assert result.exit_code == 0
    assert "shared_preload_libraries" in result.output
    cluster.wait_streaming(30)


def test_settings_that_refuse_connections_are_dropped_and_lowered_sync_is_reported(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = make_cluster(replicas=1)
    primary, replica = cluster.nodes
    deadlines, wait_ready = iter([1, 60]), Node._wait_ready
    with monkeypatch.context() as patch:
        patch.setattr(Node, "_wait_ready", lambda node, _: wait_ready(node, next(deadlines)))
        saved = {"postgresql.auto.conf": "session_preload_libraries = 'missing'\n"}
        own_configuration.restore_files(replica, primary, saved)
    assert replica.settings(["session_preload_libraries"]) == {"session_preload_libraries": ""}

    replica.configure({"recovery_min_apply_delay": "1h"})
    rejoining.restore_sync_replication(cluster, primary, SyncReplicationSetting("ANY", 1, "remote_apply"), 0, replica)
    warning = capsys.readouterr().err
    assert "ANY 1" in warning
    assert "recovery_min_apply_delay" in warning


@contextlib.contextmanager
def mount_tmpfs(node: Node, folder: Path) -> Iterator[None]:
    """Move a folder of a node to its own file system."""
    node.stop()
    moved = folder.rename(folder.with_name("moved"))
    folder.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=400m", "none", folder], check=False).returncode:
        pytest.skip("mounting a file system needs root")
    try:
        subprocess.run(["cp", "-a", f"{moved}/.", folder], check=True)
        shutil.rmtree(moved)
        node.start()
        yield
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


@pytest.mark.skipif(not Path("/proc/mounts").exists(), reason="tmpfs needs Linux")
@pytest.mark.parametrize("mounted", [".", "pg_wal"])
def test_rejoin_rebuild_and_purge_keep_a_mount_point(make_cluster: MakeCluster, mounted: str) -> None:
    cluster = make_cluster(replicas=1)
    primary, replica = cluster.nodes
    data = get_embedded_server(replica).data_directory
    with mount_tmpfs(replica, data / mounted):
        for count, command in enumerate([("rejoin",), ("replicas", "rebuild")], 1):
            replica.stop()
            (data / "global" / "pg_control").unlink()  # pg_rewind now fails
            insert(primary)
            result = on_own(*command, "pg2")
            assert result.exit_code == 0, result.output
            cluster.wait_for_catchup(30)
            assert rows(replica) == count
            assert (data / mounted).is_mount()
        assert on_own("down", "--purge").exit_code == 0
        assert not list((data / mounted).iterdir())

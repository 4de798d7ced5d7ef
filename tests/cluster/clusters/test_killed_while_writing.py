"""A cluster stays usable if `up`, `configure` or `failover` is killed at any of its writes."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from fixtures.clusters import MakeCluster

import labkit
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.errors import ClusterError

SCRIPT = Path(__file__).parents[2] / "subprocesses" / "killed_at_write.py"


def kill_at_each_write(statement: str) -> Iterator[int]:
    """Run `statement`, killed at its first write, then at its second, until it completes. Yield after each kill."""
    for write in range(1, 40):
        command = [sys.executable, str(SCRIPT), str(write), statement]
        status = subprocess.run(command, check=False, timeout=120).returncode
        if status == 0 and write > 1:
            return
        assert status == -signal.SIGKILL
        yield write
    pytest.fail("the statement never completed")


def test_up_repairs_empty_files(make_cluster: MakeCluster) -> None:
    folder = Path(make_cluster(replicas=0).primary().data_directory).parent
    labkit.down("own")
    contents = {name: (folder / name).read_text() for name in ("pg_hba.conf", "postgresql.conf", "pgpass")}
    for name in contents:
        (folder / name).write_text("")
    labkit.up("own", 0)
    assert {name: (folder / name).read_text() for name in contents} == contents


@pytest.mark.long
def test_killed_up(make_cluster: MakeCluster) -> None:
    hba = Path(make_cluster(replicas=0).primary().data_directory).with_name("pg_hba.conf")
    installed = hba.read_text()

    def stop_with_outdated_files() -> None:
        labkit.down("own")
        hba.write_text(f"# mine\n{installed}# outdated\n")
        hba.with_name("pg_hba.conf.installed").write_text(f"{installed}# outdated\n")

    stop_with_outdated_files()
    for _ in kill_at_each_write("labkit.up('own', 0, settings={'work_mem': '7MB'})"):
        primary = labkit.up("own", 0, settings={"work_mem": "5MB"}).primary()
        assert primary.settings(["work_mem"]) == {"work_mem": "5MB"}
        assert hba.read_text() == f"# mine\n{installed}"
        stop_with_outdated_files()


@pytest.mark.long
def test_killed_configure(make_cluster: MakeCluster) -> None:
    make_cluster(replicas=0).primary().configure({"work_mem": "5MB"})
    # ALTER SYSTEM does the writing, unless the server fails to restart and labkit restores postgresql.auto.conf.
    statement = """
try: find('own').primary().configure({'shared_preload_libraries': 'missing'}, restart=True)
except labkit.LabkitError: pass
"""
    for _ in kill_at_each_write(statement):
        labkit.down("own")
        assert labkit.up("own", 0).primary().settings(["work_mem"]) == {"work_mem": "5MB"}


@pytest.mark.before_release
@pytest.mark.long
def test_killed_failover(make_cluster: MakeCluster) -> None:
    def commit_and_kill_primary() -> None:
        cluster = make_cluster(replicas=1)
        cluster.synchronous("ANY", 1)
        cluster.primary().sql("SET synchronous_commit = on; CREATE TABLE orders AS SELECT 1 AS id")
        cluster.primary().kill()

    commit_and_kill_primary()
    for _ in kill_at_each_write("find('own').failover()"):
        cluster = EmbeddedProvider().find("own")
        assert cluster is not None
        new = cluster.failover()
        new.sql("SET statement_timeout = '30s'; SET synchronous_commit = on; INSERT INTO orders VALUES (2)")
        assert (new.name, len(new.sql("TABLE orders"))) == ("pg2", 2)
        labkit.down("own", purge=True)
        commit_and_kill_primary()


def test_root_does_not_write_through_a_link_of_the_servers_account(make_cluster, tmp_path):
    server = make_cluster(replicas=0).primary().control
    if not server.account.switch:
        pytest.skip("labkit and the servers run as the same user")
    (target := tmp_path / "of_root").write_text("kept")
    (link := server.data_directory / "linked.conf").symlink_to(target)
    os.lchown(link, server.account.uid, server.account.gid)
    with pytest.raises(ClusterError, match="another user"):
        server.write_file(link.name, "overwritten")
    assert (target.read_text(), target.stat().st_uid) == ("kept", 0)

"""A folder that root renames or copies below a private home, while its servers' files stay below /var/tmp."""

import os
import subprocess
import sys
from types import SimpleNamespace

import psutil
import psycopg
import pytest
from fixtures.clusters import data_in, folder_for_servers, in_memory
from fixtures.command_line import invoke

import labkit
from labkit._internal import paths
from labkit.clusters.providers.embedded import creation, state, stored_locations
from labkit.clusters.system import fallback_folders, local_ports, processes, server_account, server_account_files
from labkit.errors import ClusterError, Declined

pytestmark = [
    pytest.mark.before_release,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root runs the servers as another user"),
]
KILLED_START = """
import os, pathlib, sys, labkit
from labkit.clusters.providers.embedded import stored_locations
from labkit.clusters.system import fallback_folders, server_account
fallback_folders.FALLBACK_ROOT = server_account.FALLBACK_ROOT = pathlib.Path(sys.argv[1])
stored_locations.update_files = lambda *_: os._exit(9)
labkit.up("lab", 0)
"""


@pytest.fixture
def home(prepared, monkeypatch):
    """Yield a private folder, and use `first` in it. Its parent replaces /var/tmp."""
    assert prepared
    with folder_for_servers(in_memory()) as root:
        for module in (fallback_folders, server_account):
            monkeypatch.setattr(module, "FALLBACK_ROOT", root)
        (root / "home").mkdir(mode=0o700)
        monkeypatch.setenv("LABKIT_DATA", str(root / "home/first"))
        yield root / "home"
        for servers in list_servers():
            server_account_files.kill_processes_and_delete_folder(servers)
        processes.kill_processes_in_folder(root)


def list_servers():
    return set(server_account.ensure_var_tmp_folder().glob("lab-*"))


def list_files(folder):
    return {path: path.lstat().st_ctime_ns for path in (folder, *folder.rglob("*"))}


def create_as_of_0_8(replicas=0, **options):
    cluster = labkit.up("lab", replicas, **options)
    cluster.primary().sql("CREATE TABLE notes AS SELECT 1 AS id")
    (paths.clusters_folder() / "lab/created_in").unlink()
    return cluster, state.read_cluster_state(paths.clusters_folder(), "lab").servers


def insert_and_count(replicas=0):
    cluster = labkit.up("lab", replicas)
    cluster.primary().sql("INSERT INTO notes VALUES (0)")
    cluster.wait_for_catchup()
    rows = len(cluster.nodes[-1].sql("TABLE notes"))
    labkit.down("lab")
    return rows


def copy_folder(home, target):
    subprocess.run(["cp", "-a", home / "first", target], check=True)
    return target


def test_renamed_folder_keeps_its_latest_rows_and_never_changes_the_old_data(home, capsys):
    _, old = create_as_of_0_8(1)
    labkit.down("lab")
    before = list_files(old)
    with data_in((home / "first").rename(home / "second")):
        assert invoke("status").exit_code == invoke("down").exit_code == 0
        assert list_servers() == {old}
        assert insert_and_count(1) == 2
        assert str(old) in capsys.readouterr().err
    earlier = list_servers()
    (home / "second").rename(home / "first")  # the old data still has the name for this path
    assert insert_and_count(1) == 3
    labkit.down("lab", purge=True)
    assert list_servers() == earlier
    assert list_files(old) == before


def test_copies_are_independent_of_their_original(home):
    cluster, old = create_as_of_0_8()
    with psycopg.connect(cluster.primary().conninfo(), autocommit=True) as direct:
        direct.execute(f"CREATE TABLESPACE own LOCATION '{cluster.directory('tables')}'")
    cluster.primary().sql("ALTER TABLE notes SET TABLESPACE own")
    labkit.down("lab")
    before = list_files(old)
    for target in (home / "private", home.parent / "public"):
        with data_in(copy_folder(home, target)):
            assert invoke("up", "--replicas", "0").exit_code == 0
            assert labkit.up("lab", 0).primary().port != cluster.nodes[0].port
            assert insert_and_count() == 2
            labkit.down("lab", purge=True)
    assert (list_servers(), list_files(old)) == ({old}, before)

    wal = old / "pg1/data/pg_wal"
    wal.symlink_to(wal.rename(home.parent / "wal"))
    with data_in(copy_folder(home, home / "sharing")):
        with pytest.raises(Declined, match=str(home.parent / "wal")):
            labkit.up("lab", 0)
        labkit.down("lab", purge=True)
    assert insert_and_count() == 2


@pytest.mark.parametrize("command", ["up", "down", "purge"])
def test_link_at_the_old_path_leads_to_the_same_cluster(home, command):
    with data_in(home / "neighbour"):
        neighbour, other = create_as_of_0_8()
    (home / "old").mkdir()
    with data_in(link := home / "old/first"):
        cluster, old = create_as_of_0_8()
        pid = cluster.primary().control.pid()
        link.symlink_to(link.rename(home / "second"))
        if command == "up":
            assert labkit.up("lab", 0).primary().control.pid() == pid
        labkit.down("lab", purge=command == "purge")
    assert processes.find_processes_in_folder(old) == []
    assert list_servers() == ({other} if command == "purge" else {old, other})
    assert len(neighbour.primary().sql("TABLE notes")) == 1


@pytest.mark.before_release
def test_managed_cluster_opens_only_with_a_link(home):
    _, old = create_as_of_0_8(1, manager="labkit")
    labkit.down("lab")
    with data_in((home / "first").rename(home / "second")):
        with pytest.raises(Declined, match=str(old)):
            labkit.up("lab", 1)
        (home / "first").symlink_to("second")
        assert insert_and_count(1) == 2
    assert list_servers() == {old}


def test_failed_or_interrupted_copy_is_deleted_and_repeated(home, monkeypatch):
    _, old = create_as_of_0_8()
    labkit.down("lab")
    run_programs = creation.run_programs

    def change_source(*arguments):
        run_programs(*arguments)
        (old / "pg1/data/global/pg_control").touch()

    def interrupt(*arguments):
        run_programs(*arguments)
        raise KeyboardInterrupt

    failures = [
        (psutil, "disk_usage", lambda _: SimpleNamespace(free=0), ClusterError),
        (processes, "COPY_COMMAND", (*processes.COPY_COMMAND, "missing"), ClusterError),
        (creation, "run_programs", change_source, ClusterError),
        (creation, "run_programs", interrupt, KeyboardInterrupt),
        (stored_locations, "update_files", lambda *_: (home / "missing").read_bytes(), ClusterError),
    ]
    with data_in((home / "first").rename(home / "second")):
        for module, name, replacement, error in failures:
            with monkeypatch.context() as patch:
                patch.setattr(module, name, replacement)
                with pytest.raises(error):
                    labkit.up("lab", 0)
            assert list_servers() == {old}
        assert insert_and_count() == 2


@pytest.mark.parametrize("starts_again", [True, False])
def test_copy_of_a_killed_start_is_replaced_or_purged(home, starts_again):
    _, old = create_as_of_0_8()
    labkit.down("lab")
    before = list_files(old)
    with data_in((home / "first").rename(home / "second")):
        assert subprocess.run([sys.executable, "-c", KILLED_START, home.parent], check=False).returncode == 9
        (unfinished,) = list_servers() - {old}
        (unfinished / "pg1/data/global/pg_control").unlink()
        if starts_again:
            assert insert_and_count() == 2
        labkit.down("lab", purge=True)
    assert (list_servers(), list_files(old)) == ({old}, before)


def test_new_cluster_at_the_old_path_leaves_the_data_of_a_renamed_folder(home, prepared):
    _, old = create_as_of_0_8()
    labkit.down("lab")
    (home / "first").rename(home / "second")
    (paths.clusters_folder() / "lab").mkdir(parents=True)  # as a start that failed early leaves it
    labkit.down("lab", purge=True)
    prepared.create_clone(paths.clusters_folder(), "lab", 0)
    labkit.down("lab", purge=True)
    with local_ports.hold_chosen_ports():
        labkit.up("lab", 0, base_port=local_ports.find_free_ports(1, 0, [])[0])  # a chosen port avoids the template
    (paths.clusters_folder() / "lab/cluster.json").write_text("{", encoding="utf-8")
    labkit.down("lab", purge=True)
    assert list_servers() == {old}
    with data_in(home / "second"):
        assert insert_and_count() == 2

"""A data folder that the user renames, moves or copies: its clusters use their own files, and never the original's."""

import json
import os
import shlex
import subprocess
from types import SimpleNamespace

import psutil
import psycopg
import pytest
from fixtures.clusters import data_in, folder_for_servers, in_memory
from fixtures.command_line import invoke
from psycopg.conninfo import conninfo_to_dict

import labkit
from labkit._internal import paths
from labkit.clusters.providers.embedded import state, stored_locations
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.reservation import marker_files
from labkit.clusters.system import background_agents, local_ports, processes
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, Declined
from labkit.kit import up_down
from labkit.kit.measuring.cluster_for_run import lease_cluster

ROWS = 100
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root runs the servers as another user")


@pytest.fixture
def home(prepared, monkeypatch):
    """Yield the parent of the test's data folders, and use `homework` in it."""
    assert prepared
    with folder_for_servers(in_memory()) as folder:
        monkeypatch.setenv("LABKIT_DATA", str(folder / "homework"))
        yield folder
        for clusters in folder.glob("*/clusters"):
            with data_in(clusters.parent):
                labkit.down("lab", purge=True)
        assert processes.find_processes_in_folder(folder) == []


def up_with_rows(replicas=1, **options):
    cluster = labkit.up("lab", replicas, **options)
    cluster.primary().sql(f"CREATE TABLE notes AS SELECT generate_series(1, {ROWS}) AS id")
    cluster.wait_for_catchup()
    return cluster


def count(node, table="notes"):
    return node.sql(f"SELECT count(*) FROM {table}").iloc[0, 0]


def pids(cluster):
    return [node.control.pid() for node in cluster.nodes]


def copy_folder(home, option="-a", name="homework copy"):
    # A running server may remove a file meanwhile, which cp reports.
    subprocess.run(["cp", option, home / "homework", home / name], check=False)
    return home / name


def list_files(folder):
    files = [path for path in folder.rglob("*") if path.is_file() and path.suffix != ".lock"]
    return {path: (path.stat().st_mtime_ns, path.stat().st_size) for path in files}


def assert_replicates_within(cluster, folder):
    cluster.primary().sql("INSERT INTO notes VALUES (0)")
    cluster.wait_for_catchup()
    for node in cluster._member_nodes:
        assert count(node) == ROWS + 1
        assert node.settings(["data_directory"])["data_directory"].startswith(f"{folder}/")
    for node in cluster.replicas():
        conninfo = conninfo_to_dict(node.settings(["primary_conninfo"])["primary_conninfo"])
        assert (conninfo["port"], conninfo["passfile"]) == (str(cluster.primary().port), node._passfile)


@pytest.mark.quick
def test_copy_of_a_running_cluster_leaves_the_original_alone(home):
    original = up_with_rows()
    original._network.delay("pg2", 1)  # starts the relays, whose pid is in a file too
    servers = state.read_cluster_state(paths.clusters_folder(), "lab").servers
    (relay,) = background_agents.find_agents(servers)
    before = pids(original), relay.process().pid
    with data_in(copy_folder(home, "-R")) as copy:  # under root, -R also changes the files' owner
        labkit.down("lab")
        assert invoke("status").exit_code == 0
        found = up_down.find_cluster("lab")
        assert not {node.port for node in found.nodes} & {node.port for node in original.nodes}
        assert pids(found) == [None, None]
        assert_replicates_within(labkit.up("lab", 1), copy)
        labkit.down("lab", purge=True)
    assert (pids(original), relay.process().pid) == before
    assert_replicates_within(original, home / "homework")


@pytest.mark.usefixtures("small_clusters")
def test_purge_in_an_unused_copy_deletes_only_the_copy(home):
    original = up_with_rows()
    original._network.delay("pg2", 1)
    before = pids(original)
    for name, record in [("intact", None), ("damaged", "{")]:
        with data_in(copy_folder(home, name=name)):
            if record:
                (paths.clusters_folder() / "lab" / "cluster.json").write_text(record, encoding="utf-8")
            labkit.down("lab", purge=True)
            assert not (paths.clusters_folder() / "lab").exists()
    assert pids(original) == before
    assert_replicates_within(original, home / "homework")


@pytest.mark.usefixtures("small_clusters")
@pytest.mark.parametrize("command", ["down", "up"])
def test_servers_that_ran_during_a_rename_are_stopped_or_restarted(home, command):
    running = [psutil.Process(pid) for pid in pids(up_with_rows())]
    with data_in((home / "homework").rename(home / "Sam's homework 3")) as renamed:
        assert "while its servers ran" in invoke("status").output
        assert invoke(command).exit_code == 0
        assert not any(process.is_running() for process in running)
        assert_replicates_within(labkit.up("lab", 1), renamed)


def test_copy_has_its_own_archive_tablespace_and_subscription(home, capsys):
    original = up_with_rows(0, settings={"wal_level": "logical", "archive_mode": "on"})
    primary, archive = original.primary(), original.directory("archive")
    primary.configure({"archive_command": f"cp %p {archive}/%f"})
    subscriber = original.add_node("subscriber", initdb=True)
    with psycopg.connect(subscriber.conninfo(), autocommit=True) as direct:
        direct.execute(f"CREATE TABLESPACE own LOCATION '{original.directory('tables')}'")
    subscriber.sql("CREATE TABLE notes (id int) TABLESPACE own")
    primary.sql("CREATE PUBLICATION notes FOR TABLE notes")
    subscriber.sql(f"CREATE SUBSCRIPTION notes CONNECTION '{primary.conninfo()}' PUBLICATION notes")
    remote = f"host=db.invalid port={primary.port}"
    subscriber.sql(f"CREATE SUBSCRIPTION remote CONNECTION '{remote}' PUBLICATION p WITH (connect = false)")
    outside = "host=/nonexistent port=5432"  # stands for another cluster on this machine
    subscriber.sql(f"CREATE SUBSCRIPTION outside CONNECTION '{outside}' PUBLICATION p WITH (connect = false)")
    wait_until(lambda: count(subscriber) == ROWS, 30, "the initial copy")
    subscriber.sql("ALTER SUBSCRIPTION outside ENABLE")
    labkit.down("lab")
    before = list_files(home / "homework")

    with data_in(copy_folder(home)):
        copy = labkit.up("lab", 0)
        copy.primary().sql("INSERT INTO notes VALUES (0)")
        wait_until(lambda: count(copy.node("subscriber")) == ROWS + 1, 30, "the copy's subscription")
        stored = copy.node("subscriber").sql("SELECT subconninfo FROM pg_subscription WHERE subname = 'remote'")
        assert stored.iloc[0, 0] == remote
        enabled = copy.node("subscriber").sql("SELECT subname FROM pg_subscription WHERE subenabled")
        assert list(enabled["subname"]) == ["notes"]
        assert "subscriber: subscription outside is disabled" in capsys.readouterr().err
        copy.wait_for_archive()
        assert len(list(copy.directory("archive").iterdir())) > len(list(archive.iterdir()))
        labkit.down("lab", purge=True)
    assert list_files(home / "homework") == before


def test_chosen_ports_stay_after_a_move_and_change_in_a_copy(home):
    (port,) = local_ports.find_free_ports(1, 0, [])
    up_with_rows(0, base_port=port)
    labkit.down("lab")
    with data_in(copy_folder(home)):
        assert labkit.up("lab", 0).primary().port != port
    with data_in((home / "homework").rename(home / "renamed")):
        assert count(labkit.up("lab", 0, base_port=port).primary()) == ROWS


@pytest.mark.usefixtures("small_clusters")
def test_status_describes_a_moved_cluster_of_another_postgresql_version(home):
    data = up_with_rows(0).primary().data_directory.relative_to(home / "homework")
    labkit.down("lab")
    with data_in((home / "homework").rename(home / "renamed")) as renamed:
        (renamed / data / "PG_VERSION").write_text("13\n", encoding="utf-8")
        status = invoke("status")
        assert status.exit_code == 0
        assert "PostgreSQL 13" in status.output
        assert "LABKIT_PG_BIN" in status.output


@pytest.mark.usefixtures("small_clusters")
def test_interrupted_relocation_is_repeated(home, monkeypatch):
    up_with_rows()
    labkit.down("lab")
    with data_in((home / "homework").rename(home / "renamed")) as renamed:
        with monkeypatch.context() as patch:
            patch.setattr(state, "write_cluster_state", lambda *_: pytest.fail("killed"))
            with pytest.raises(pytest.fail.Exception):
                labkit.up("lab", 1)
        assert_replicates_within(labkit.up("lab", 1), renamed)


@pytest.mark.before_release
@pytest.mark.usefixtures("small_clusters")
def test_managed_cluster_is_refused_until_its_folder_is_moved_back(home):
    original = up_with_rows(manager="labkit")
    before = pids(original)
    with data_in(copy_folder(home)):
        with pytest.raises(Declined, match=str(home / "homework" / "clusters" / "lab")):
            labkit.up("lab", 1)
        labkit.down("lab")
        labkit.down("lab", purge=True)
    assert pids(original) == before
    assert original.watcher.running()

    labkit.down("lab")
    with data_in((home / "homework").rename(home / "renamed")) as renamed:
        files = list_files(renamed)
        with pytest.raises(Declined, match=str(home / "homework" / "clusters" / "lab")):
            labkit.up("lab", 1)
        assert list_files(renamed) == files
    renamed.rename(home / "homework")
    assert_replicates_within(labkit.up("lab", 1), home / "homework")


@pytest.mark.usefixtures("small_clusters")
def test_linked_folder_follows_a_move_but_is_not_shared_with_a_copy(home):
    wal = up_with_rows(0).primary().data_directory / "pg_wal"
    labkit.down("lab")
    wal.symlink_to(wal.rename(home / "wal"))
    with data_in(copy_folder(home)):
        with pytest.raises(Declined, match=str(home / "wal")):
            labkit.up("lab", 0)
        labkit.down("lab", purge=True)
    with data_in((home / "homework").rename(home / "renamed")):
        assert count(labkit.up("lab", 0).primary()) == ROWS


@pytest.mark.usefixtures("small_clusters")
def test_folder_reached_through_a_link_is_not_a_copy(home):
    before = pids(up_with_rows(0))
    (home / "other").mkdir()
    (home / "other" / "clusters").symlink_to(paths.clusters_folder())
    with data_in(home / "other"):
        assert pids(labkit.up("lab", 0)) == before


@pytest.mark.before_release
@pytest.mark.usefixtures("small_clusters")
@as_root
@pytest.mark.parametrize("knows_creator", [True, False], ids=["new", "of an earlier release"])
def test_data_outside_a_private_folder_belongs_to_its_creator(home, knows_creator, capsys):
    home.chmod(0o700)
    original = up_with_rows(0)
    before, folder = pids(original), paths.clusters_folder() / "lab"
    servers = json.loads((folder / "cluster.json").read_text(encoding="utf-8"))["servers"]
    assert not servers.startswith(str(home))
    if not knows_creator:
        (folder / "created_in").unlink()
    with data_in(copy_folder(home)) as copy:
        for attempt in (lambda: labkit.up("lab", 0), lambda: labkit.down("lab")):
            with pytest.raises(ClusterError) as raised:
                attempt()
            assert servers in str(raised.value)
            assert str(copy) in str(raised.value)
            assert (f"belongs to {folder}" in str(raised.value)) == knows_creator
        capsys.readouterr()
        labkit.down("lab", purge=True)
        assert servers in capsys.readouterr().err
        assert up_down.find_cluster("lab") is None
    with data_in(copy_folder(home, name="of runs")):
        marker_files.write_run_id_marker("embedded", "lab", "own", "earlier")
        with lease_cluster("embedded", ClusterSpec("lab", 0), "next", stays=True, by_hand=False) as recreated:
            assert recreated.primary().sql("SELECT to_regclass('notes') IS NULL").iloc[0, 0]
    assert pids(original) == before
    assert count(labkit.up("lab", 0).primary()) == ROWS


@pytest.mark.parametrize(
    ("old", "hosts", "ports"),
    [
        ("port=7001", "127.0.0.1", "8001"),
        ("host=localhost,127.0.0.1 port=7001,7002", "127.0.0.1,127.0.0.1", "8001,8002"),
        ("host=db.invalid,localhost port=7002", "db.invalid,127.0.0.1", "7002,8002"),
        ("postgresql://localhost:7001,localhost:5432", "127.0.0.1,localhost", "8001,5432"),
    ],
)
def test_every_node_in_primary_conninfo_gets_its_new_address(tmp_path, old, hosts, ports):
    nodes = {port: SimpleNamespace(_replication_address=("127.0.0.1", port + 1000)) for port in (7001, 7002)}
    change = stored_locations.LocationChange(tmp_path / "old", tmp_path / "new", nodes)
    updated = change.update_setting("primary_conninfo", old)
    assert conninfo_to_dict(updated) == {"host": hosts, "port": ports}
    assert change.update_setting("primary_conninfo", updated) == updated


@pytest.mark.parametrize("old", ["plain", "my hw", "Sam's 100%"])
@pytest.mark.parametrize("new", ["other", "your hw", "Kim's $HOME"])
def test_archive_command_reaches_the_new_folder_however_it_is_quoted(tmp_path, old, new):
    change = stored_locations.LocationChange(tmp_path / old / "servers", tmp_path / new / "servers", {})
    (data := change.new_servers / "pg1" / "data").mkdir(parents=True)
    file = f"{change.old_servers}/archived"
    for word in (shlex.quote(file), f'"{file}"', file.replace(" ", "\\ ").replace("'", "\\'")):
        command = change.update_setting("archive_command", f"touch {word.replace('%', '%%')}")
        assert change.update_setting("archive_command", command) == command
        subprocess.run(["sh", "-c", command], cwd=data, check=True)
        (change.new_servers / "archived").unlink()

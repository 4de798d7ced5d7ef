"""labkit's pytest plugin as other projects use it, and the cleanup of temporary clusters."""

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from fixtures.clusters import data_in, folder_for_servers, in_memory
from fixtures.process_state import filter_by_command

import labkit
from labkit._internal import paths
from labkit.clusters.reservation import disposable_clusters
from labkit.clusters.system import external_commands, processes
from labkit.clusters.waiting import wait_until

# Of the installed plugins, only xdist and labkit's are wanted.
UNWANTED = ("schemathesis", "faker", "locust", "anyio", "hypothesispytest", "platformdirs")
PYTEST = [sys.executable, "-m", "pytest", "-q", *(f"-pno:{name}" for name in UNWANTED)]
FAILING = """
import logging, os, sys, warnings, freezegun, labkit, psycopg, pytest

def test_heavy_modules_are_not_imported(postgres_cluster):
    assert not {"pandas", "matplotlib"} & sys.modules.keys()
    assert len(postgres_cluster.nodes) == 1
    assert postgres_cluster.primary().settings(["work_mem", "fsync"]) == {"work_mem": "5MB", "fsync": "off"}
    with open("passwords", "w") as file:
        print(*(url.django()["PASSWORD"] for url in (postgres_cluster.url, postgres_cluster.admin_url)), file=file)

@freezegun.freeze_time("2020-01-01")
def test_deadlines_pass_while_time_is_frozen(postgres_cluster):
    with pytest.raises(labkit.ClusterError, match="timed out"):
        postgres_cluster.primary()._wait_ready(0.05, database="missing")
    assert "pandas" not in sys.modules

def test_the_application_logs_its_url(postgres_cluster):
    warnings.warn(f"no {postgres_cluster.url}")
    logging.warning("no %s", postgres_cluster.url)
    pytest.xfail(f"no {postgres_cluster.url}")

def tables(cluster, new=None):
    with psycopg.connect(cluster.url, autocommit=True) as connection:
        found = {name for name, in connection.execute("SELECT relname FROM pg_stat_user_tables")}
        if new:
            connection.execute(f"CREATE TABLE {new} ()")
    if new:
        cluster.snapshot()
    return found

@pytest.fixture(scope="class")
def seeded(postgres_session_cluster):
    tables(postgres_session_cluster, "of_the_class")

class TestSnapshots:
    def test_snapshot_taken_for_a_test_includes_the_tables_of_its_class(self, seeded, postgres_cluster):
        assert tables(postgres_cluster, "of_a_test") == {"of_the_class"}

    def test_previous_test_snapshot_is_dropped(self, seeded, postgres_session_cluster):
        assert tables(postgres_session_cluster) == {"of_the_class"}
        postgres_session_cluster.primary().kill()

def test_class_snapshot_is_dropped(postgres_session_cluster):
    assert tables(postgres_session_cluster) == set()

def test_driver_error_produces_a_failure_report(postgres_cluster):
    print(postgres_cluster.url)
    postgres_cluster.primary().kill()
    psycopg.connect(str(postgres_cluster.url))

@pytest.fixture(scope="session")
def late(postgres_session_cluster):
    with psycopg.connect(postgres_session_cluster.url) as connection:
        yield connection

def test_session_fixture_is_set_up_after_the_cluster_reset(late, postgres_cluster):
    late.execute("SELECT")
    late.close()

def test_labkit_error_produces_a_failure_report(postgres_cluster):
    os.environ["LABKIT_DATA"] = os.getcwd()
    postgres_cluster.primary().kill()
    postgres_cluster.nodes[0].role()
"""
WAITING = """
import os, labkit
with labkit.cluster(replicas=0) as cluster:
    cluster.primary().freeze()
    if not os.fork():  # it outlives its parent, until the test closes their input
        os.read(0, 1)
        os._exit(0)
    pid_file = cluster.nodes[0].control.state.data_directory / "postmaster.pid"
    print(pid_file.read_text().splitlines()[6].split()[1], flush=True)
    input()
"""


def left_in(data: Path) -> list[object]:
    """Return the processes running in a data folder, and the files left in its `clusters` folder."""
    return [*processes.find_processes_in_folder(data), *(data / "clusters").iterdir()]


def shared_memory_segments() -> set[int]:
    """Return the ids of this machine's System V shared memory segments."""
    return set(map(int, re.findall(r"(?m)^\S+ +(\d+) ", external_commands.run_and_capture("ipcs", "-m").stdout)))


@pytest.fixture
def empty_data() -> Iterator[Path]:
    with folder_for_servers(in_memory()) as folder, data_in(folder):
        yield folder


def run_pytest(folder: Path, *arguments: str) -> str:
    return subprocess.run([*PYTEST, *arguments], cwd=folder, capture_output=True, text=True, timeout=200).stdout


def test_plugin_imports_labkit_lazily_and_reports_invalid_options(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(
        "import sys\ndef test_it():\n"
        "    assert {'pytest_labkit', 'labkit', 'psycopg', 'pandas'} & sys.modules.keys() == {'pytest_labkit'}\n"
        "def test_options(postgres_cluster): pass\n"
    )
    output = run_pytest(tmp_path, "-o", "labkit_replicas=two", "-o", "labkit_settings=work_mem")
    assert "1 passed, 1 error" in output, output
    assert "whole number" in output
    assert "NAME = VALUE" in output


def test_failure_reports_hide_passwords_and_no_cluster_remains(tmp_path: Path, empty_data: Path) -> None:
    (tmp_path / "test_it.py").write_text(FAILING)
    options = ["-o", "labkit_replicas=0", "-o", "labkit_settings=work_mem = '5MB'"]
    output = run_pytest(tmp_path, *options, "--showlocals", "--junitxml=report.xml", "-rx", "--log-cli-level=WARNING")
    assert "2 failed, 6 passed, 1 xfailed" in output, output
    assert "labkit_app:***@" in output
    output += (tmp_path / "report.xml").read_text()
    for password in (tmp_path / "passwords").read_text().split():
        assert not re.search(f"{password[:8]}|{password[-8:]}", output)
    assert left_in(empty_data) == []
    assert not (tmp_path / "clusters").exists()


@pytest.mark.long
def test_the_example_project_passes(tmp_path: Path, empty_data: Path) -> None:
    """Under xdist; the other tests of this file run pytest without it."""
    output = run_pytest(shutil.copytree(paths.project_folder() / "examples" / "shop", tmp_path / "shop"), "-n", "1")
    assert re.search(r"^5 passed in", output, re.MULTILINE), output
    assert left_in(empty_data) == []


@pytest.mark.parametrize("kill_guard", [False, True])
def test_cluster_and_shared_memory_of_a_killed_process_are_removed(empty_data: Path, kill_guard: bool) -> None:
    with subprocess.Popen([sys.executable, "-c", WAITING], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as user:
        assert user.stdout is not None
        segment = int(user.stdout.readline())
        assert segment in shared_memory_segments()
        started = psutil.Process(user.pid).children()
        with disposable_clusters.reserve_temporary_cluster(
            "embedded", disposable_clusters.make_temporary_cluster_name()
        ):  # a concurrent lease must not remove the cluster
            assert all(process.is_running() for process in started)
        if kill_guard:
            (guard,) = filter_by_command(started, "labkit-guard")
            os.kill(guard.pid, signal.SIGKILL)
        user.kill()
        user.wait()
        if kill_guard:
            with disposable_clusters.reserve_temporary_cluster(
                "embedded", disposable_clusters.make_temporary_cluster_name()
            ):  # the next lease removes the orphaned cluster
                pass
        wait_until(lambda: not left_in(empty_data), 60, "the cluster to be gone")
        wait_until(lambda: segment not in shared_memory_segments(), 30, "its shared memory to be freed")


def test_invalid_arguments_are_reported_together_and_create_nothing(empty_data: Path) -> None:
    with pytest.raises(labkit.BadInput) as raised, labkit.cluster(9, settings={"port": "1"}):
        pass
    assert len(raised.value.problems) == 2
    assert list(empty_data.iterdir()) == []

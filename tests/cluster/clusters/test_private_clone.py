"""Containers that mount the files of a clone made with umask 077, which their users cannot read."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from fixtures.optional_programs import needs

import labkit
from labkit._internal import paths
from labkit.clusters.providers.docker.provider import DockerProvider
from labkit.clusters.providers.interface import ClusterSpec
from labkit.labs.own_stack.example_stack import compose_example

pytestmark = [pytest.mark.before_release, needs("docker"), pytest.mark.usefixtures("docker_engine", "lab_data")]
NAME = f"private-{os.getpid()}"


@pytest.fixture
def clone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a private copy of the files that containers mount, which replaces the project folder."""
    for folder in ("configs", "examples/own_stack"):
        shutil.copytree(paths.project_folder() / folder, tmp_path / folder)
    shutil.copy(paths.project_folder() / "docker-compose.yaml", tmp_path)
    subprocess.run(["chmod", "-R", "go=", tmp_path], check=True)
    monkeypatch.setattr(paths, "project_folder", lambda: tmp_path)
    return tmp_path


def test_node_reads_private_files_at_each_start_and_leaves_them_private(clone: Path) -> None:
    folder = clone / "configs/postgresql/primary"
    with (folder / "postgresql.conf").open("a") as file:
        file.write("include 'memory.conf'\n")
    (folder / "memory.conf").write_text("work_mem = 5MB\n")
    try:
        node = DockerProvider().up(ClusterSpec(NAME, replicas=0)).primary()
        container_id = node.control.container().id
        DockerProvider().down(NAME)
        assert node.control.read_setting("work_mem") == "5120"

        (folder / "memory.conf").write_text("work_mem = 6MB\n")
        node = DockerProvider().up(ClusterSpec(NAME, replicas=0)).primary()
        assert node.sql("SHOW work_mem").work_mem[0] == "6MB"
        assert node.control.container().id == container_id
        assert node.control.container().exec_run(["sh", "/etc/labkit/node.sh", "healthy"]).exit_code == 0
        assert folder.stat().st_mode & 0o077 == 0
    finally:
        DockerProvider().down(NAME, purge=True)


def test_cluster_keeps_its_rows_after_the_clone_is_renamed(clone: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    try:
        DockerProvider().up(ClusterSpec(NAME, replicas=0)).primary().sql("CREATE TABLE kept AS SELECT 1 AS id")
        renamed = clone.rename(clone.with_name(f"{clone.name} renamed"))
        monkeypatch.setattr(paths, "project_folder", lambda: renamed)
        assert DockerProvider().up(ClusterSpec(NAME, replicas=0)).primary().sql("TABLE kept").id[0] == 1
        assert not clone.exists()
    finally:
        DockerProvider().down(NAME, purge=True)


@pytest.mark.usefixtures("clone")
def test_example_stack_creates_its_database() -> None:
    try:
        compose_example(NAME, "up --detach --wait db-primary", USERS="50")
        assert labkit.compose(NAME).primary().sql("SELECT count(*) AS n FROM users").n[0] == 50
    finally:
        compose_example(NAME, "down --volumes --timeout=1")


@pytest.mark.usefixtures("debian_image")
def test_balancer_names_the_chmod_that_lets_it_start(clone: Path) -> None:
    def run(command: str) -> subprocess.CompletedProcess[str]:
        environment = os.environ | {"LABKIT_CLUSTER": NAME}
        return subprocess.run(command, shell=True, cwd=clone, env=environment, capture_output=True, text=True)

    # Without a known argument, balancer.sh starts no balancer and succeeds.
    start = "docker compose run --rm -T haproxy none"
    run("sh configs/postgresql/passwords.sh").check_returncode()
    try:
        refused = run(start)
        assert refused.returncode
        (advice,) = re.findall(r"run: (chmod .*)", refused.stderr)
        run(advice).check_returncode()
        run(start).check_returncode()
    finally:
        run("docker compose --profile haproxy down --volumes")

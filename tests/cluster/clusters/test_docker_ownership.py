"""What a Docker cluster keeps: its rows against another data folder's purge, and its memory limit across `up`."""

import os
import re
import shutil
import subprocess
from types import SimpleNamespace

import pytest
from fixtures.clusters import data_in
from fixtures.optional_programs import needs

import labkit
from labkit.clusters.providers.docker import cluster_files
from labkit.clusters.providers.docker.engine import Engine
from labkit.clusters.providers.docker.provider import DockerProvider
from labkit.errors import Declined

pytestmark = [needs("docker"), pytest.mark.usefixtures("docker_engine", "lab_data")]
NAME = f"owned-{os.getpid()}"


@pytest.fixture
def up():
    yield lambda **options: labkit.up(NAME, 0, provider="docker", **options).primary()
    labkit.down(NAME, provider="docker", purge=True)


def test_only_the_own_data_folder_or_the_advised_command_deletes_a_cluster(up, tmp_path):
    def assert_refused():
        with pytest.raises(Declined, match="another data folder"):
            DockerProvider().remove_replicas(NAME)
        with pytest.raises(Declined, match="another `--name`") as refusal:
            labkit.down(NAME, provider="docker", purge=True)
        return refusal.value

    up().sql("CREATE TABLE work AS SELECT 1 AS n")
    with data_in(tmp_path / "empty"):
        assert_refused()
    shutil.copytree(cluster_files.password_file_path(NAME).parent, tmp_path / "copy/docker" / NAME)
    with data_in(tmp_path / "copy"):
        assert len(up(node_memory="512m").sql("TABLE work")) == 1  # recreates the container
        (command,) = re.findall(r"`(docker .*?)`", str(assert_refused()))
    cluster_files.check_ownership(Engine(), NAME)
    subprocess.run(command, shell=True, check=True, capture_output=True, timeout=60)
    assert NAME not in DockerProvider().list_cluster_names()


def test_docker_desktops_paths_are_mapped_to_this_machine(tmp_path):
    (other := tmp_path / "passwords").touch()
    target, label = "/run/secrets/passwords", "desktop.docker.io/mounts/1"
    for source, labels in (
        (f"/host_mnt{other}", {}),
        ("/run/desktop/mnt/host/wsl/4d9e", {f"{label}/Source": str(other), f"{label}/Target": target}),
    ):
        mounts = [{"Type": "bind", "Source": source, "Destination": target}]
        container = SimpleNamespace(labels=labels, attrs={"Mounts": mounts})
        assert cluster_files.find_foreign_password_file(NAME, [container]) == other


def test_node_memory_stays_until_it_is_removed_and_a_moved_data_folder_can_purge(up, monkeypatch, tmp_path):
    def read_limit(node):
        container = node.control.container()
        return container.attrs["HostConfig"]["Memory"] >> 20, container.id

    with data_in(tmp_path / "old"):
        limited = read_limit(up(node_memory="512m"))
        assert limited[0] == 512
        with monkeypatch.context() as patch:
            patch.setenv("LABKIT_NODE_MEMORY", "1g")
            assert read_limit(up()) == limited
        cluster_files.password_file_path(NAME).with_name("node_memory").unlink()  # as an earlier release left it
        assert read_limit(up()) == limited
        removed = read_limit(up(node_memory=""))
        assert removed[0] == 0
        assert read_limit(up()) == removed

    with data_in((tmp_path / "old").rename(tmp_path / "new")):
        labkit.down(NAME, provider="docker", purge=True)
    assert NAME not in DockerProvider().list_cluster_names()

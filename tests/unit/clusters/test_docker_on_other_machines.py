"""Imitations of what the tests' engine does not do: other engines' responses and file systems, and failed pulls."""

import os
import socket
import threading
from unittest.mock import Mock

import psutil
import pytest
from docker.credentials.errors import StoreError
from docker.errors import DockerException, NotFound

from labkit._internal import paths
from labkit.cli import lab_container
from labkit.clusters.providers.docker import engine
from labkit.clusters.providers.docker.container import ContainerServer
from labkit.clusters.system import containerization
from labkit.errors import BadInput, ProviderUnavailable

BRIDGE = "172.17.0.1"


@pytest.fixture
def client(monkeypatch, tmp_path):
    client = Mock()
    client.version.return_value = {"ApiVersion": "1.44", "Version": "5.8.2"}
    client.images.get.side_effect = NotFound("no such image")
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/none.sock")
    monkeypatch.setattr(engine, "_connect", lambda: client)
    return client


@pytest.mark.parametrize(
    ("name", "cgroup", "expected"),
    [("Podman Engine", "2", True), ("Podman Engine", "1", False), ("Engine", "2", False)],
)
def test_only_podman_on_cgroup_v2_may_limit_cpus_without_reporting_a_quota(client, name, cgroup, expected):
    client.version.return_value["Components"] = [{"Name": name}]
    client.info.return_value = {"NCPU": 4, "MemTotal": 2**31, "CgroupVersion": cgroup, "CpuCfsQuota": False}
    assert engine.Engine().read_capacity().limits_cpus == expected


def test_a_pull_that_fails_midway_quotes_the_engine(client):
    client.api.pull.return_value = [{"status": "Downloading"}, {"errorDetail": {"message": "no space left on device"}}]
    with pytest.raises(ProviderUnavailable, match="no space left") as caught:
        engine.Engine().ensure_image("postgres:18")
    assert "network" not in str(caught.value)


def test_a_failed_credential_helper_is_not_blamed_on_the_engine(client):
    client.api.pull.side_effect = error = DockerException("Credentials store error")
    error.__cause__ = StoreError("docker-credential-desktop not installed")
    with pytest.raises(ProviderUnavailable, match=r"(?s)docker-credential-desktop.*credsStore"):
        engine.Engine().ensure_image("postgres:18")


@pytest.mark.parametrize("exit_code", [0, 137])
def test_an_oom_kill_is_not_taken_for_the_cause_of_the_exit(exit_code):
    state = {"Running": False, "OOMKilled": True, "ExitCode": exit_code}
    container = Mock(attrs={"State": state, "HostConfig": {"Memory": 160 * 2**20}}, **{"logs.return_value": b""})
    source = Mock(**{"find_container.return_value": container, "container.return_value": container})
    text = ContainerServer(source, "lab", "pg1").log_tail()
    assert "one of its processes: out of memory" in text
    assert ("container was killed" in text) == (exit_code == 137)


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        ("192.168.5.2", "192.168.5.2"),
        *((other, BRIDGE) for other in ("unknown name", "no response", "1.2.3.4", "wildcard")),
    ],
)
def test_the_host_has_rancher_desktops_address_only_on_that_engine(monkeypatch, response, expected):
    is_over = threading.Event()

    def resolve(name):
        if name == "host.docker.internal":
            return BRIDGE
        if response == "no response":
            is_over.wait(60)
        if response == "wildcard":
            return "10.0.0.7"
        if not response[0].isdigit() or name != "host.rancher-desktop.internal":
            raise socket.gaierror(response)
        return response

    monkeypatch.setattr(socket, "gethostbyname", resolve)
    monkeypatch.setattr(containerization, "_DNS_DEADLINE_S", 0.01 if response == "no response" else 60)
    for cached in ("_resolve_host", "_resolve_rancher_host"):
        monkeypatch.setattr(containerization, cached, getattr(containerization, cached).__wrapped__)
    assert containerization.find_host_address() == expected
    is_over.set()


@pytest.fixture
def link(tmp_path, monkeypatch):
    """Return the link to the clusters that an earlier start of the lab's container has left."""
    (link := tmp_path / "clusters").symlink_to(tmp_path)
    monkeypatch.setenv(paths.CLUSTERS_VARIABLE, str(link))
    clone = Mock(**{"stat.return_value": Mock(st_uid=4711, st_gid=4712)})
    monkeypatch.setattr(paths, "project_folder", lambda: clone)
    return link


@pytest.mark.parametrize(
    ("arguments", "file_system", "follows_clone"),
    [(["true"], "ext4", True), (["true"], "fakeowner", False), (["--exec", "true"], "ext4", False)],
)
def test_the_labs_user_after_the_clones_owner_has_changed(link, monkeypatch, arguments, file_system, follows_clone):
    mount = Mock(mountpoint=str(paths.project_folder()), fstype=file_system)
    monkeypatch.setattr(psutil, "disk_partitions", lambda **_: [mount])
    monkeypatch.setattr(lab_container, "_switch_user", switch_user := Mock(side_effect=BadInput("stop here")))
    with pytest.raises(BadInput):
        lab_container.main(arguments)
    assert switch_user.call_args.args[0] == (4711 if follows_clone else os.geteuid())
    assert link.is_symlink() == ("--exec" in arguments), "only root may remove the link of another user"

"""What labkit reads from engines and images that the tests cannot run: Docker Desktop, Podman and Bitnami's."""

import hashlib
from unittest.mock import Mock

import pytest

from labkit.clusters.providers.compose import logins, managers, project, servers
from labkit.clusters.providers.compose.containers import ServerControl
from labkit.clusters.providers.compose.project_paths import PROJECT_LABEL
from labkit.clusters.providers.docker import own_container


def list_logins(*variables):
    found = logins.list_server_logins(Mock(attrs={"Config": {"Env": variables}}), Mock(patroni_settings={}))
    return {(login.user, login.password) for login in found}


@pytest.mark.parametrize("user", ["POSTGRESQL_USERNAME", "POSTGRES_USERNAME", "POSTGRES_USER", "POSTGRESQL_USER"])
@pytest.mark.parametrize("prefix", ["POSTGRESQL", "POSTGRES"])
def test_bitnami_logins_are_found_under_any_mix_of_aliases(user, prefix):
    found = list_logins(f"{user}=app", f"{prefix}_PASSWORD=one", f"{prefix}_POSTGRES_PASSWORD=two")
    assert {("app", "one"), ("postgres", "two")} <= found


def hash_wsl_path(path):
    return f"/run/desktop/mnt/host/wsl/docker-desktop-bind-mounts/Ubuntu/{hashlib.sha256(path.encode()).hexdigest()}"


@pytest.mark.parametrize(
    ("source", "destination", "expected"),
    [
        ("/mnt/c/conf", "/conf", "/mnt/c/conf"),
        ("/host_mnt/Users/ann/conf", "/conf", "/Users/ann/conf"),
        ("/host_mnt/c/My App", "/conf", "C:/My App"),
        ("/run/desktop/mnt/host/d/App", "/conf", "D:/App"),
        (hash_wsl_path("/srv/pg"), "/labelled", "/srv/pg"),
        (hash_wsl_path("/home/ann/app/conf"), "/etc/conf", "/home/ann/app/conf"),
        (hash_wsl_path("/home/ann"), "/workspaces", "/home/ann"),
        (hash_wsl_path("/target/of/a/link"), "/lab", "/home/ann/app"),
        (hash_wsl_path("/elsewhere"), "/conf", "<the source of the mount /conf>"),
    ],
)
def test_mounted_files_have_the_users_paths_on_docker_desktop(source, destination, expected):
    labels = {
        f"{PROJECT_LABEL}.working_dir": "/home/ann/app",
        "desktop.docker.io/binds/0/Source": "/srv/pg",
        "desktop.docker.io/binds/0/Target": "/labelled",
    }
    mounts = [{"Type": "bind", "Source": source, "Destination": destination}]
    container = Mock(labels=labels, attrs={"HostConfig": {}, "Mounts": mounts})
    assert project.find_path_on_host(container, f"{destination}/pg_hba.conf") == f"{expected}/pg_hba.conf"


@pytest.mark.parametrize("emulator", ["/run/rosetta/rosetta ", "/usr/bin/qemu-x86_64 ", ""])
@pytest.mark.parametrize(
    ("command", "is_server", "manager"),
    [
        ("/usr/lib/postgresql/18/bin/postgres postgres -c port=1", True, ""),
        ("/usr/bin/python3 /usr/bin/python3 /usr/bin/patroni /etc/patroni.yml", False, "Patroni"),
        ("/usr/bin/repmgrd repmgrd", False, "repmgr"),
        ("/bin/postgres_exporter postgres_exporter", False, ""),
        ("/usr/bin/psql psql -U postgres", False, ""),
    ],
)
def test_emulated_servers_and_managers_are_recognized(emulator, command, is_server, manager):
    container = Mock(status="running", attrs={"Path": "/start.sh", "Args": []})
    container.top.return_value = {"Processes": [["999", emulator + command]]}
    assert servers.has_server_process(servers.list_commands(container)) == is_server
    assert managers.find_manager([Mock(control=Mock(ServerControl, container=lambda: container))]) == manager


def test_only_joined_networks_are_left_if_podman_drops_driver_options(tmp_path, monkeypatch):
    monkeypatch.setattr(own_container, "_LOCK_FOLDER", tmp_path)
    monkeypatch.setattr(own_container, "atexit", Mock())
    networks = {"own": {"Aliases": ["lab"], "DriverOpts": None}}
    own = Mock(id="lab", short_id="lab", attrs={"NetworkSettings": {"Networks": networks}})

    def connect(_url, json, **_):
        networks["app"] = {"Aliases": json["EndpointConfig"].get("Aliases"), "DriverOpts": None}
        return Mock(ok=True)

    own.client.api.post = connect
    own.client.api.inspect_network.return_value = {"IPAM": {"Config": []}, "Containers": {}}
    own_container.join_network(own, "app")
    own_container.leave_networks(own)
    own.client.api.disconnect_container_from_network.assert_called_once_with("lab", "app")

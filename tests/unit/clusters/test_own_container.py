"""What labkit finds out from inside a container: its ID, the host's paths, and the server behind `localhost`."""

import pickle
import socket
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import labkit
from labkit.clusters.providers.compose.project_paths import PROJECT_LABEL, match_projects
from labkit.clusters.providers.docker import own_container
from labkit.clusters.providers.docker.published_ports import PublishedPorts
from labkit.clusters.system import containerization
from labkit.errors import BadInput
from labkit.kit import localhost_routing

ID = "0123456789abcdef" * 4


@pytest.mark.parametrize(
    ("mount", "expected"),
    [
        (f"/var/lib/docker/containers/{ID}/hostname /etc/hostname", ID),
        (f"/containers/overlay-containers/{ID}/userdata/hosts /etc/hosts", ID),
        (f"/ /var/lib/docker/containers/{ID}/mounts/shm", None),
    ],
)
def test_container_id_comes_from_the_mounts_in_etc(mount, expected, tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "mountinfo").write_text(f"101 83 254:0 {mount} rw,relatime - ext4 /dev/vda rw\n")
    monkeypatch.setattr(containerization, "_MOUNT_TABLE", tmp_path / "mountinfo")
    assert containerization.read_container_id() == expected


@pytest.mark.parametrize(("is_known", "mode"), [(False, "bridge"), (True, "host")])
def test_docker_in_docker_and_the_host_network_use_published_ports(is_known, mode, monkeypatch) -> None:
    monkeypatch.setattr(own_container, "read_container_id", lambda: ID)
    engine = Mock()
    engine.client.api.containers.return_value = [{"Id": ID}] if is_known else []
    engine.client.containers.get.return_value.attrs = {"HostConfig": {"NetworkMode": mode}}
    assert own_container.find_network_container(engine) is None


@pytest.mark.parametrize(
    ("folder", "argument", "is_match"),
    [
        (r"C:\Users\Анна\my app", r"C:\Users\Анна\my app", True),
        (r"C:\Users\Анна\my app", "c:/users/анна/my app/", True),
        (r"C:\app", r"C:\app\compose.yaml", True),
        (r"C:\app", "/mnt/c/app", True),
        (r"C:\app", r"D:\app", False),
        (r"C:\Users\ann\app", r"~\app", True),
        (r"C:\work\app", "../app", True),
        (r"C:\work\labkit", ".", True),
        ("/home/ann/app", r"\\wsl.localhost\Ubuntu\home\ann\app", True),
        ("/Users/ann/app", "~/app", True),
        ("/home/ann/app", "/home/ann/app/", True),
        ("/home/ann/app", "/home/ann/App", False),
        ("/home/ann/app", "app", False),
    ],
)
def test_project_is_found_by_any_spelling_of_the_hosts_path(folder, argument, is_match) -> None:
    separator = "/" if folder.startswith("/") else "\\"
    labels = {PROJECT_LABEL: "social", f"{PROJECT_LABEL}.config_files": f"{folder}{separator}compose.yaml"}
    mounts = {str(Path.cwd()): "/run/desktop/mnt/host/c/work/labkit"}
    assert match_projects(argument, [labels], lambda path: mounts.get(path, "")) == (["social"] if is_match else [])


@pytest.fixture
def bindings(monkeypatch) -> list[dict[str, object]]:
    """Simulate a container whose host and whose one neighbour are at 127.0.0.1; return the neighbour's ports."""
    ports: list[dict[str, object]] = []
    settings = {"NetworkSettings": {"Networks": {"shared": {"IPAddress": "127.0.0.1"}}}}
    engine = Mock()
    engine.client.containers.list.return_value = [
        SimpleNamespace(id="api", attrs={"Names": ["/proxy/link", "/api"], "Ports": ports, **settings})
    ]
    monkeypatch.setattr(containerization, "read_container_id", lambda: ID)
    monkeypatch.setattr(containerization, "find_host_address", lambda: "127.0.0.1")
    monkeypatch.setattr(own_container, "join_network", Mock())
    monkeypatch.setattr(localhost_routing, "_connect_to_engine", lambda _: PublishedPorts(engine, Mock(attrs=settings)))
    monkeypatch.setattr(localhost_routing, "_announced", {})
    return ports


def test_localhost_is_the_own_container_then_the_publisher_then_the_host(bindings, capsys) -> None:
    with socket.socket() as local, socket.create_server(("127.0.0.1", 0)) as neighbour:
        local.bind(("127.0.0.1", 0))
        port, private_port = local.getsockname()[1], neighbour.getsockname()[1]
        origin = labkit.http(f"http://127.0.0.1:{port}").origin
        binding = {"Type": "tcp", "IP": "0.0.0.0", "PublicPort": port, "PrivatePort": private_port}
        bindings += [binding | {"Type": "udp"}, binding | {"IP": "127.0.0.2"}, {"Type": "tcp", "PrivatePort": port}]
        with pytest.raises(BadInput, match=r"(?s)the host at.*0\.0\.0\.0"):
            origin.connect()

        bindings.append(binding)
        for each in (origin, pickle.loads(pickle.dumps(origin))):
            with each.connect() as connection:
                assert connection.getpeername()[1] == private_port
        assert capsys.readouterr().out.count("container api") == 1

        local.listen()
        with origin.connect() as connection:
            assert connection.getpeername()[1] == port
        assert capsys.readouterr().out == ""
    route = origin.find_route()
    assert route is not None
    assert route.port == port  # A stopped server of the own container is not replaced.


@pytest.mark.usefixtures("bindings")
def test_only_loopback_addresses_are_translated() -> None:
    hosts = ["localhost", "api.localhost", "127.0.0.1", "[::1]", "0.0.0.0", "backend", "notlocalhost", "192.0.2.1"]
    assert [host for host in hosts if labkit.http(f"http://{host}").origin.router] == hosts[:5]

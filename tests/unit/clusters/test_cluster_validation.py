"""Validation of cluster specs, ports and attach files before any server starts."""

import socket
from pathlib import Path

import pytest
from fixtures.clusters import taken_port
from hypothesis import given
from hypothesis import strategies as st

from labkit.clusters.providers import provider_metadata, startup_checks
from labkit.clusters.providers.attach.connection_strings import read_connection_strings
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.system import local_ports
from labkit.clusters.system.conf_files import escape_values
from labkit.errors import BadInput, ClusterError


def test_all_cluster_spec_problems_are_reported_together() -> None:
    spec = ClusterSpec("../up", 99, 80, {"port": "1", "work mem": "1MB", "work_mem": "1\nfsync=off"})
    with pytest.raises(BadInput) as error:
        startup_checks.check_spec(spec)
    words = "\n".join(error.value.problems)
    assert len(error.value.problems) == 6
    for part in (
        "name:",
        "replicas:",
        "base_port:",
        "port is chosen by labkit",
        "'work mem'",
        "work_mem must be one line",
    ):
        assert part in words


@given(st.text(max_size=50))
def test_valid_cluster_name_is_a_single_path_component(name: str) -> None:
    if not provider_metadata.find_cluster_name_problems(name):
        assert Path(name).name == name
        assert not name.startswith((".", "-"))


@given(st.text(alphabet=st.characters(exclude_characters="\n\r\0", exclude_categories=["Cs"])))
def test_escaped_setting_value_cannot_close_its_quotes(value: str) -> None:
    inside = escape_values({"name": value})["name"]
    assert inside.replace("\\\\", "").replace("''", "").count("'") == 0
    assert inside.replace("''", "'").replace("\\\\", "\\") == value


def test_port_in_use_error_names_the_node_and_the_process() -> None:
    with (
        taken_port() as port,
        pytest.raises(ClusterError, match=rf"pg2: port {port} .*process \d+.*labkit\.down\(.mine., purge=True\)"),
    ):
        local_ports.check_port_free("pg2", port, "mine")
    local_ports.check_port_free("pg2", port)


def test_free_ports_are_distinct_and_avoid_those_of_other_nodes() -> None:
    taken = list(local_ports.read_port_range())[: len(local_ports.read_port_range()) - 40]
    ports = local_ports.find_free_ports(8, 0, [], taken)
    assert len(set(ports)) == 8
    assert not set(ports) & set(taken)


def test_port_with_only_time_wait_connections_counts_as_free(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        monkeypatch.setenv("LABKIT_PORTS", f"{port}-{port}")
        with socket.create_connection(("127.0.0.1", port)) as client:
            server.accept()[0].close()
            assert client.recv(1) == b""
        with pytest.raises(ClusterError, match="free port"):
            local_ports.find_free_ports(1, 0, [])
    assert local_ports.find_free_ports(1, 0, []) == [port]


def test_free_ports_come_from_the_labkit_ports_range(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LABKIT_PORTS", "20500-20599")
    assert set(local_ports.find_free_ports(8, 0, [])) <= set(range(20500, 20600))
    for wrong in ("20500", "20599-20500", "80-90", "some"):
        monkeypatch.setenv("LABKIT_PORTS", wrong)
        with pytest.raises(BadInput, match="LABKIT_PORTS"):
            local_ports.find_free_ports(1, 0, [])


def test_duplicate_server_name_in_an_attach_file_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "servers.yaml"
    file.write_text("lead: postgresql://host1/a\nlead: postgresql://host2/a\n")
    with pytest.raises(BadInput, match=f"{file}: 'lead' .*twice.* 1 and 2"):
        read_connection_strings({"LABKIT_ATTACH": str(file)})

"""Looking up managers by name, and the stored record of a managed cluster."""

from pathlib import Path

import pytest

from labkit import managers
from labkit.clusters.system import program_versions
from labkit.errors import BadInput, ClusterError, ProviderUnavailable
from labkit.managers import manager_record
from labkit.managers.manager_record import ManagerRecord


@pytest.fixture(autouse=True)
def _data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))


def test_manager_record_can_be_written_updated_and_deleted(tmp_path: Path) -> None:
    known = ManagerRecord("patroni", "fastest", {"ttl": 25}, 3, True, {"pg1.rest": 25001, "etcd1.client": 25002})
    assert manager_record.read("lab") is None
    manager_record.write("lab", known)
    assert manager_record.read("lab") == known
    manager_record.write("lab", known.with_changes(ready=True))
    assert manager_record.read("lab") == known.with_changes(ready=True) != known
    assert [file.name for file in (tmp_path / "clusters" / "lab").iterdir()] == ["manager.json"]
    manager_record.delete("lab")
    manager_record.delete("lab")
    assert manager_record.read("lab") is None


@pytest.mark.parametrize(
    "content",
    [
        "",
        "[]",
        '{"schema": 99, "manager": "patroni"}',
        '{"schema": 1}',
        '{"schema": 1, "manager": "stolon"}',
        '{"schema": 1, "manager": "patroni", "ports": {"pg1.rest": "many"}}',
        '{"schema": 1, "manager": "patroni", "colour": "red"}',
    ],
)
def test_damaged_manager_record_error_suggests_a_purge(tmp_path: Path, content: str) -> None:
    folder = tmp_path / "clusters" / "lab"
    folder.mkdir(parents=True)
    (folder / "manager.json").write_text(content, encoding="utf-8")
    with pytest.raises(ClusterError, match=r'manager\.json .*labkit\.down\("lab", purge=True\)'):
        manager_record.read("lab")
    with pytest.raises(ClusterError, match=r"manager\.json"):
        managers.find_managed_cluster("lab")


def test_find_managed_cluster_returns_none_without_a_manager() -> None:
    assert managers.find_managed_cluster("lab") is None


def test_unknown_manager_error_lists_the_known_managers() -> None:
    with pytest.raises(BadInput, match=r"'stolon'.*labkit, patroni, pg_auto_failover"):
        managers.get_manager("stolon")


@pytest.mark.parametrize(
    ("output", "version"),
    [
        ("HAProxy version 2.6.12-1+deb12u3 2025/10/03", "2.6.12-1+deb12u3"),
        ("\n$0  version: b2d89e0ae53916f28770771fbdd49c5c/1.40.2/Clean/RELEASE/BoringSSL", "1.40.2"),
    ],
)
def test_versions_are_parsed_from_haproxy_and_envoy_output(tmp_path: Path, output: str, version: str) -> None:
    program = tmp_path / "python3.11"
    program.write_text(f'#!/bin/sh\necho "{output}"\n', encoding="utf-8")
    program.chmod(0o755)
    assert program_versions.check_version(program, "it", (1, 0), "it") == version


def test_check_installed_returns_a_version_or_an_error_for_each_manager(monkeypatch: pytest.MonkeyPatch) -> None:
    class Installed:
        def check_installed(self) -> str:
            return "Patroni 4.1.5"

    class Missing:
        def check_installed(self) -> str:
            raise ProviderUnavailable("repmgr is not installed")

    monkeypatch.setattr(managers, "get_manager", lambda name: Installed() if name == "patroni" else Missing())
    found = managers.report_installed_managers()
    assert found["patroni"] == "Patroni 4.1.5"
    assert isinstance(found["repmgr"], ProviderUnavailable)
    assert "external" not in found

"""A user's own postgresql.conf and pg_hba.conf in configs/postgresql/ work, or the error gives the cause."""

import re
import shutil
from collections.abc import Callable
from pathlib import Path

import psycopg
import pytest
from fixtures.clusters import MakeCluster, from_scratch
from fixtures.each_provider import docker_before_release

import labkit
from labkit._internal import paths
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers import config_files
from labkit.errors import ClusterError

TUTORIAL_CONF = """data_directory = '/nonexistent/16/main'\t\t# каталог данных
hba_file = '/nonexistent/pg_hba.conf'
external_pid_file = '/nonexistent/16-main.pid'
listen_addresses = 'localhost'
PORT 5433
unix_socket_directories = '/nonexistent'
primary_conninfo = 'host=/nonexistent user=replicator'
logging_collector = on
password_encryption = md5
synchronous_commit = on
synchronous_standby_names = 'FIRST 1 (pg2, pg3)'
include_dir = 'conf.d'
fsync = off
work_mem = 2MB
max_wal_senders = 4"""
TUTORIAL_HBA = "local all all trust\nhost all student all md5\nhost all all all trust\nhost replication all all reject"


@pytest.fixture
def configs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return configs/postgresql/ in a copy of the project folder."""
    shutil.copytree(paths.configs_folder(), tmp_path / "configs")
    shutil.copy(paths.project_folder() / "docker-compose.yaml", tmp_path)
    monkeypatch.setattr(paths, "project_folder", lambda: tmp_path)
    return tmp_path / "configs" / "postgresql"


def test_tutorial_files_work_however_they_are_saved(configs: Path, make_each: Callable[..., Cluster]) -> None:
    for role, encoding in (("primary", "utf-16"), ("replica", "utf-8-sig")):
        (configs / role / "postgresql.conf").write_text(TUTORIAL_CONF, encoding, newline="\r\n")
        (configs / role / "pg_hba.conf").write_text(TUTORIAL_HBA, encoding, newline="\r\n")
    with from_scratch():
        cluster = make_each(replicas=1, settings={"work_mem": "33MB"})
    cluster.primary().sql("CREATE ROLE student LOGIN PASSWORD 'secret'")
    cluster.wait_for_catchup(30)
    expected = {"work_mem": "33MB", "max_wal_senders": "4", "logging_collector": "off", "log_timezone": "UTC"}
    for node in cluster.nodes:
        assert node.settings(list(expected)) == expected
        psycopg.connect(node.conninfo(), user="student", password="secret", dbname="postgres").close()
        for user in ("admin", "app", "replication"):
            with pytest.raises(psycopg.OperationalError, match="password"):
                psycopg.connect(node.conninfo(user), dbname="postgres", password="trust does not apply to these roles")


@pytest.mark.parametrize(
    ("name", "text", "cause"),
    [
        ("postgresql.conf", "fsync = off\nwork_mem = 4 MB\n", "postgresql.conf line 2"),
        ("postgresql.conf", "work_mem = 4mb\n", "work_mem.*4mb"),
        ("pg_hba.conf", "# mine\nhost all all 127.0.0.1/32 trusted\n", 'line 2 of pg_hba.conf: .*"trusted"'),
    ],
    ids=["syntax", "value", "pg_hba.conf"],
)
def test_error_in_a_file_is_reported_with_its_cause(
    configs: Path, make_cluster: MakeCluster, name: str, text: str, cause: str
) -> None:
    (configs / "primary" / name).write_text(text, "utf-8")
    with pytest.raises(ClusterError) as refused:
        make_cluster(replicas=1, settings={"fsync": "off"})  # with a setting, it is no copy of the template
    assert re.search(cause, refused.value.reason)


@pytest.mark.parametrize(
    ("role", "content", "cause"),
    [
        ("replica", b"hot_standby = off", "hot_standby"),
        ("primary", b"synchronous_standby_names = 'FIRST 1 (pg5)'", "wait for pg5,"),
        ("primary", b"max_wal_senders = 1", "max_wal_senders"),
        ("primary", b"synchronous_standby_names = 'ANY 1 (pg2, \"pgslave\")'", "wait for pgslave,"),
        ("replica", "fsync = on".encode("utf-16-le"), "UTF-8"),
    ],
)
def test_file_that_would_cause_a_timeout_is_refused(configs: Path, role: str, content: bytes, cause: str) -> None:
    (configs / role / "postgresql.conf").write_bytes(content)
    with pytest.raises(ClusterError, match=f"{role}/postgresql.conf.*{cause}"):
        config_files.check_files({}, replicas=2)


@docker_before_release
def test_files_with_a_lower_max_connections_work_in_an_existing_cluster(
    configs: Path, make_each: Callable[..., Cluster]
) -> None:
    cluster = make_each(replicas=1)
    labkit.down(cluster.name, provider=cluster.provider)
    for role in config_files.ROLES:
        (configs / role / "postgresql.conf").write_text("max_connections = 20\nfsync = off")
    for node in labkit.up(cluster.name, replicas=1, provider=cluster.provider).nodes:
        assert node.settings(["max_connections"]) == {"max_connections": "20"}
        assert len(node.sql("SELECT FROM pg_file_settings WHERE name = 'max_connections' AND applied")) == 1

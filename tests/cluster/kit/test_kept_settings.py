"""With-blocks that restore what they change: `cluster.cpu_quota`, and `keep_settings` of a Compose project."""

import dataclasses
import subprocess
import sys

import pytest
from fixtures.compose_stacks import AWKWARD, running
from fixtures.optional_programs import needs
from fixtures.sigterm_jobs import terminate_job

import labkit
from labkit.clusters.replication import disconnection

pytestmark = pytest.mark.usefixtures("lab_data")
LAYOUT = dataclasses.replace(AWKWARD, decoys=False, restart="no")


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    with running(LAYOUT, tmp_path_factory.mktemp("kept")) as started:
        started.psql(LAYOUT.primary, "ALTER SYSTEM SET synchronous_commit = local")
        started.psql(LAYOUT.primary, "SELECT pg_reload_conf()")
        yield started


@pytest.mark.skipif(sys.platform != "linux", reason="the quota needs /proc")
@pytest.mark.usefixtures("small_clusters")
def test_cpu_limits_of_embedded_servers_return_after_an_error(make_cluster):
    def read_limits():
        return [node.control.cpu_limit() for node in cluster.nodes]

    cluster = make_cluster()
    cluster.nodes[1].limit_cpu(0.7)
    with pytest.raises(KeyboardInterrupt), cluster.cpu_quota(0.5):  # noqa: PT012
        with cluster.cpu_quota(0.25):
            assert read_limits() == [0.25] * 3
        assert read_limits() == [0.5] * 3
        raise KeyboardInterrupt
    assert read_limits() == [None, 0.7, None]
    with pytest.raises(labkit.BadInput, match="cpus"), cluster.cpu_quota(0):
        pass
    assert read_limits() == [None, 0.7, None]


def read_container_limits(project, stack):
    containers = [project.container(node.name) for node in stack.nodes]
    quotas = subprocess.check_output(["docker", "inspect", "--format={{.HostConfig.CpuQuota}}", *containers])
    return [quota / 100_000 if quota > 0 else None for quota in map(int, quotas.split())]


def read_settings(project):
    query = "SELECT name, setting FROM pg_file_settings WHERE name LIKE 'synchronous%' ORDER BY 1"
    return [project.psql(service, query) for service in (LAYOUT.primary, *LAYOUT.replicas)]


@needs("docker")
def test_settings_return_after_an_error_and_only_the_blocks_replica_is_reconnected(project, capsys):
    stack, before = labkit.compose(project.name), read_settings(project)
    earlier, later = stack.replicas()
    earlier.disconnect()
    with pytest.raises(KeyboardInterrupt), stack.keep_settings():  # noqa: PT012
        stack.synchronous("ANY", 1)
        later.disconnect()
        assert read_settings(project) != before
        raise KeyboardInterrupt
    assert read_settings(project) == before
    assert [disconnection.is_disconnected(node) for node in (earlier, later)] == [True, False]
    assert "still in place" not in capsys.readouterr().out
    earlier.reconnect()


@needs("docker")
def test_limits_settings_and_replicas_return_after_sigterm(project):
    stack, before = labkit.compose(project.name), read_settings(project)
    terminate_job(f"""
stack = labkit.compose({project.name!r})
with stack.cpu_quota(0.5), stack.keep_settings():
    with stack.cpu_quota(0.75):
        assert [node.control.cpu_limit() for node in stack.nodes] == [0.75] * 3
    assert [node.control.cpu_limit() for node in stack.nodes] == [0.5] * 3
    stack.synchronous("ANY", 1)
    with stack.disconnect(stack.replicas()[0]):
        idle()""")
    assert read_container_limits(project, stack) == [None] * 3
    assert read_settings(project) == before
    assert not any(map(disconnection.is_disconnected, stack.nodes))


@needs("docker")
def test_settings_return_with_the_undo_of_a_failover_and_again_at_the_end_of_the_block(project, capsys):
    stack, before = labkit.compose(project.name), read_settings(project)
    with stack.keep_settings():
        stack.synchronous("ANY", 1)
        stack.primary().kill()
        new = stack.failover()
    assert "undo_failover(discard_writes=True)" in capsys.readouterr().out
    evidence = stack.describe_failover()
    assert "SELECT pg_promote(false);" in evidence
    assert f"{new.name} LOG:  selected new timeline ID: 2" in evidence
    assert f"pg_stat_replication on {new.name}" in evidence
    assert LAYOUT.replication_password not in evidence

    with stack.keep_settings():
        stack.undo_failover(discard_writes=True)
        assert read_settings(project) == before
        stack.synchronous("FIRST", 1)
    assert read_settings(project) == before
    assert "pg_promote" not in stack.describe_failover()

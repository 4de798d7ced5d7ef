"""The Docker provider beyond test_provider_contract.py, including bad input. The clusters are removed afterwards."""

import itertools
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from fixtures.command_line import LABKIT
from fixtures.optional_programs import needs

from labkit._internal import paths
from labkit.clusters.capabilities import CpuLimitable, Isolatable
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.docker.container import DATA_DIRECTORY, ContainerServer
from labkit.clusters.providers.docker.provider import IMAGE_VARIABLE, DockerProvider
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.reservation import disposable_clusters, marker_files
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, ProviderUnavailable
from labkit.kit import up_down
from labkit.kit.measuring import cluster_for_run

pytestmark = [needs("docker"), pytest.mark.usefixtures("docker_engine", "lab_data")]
NAME = f"docker-{os.getpid()}"


@pytest.fixture(scope="module")
def containers(docker_engine: str, lab_data: Path) -> Iterator[Cluster]:
    """A primary and a replica that the tests of this module share; each leaves both running."""
    assert docker_engine
    assert lab_data
    yield DockerProvider().up(ClusterSpec(name=NAME, replicas=1))
    DockerProvider().down(NAME, purge=True)


def server(cluster: Cluster, node: str) -> ContainerServer:
    control = cluster.node(node).control
    assert isinstance(control, ContainerServer)
    return control


def docker(*words: str) -> str:
    return subprocess.run(["docker", *words], capture_output=True, text=True, check=True, timeout=60).stdout.strip()


def test_isolated_node_is_unreachable_and_catches_up_after_reconnecting(containers: Cluster) -> None:
    replica = containers.node("pg2")
    assert isinstance(replica.control, Isolatable)
    replica.control.isolate()
    try:
        assert replica.control.running()
        with pytest.raises(ClusterError):
            replica.connect(connect_timeout=2)
        with containers.primary().connect() as connection:
            connection.execute("CREATE TABLE meanwhile (id int)")
    finally:
        replica.control.rejoin_network()
    replica._wait_ready(30)
    containers.wait_streaming(60)
    containers.wait_for_catchup(30)
    with replica.connect() as connection:
        assert connection.execute("SELECT count(*) FROM meanwhile").fetchone() == (0,)


def test_cpu_limit_throttles_a_container_and_shows_in_its_usage(containers: Cluster) -> None:
    primary = containers.node("pg1")
    assert isinstance(primary.control, CpuLimitable)
    control = server(containers, "pg1")
    primary.control.set_cpu_limit(0.1)
    try:
        before = control.read_resource_usage()
        with primary.connect() as connection:
            connection.execute("SELECT count(*) FROM generate_series(1, 500000)")
        wait_until(
            lambda: control.read_resource_usage().throttled_s > before.throttled_s, 30, "the throttling to be counted"
        )
        assert control.read_resource_usage().cpu_limit == 0.1
        with pytest.raises(ClusterError, match="cannot be limited"):
            primary.control.set_cpu_limit(10_000)
    finally:
        primary.control.set_cpu_limit(None)
    assert control.read_resource_usage().cpu_limit == control._engine.read_capacity().cpus


def test_containers_bind_to_loopback_and_drop_all_capabilities(containers: Cluster) -> None:
    assert containers.nodes
    for node in ("pg1", "pg2"):
        facts = docker("inspect", "--format", "{{json .HostConfig}}", f"{NAME}-{node}")
        assert '"HostIp":"127.0.0.1"' in facts
        assert '"CapDrop":["ALL"]' in facts
        assert "no-new-privileges:true" in facts
        assert docker("inspect", "--format", "{{.Config.Labels.labkit}}", f"{NAME}-{node}") == NAME
        effective = docker("exec", "--user", "postgres", f"{NAME}-{node}", "grep", "CapEff", "/proc/self/status")
        assert effective.split() == ["CapEff:", "0" * 16]


def test_password_does_not_appear_in_inspect_logs_or_auto_conf(containers: Cluster) -> None:
    assert containers.nodes
    file = paths.data_folder() / "docker" / NAME / "passwords"
    assert file.stat().st_mode & 0o077 == 0
    secret = file.read_text(encoding="utf-8").split(":")[4].splitlines()[0]
    seen = docker("inspect", f"{NAME}-pg1") + docker("logs", f"{NAME}-pg1")
    seen += docker("exec", f"{NAME}-pg2", "cat", f"{DATA_DIRECTORY}/postgresql.auto.conf")
    assert secret not in seen


@pytest.mark.before_release
def test_labkit_service_reads_from_containers_until_it_is_interrupted(containers: Cluster) -> None:
    assert containers.nodes
    command = [LABKIT, "service", "--provider", "docker", "--name", NAME, "--port", "0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as service:
        assert service.stdout is not None
        try:
            said = list(itertools.islice(service.stdout, 4))
            assert "10,000 users" in said[0]
            assert f"serves cluster {NAME} from pg2 (32 connections)" in said[1]
            user, found = (httpx.get(line.split()[1].strip("'"), trust_env=False).json() for line in said[2:])
            assert user in found
        finally:
            service.send_signal(signal.SIGINT)
        assert "has stopped" in service.stdout.read()
    assert service.returncode == 0


def test_health_check_fails_when_recovery_state_contradicts_standby_signal(containers: Cluster) -> None:
    command = ["sh", "/etc/labkit/node.sh", "healthy"]
    docker("exec", f"{NAME}-pg2", *command)
    docker(
        "exec", "--user", "postgres", f"{NAME}-pg2", "mv", f"{DATA_DIRECTORY}/standby.signal", f"{DATA_DIRECTORY}/aside"
    )
    try:
        # A server in recovery whose data says primary.
        with pytest.raises(subprocess.CalledProcessError):
            docker("exec", f"{NAME}-pg2", *command)
    finally:
        docker(
            "exec",
            "--user",
            "postgres",
            f"{NAME}-pg2",
            "mv",
            f"{DATA_DIRECTORY}/aside",
            f"{DATA_DIRECTORY}/standby.signal",
        )
    assert containers.node("pg2").role() == "replica"


def test_health_checks_are_rare(containers: Cluster) -> None:
    assert server(containers, "pg1").container().attrs["Config"]["Healthcheck"]["Interval"] == 300 * 10**9


def test_container_file_reads_and_directory_listings_are_not_served_from_a_stale_cache(containers: Cluster) -> None:
    control = server(containers, "pg2")
    shell = ("exec", "--user", "postgres", "--workdir", DATA_DIRECTORY, f"{NAME}-pg2", "sh", "-ec")
    docker(*shell, "printf abcdef >sample; ln -s sample link")
    assert [control.read_file(name, 2, 3) for name in ("sample", "link", "missing")] == [b"cde", b"cde", b""]
    assert "link" in control.list_files(".")
    docker(*shell, "printf ABCDEF >sample; rm link")
    assert control.read_file("sample", 2, 3) == b"CDE"
    assert "link" not in control.list_files(".")


def test_last_use_of_a_cluster_includes_a_stop_that_labkit_did_not_make(containers: Cluster) -> None:
    """`labkit down --older-than` must not purge a cluster that ran until a recent reboot."""
    running_at = time.time()
    docker("stop", f"{NAME}-pg2")
    try:
        assert up_down.read_last_use_time(NAME, "docker") > running_at
    finally:
        containers.node("pg2").control.start()
        containers.wait_streaming(60)


def test_a_removed_container_is_noticed_and_recreated_with_its_data_and_image(
    containers: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    docker("rm", "--force", f"{NAME}-pg2")
    with pytest.raises(ClusterError, match=r"pg2: .*gone.*labkit\.up"):
        containers.node("pg2").control.start()
    monkeypatch.delenv(IMAGE_VARIABLE, raising=False)
    again = up_down.up(NAME, provider="docker")
    assert (again.roles(), again.binaries) == ({"pg1": "primary", "pg2": "replica"}, containers.binaries)
    assert containers.node("pg2").control.running(), "the earlier object finds the new container"
    containers.nodes[:] = again.nodes


def test_users_containers_keep_their_health_interval_and_a_run_does_not_take_their_volumes() -> None:
    name = f"{NAME}-kept"
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("LABKIT_HEALTH_INTERVAL", "5s")  # the default of docker-compose.yaml
            created = server(DockerProvider().up(ClusterSpec(name=name, replicas=0)), "pg1").container()
        assert created.attrs["Config"]["Healthcheck"]["Interval"] == 5 * 10**9
        assert server(DockerProvider().up(ClusterSpec(name=name, replicas=0)), "pg1").container().id == created.id

        docker("rm", "--force", f"{name}-pg1")  # as `docker compose down` does
        with (
            pytest.raises(ClusterError, match="data of yours"),
            disposable_clusters.lease_disposable_clusters("docker", "run", name),
        ):
            pass
        with cluster_for_run.lease_cluster(
            "docker", ClusterSpec(name=name, replicas=0), "run", stays=False, by_hand=False
        ):
            assert not marker_files.read_run_id_marker("docker", name, "own")
    finally:
        DockerProvider().down(name, purge=True)


def test_data_of_another_major_version_is_refused_until_the_node_is_rebuilt(containers: Cluster) -> None:
    pg2 = f"{NAME}-pg2"
    docker("exec", "--user", "postgres", pg2, "sh", "-c", f"echo 17 >{DATA_DIRECTORY}/PG_VERSION")
    server(containers, "pg2").stop()
    with pytest.raises(ClusterError, match=r"PostgreSQL 17.*PostgreSQL 18"):
        DockerProvider().up(ClusterSpec(name=NAME, replicas=1))
    assert containers.node("pg1").role() == "primary", "whatever runs keeps running"
    DockerProvider().rebuild_replica(NAME, "pg2")
    containers.wait_streaming(30)


def test_log_tail_reports_an_out_of_memory_kill(containers: Cluster) -> None:
    control = server(containers, "pg2")
    docker("update", "--memory", "64m", "--memory-swap", "64m", f"{NAME}-pg2")
    try:
        # A file in shared memory belongs to the container, and nothing can swap it out.
        subprocess.run(
            ["docker", "exec", f"{NAME}-pg2", "sh", "-c", "head -c 200m /dev/zero >/dev/shm/ballast"],
            capture_output=True,
            check=False,
            timeout=60,
        )
        control.stop("immediate")
        assert "out of memory" in control.log_tail()
        assert "LABKIT_NODE_MEMORY" in control.log_tail()
    finally:
        docker("update", "--memory", "2g", "--memory-swap", "2g", f"{NAME}-pg2")
        control.start()
        containers.node("pg2")._wait_ready(30)
        containers.wait_streaming(30)


def test_invalid_cpu_and_memory_limits_are_refused_before_anything_starts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("LABKIT_NODE_CPUS", "1000")
    monkeypatch.setenv("LABKIT_NODE_MEMORY", "1m")
    with pytest.raises(BadInput) as refused:
        DockerProvider().up(ClusterSpec(name=f"{NAME}-none", replicas=0))
    assert len(refused.value.problems) == 2
    assert f"{NAME}-none" not in DockerProvider().list_cluster_names()


def test_unavailable_image_is_named_in_the_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(IMAGE_VARIABLE, "labkit/there-is-no-such-image:0")
    with pytest.raises(ProviderUnavailable, match=r"there-is-no-such-image.*LABKIT_PG_IMAGE"):
        DockerProvider().up(ClusterSpec(name=f"{NAME}-none", replicas=0))
    assert f"{NAME}-none" not in DockerProvider().list_cluster_names()


@pytest.mark.before_release
@needs("busybox")
def test_image_with_busybox_is_refused_by_name(
    docker_engine: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = f"{NAME}-small"
    shutil.copy(str(shutil.which("busybox")), tmp_path)
    (tmp_path / "Dockerfile").write_text(f"FROM {docker_engine}\nCOPY busybox /usr/local/bin/setpriv\n")
    subprocess.run(["docker", "build", "--quiet", "--tag", name, tmp_path], check=True, timeout=300)
    monkeypatch.setenv(IMAGE_VARIABLE, name)
    try:
        with pytest.raises(ProviderUnavailable, match=r"Alpine.*LABKIT_PG_IMAGE"):
            DockerProvider().up(ClusterSpec(name=name, replicas=0))
        assert name not in DockerProvider().list_cluster_names()
    finally:
        subprocess.run(["docker", "rmi", name], check=True, timeout=300)  # fails if a container was left behind


def test_unreachable_engine_error_suggests_the_embedded_provider(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/absent.sock")
    with pytest.raises(ProviderUnavailable, match=r"DOCKER_HOST, .*provider embedded"):
        DockerProvider().find("lab")


def test_lost_passwords_are_reported_and_nothing_is_deleted(containers: Cluster) -> None:
    file = paths.data_folder() / "docker" / NAME / "passwords"
    kept = file.rename(file.with_name("aside"))
    try:
        with pytest.raises(ClusterError, match="has lost its passwords"):
            DockerProvider().up(ClusterSpec(name=NAME, replicas=1))
    finally:
        kept.rename(file)
    assert containers.node("pg1").role() == "primary"


def test_down_removes_leftover_sidecars_but_not_unlabelled_containers(containers: Cluster, docker_engine: str) -> None:
    assert containers.nodes
    sleep = ("--network", "none", "--entrypoint", "sleep", docker_engine, "600")
    left = docker("run", "--detach", "--label", f"labkit.program={NAME}", *sleep)
    stranger = docker("run", "--detach", "--rm", "--name", f"{NAME}-pg9", *sleep)
    try:
        assert [name for name in DockerProvider().list_cluster_names() if NAME in name] == [NAME]
        found = DockerProvider().find(NAME)
        assert found is not None
        assert [node.name for node in found.nodes] == ["pg1", "pg2"]
        DockerProvider().down(NAME)
        assert left not in docker("ps", "--all", "--quiet", "--no-trunc")
        again = f'labkit.up("{NAME}", provider="docker")'
        assert again in str(found._stopped_error), "without the provider it would make another cluster"
        with pytest.raises(ClusterError, match=re.escape(again)):
            found.primary()
        assert docker("inspect", "--format", "{{.State.Running}}", stranger) == "true"
    finally:
        docker("kill", stranger)
        DockerProvider().up(ClusterSpec(name=NAME, replicas=1))

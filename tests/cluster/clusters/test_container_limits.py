"""Limits on an engine that ignores some of them. The engine is real, and fields are dropped from its requests."""

import os
import subprocess
from collections.abc import Iterator

import pytest
from fixtures.optional_programs import needs

from labkit.clusters.providers.compose.containers import ServiceControl
from labkit.clusters.providers.compose.project import ProjectEngine
from labkit.clusters.providers.docker import container_limits
from labkit.clusters.providers.docker.engine import Engine, execute_in_container
from labkit.clusters.providers.docker.provider import read_image_name
from labkit.errors import ClusterError

pytestmark = [needs("docker"), pytest.mark.usefixtures("docker_engine", "lab_data")]


@pytest.fixture
def control() -> Iterator[ServiceControl]:
    engine, name = ProjectEngine(), f"limits-{os.getpid()}"
    container = engine.client.containers.run(
        read_image_name(), entrypoint=["sleep", "300"], name=name, network_mode="none", detach=True
    )
    yield ServiceControl(engine, engine.resolve_project([name]), name)
    container.remove(force=True, v=True)


def ignore_in_updates(monkeypatch: pytest.MonkeyPatch, *fields: str) -> None:
    update = Engine._update_container

    def update_other_fields(engine, container, resources) -> None:
        update(engine, container, {field: value for field, value in resources.items() if field not in fields})

    monkeypatch.setattr(Engine, "_update_container", update_other_fields)


def read_quota_us(control: ServiceControl) -> int:
    script = "cd /sys/fs/cgroup; cat cpu.max 2>/dev/null || cat cpu/cpu.cfs_quota_us"
    return int(execute_in_container(control.container(), ["sh", "-c", script]).split()[0].replace("max", "-1"))


def test_a_limit_applies_although_nano_cpus_is_ignored(control: ServiceControl, monkeypatch) -> None:
    ignore_in_updates(monkeypatch, "NanoCpus")
    for cpus, quota_us in [(0.25, 25_000), (0.5, 50_000), (None, -1)]:
        control.set_cpu_limit(cpus)
        assert (control.cpu_limit(), read_quota_us(control)) == (cpus, quota_us)


def test_a_lifted_limit_leaves_none_and_allows_docker_update(control: ServiceControl) -> None:
    cores = Engine().read_capacity().cpus
    for cpus in (0.25, cores):
        control.set_cpu_limit(cpus)
        control.set_cpu_limit(None)
        assert read_quota_us(control) == -1
    control.set_cpu_limit(0.25)
    control.kill()
    control.set_cpu_limit(None)
    control.start()
    assert (read_quota_us(control), control.container().attrs["HostConfig"]["NanoCpus"]) == (-1, 0)
    subprocess.run(["docker", "update", "--cpus=0.5", control.name], check=True)
    assert (control.cpu_limit(), read_quota_us(control)) == (0.5, 50_000)


def test_nano_cpus_that_a_killed_kernel_of_0_9_0_left_is_lifted_and_reused(control: ServiceControl) -> None:
    subprocess.run(["docker", "update", "--cpus=0.3", control.name], check=True)
    control.set_cpu_limit(0.3)
    control._original_limit_file().write_text("0")
    all_cores_us = Engine().read_capacity().cpus * 100_000
    for cpus, quota_us in [(None, all_cores_us), (0.5, 50_000), (None, all_cores_us)]:
        control.set_cpu_limit(cpus)
        assert (control.cpu_limit(), read_quota_us(control)) == (cpus, quota_us)


def test_the_users_quota_above_all_cores_is_restored(control: ServiceControl) -> None:
    quota_us = (Engine().read_capacity().cpus + 1) * 100_000
    control.container().update(cpu_quota=quota_us)
    control.set_cpu_limit(0.5)
    control.set_cpu_limit(None)
    assert read_quota_us(control) == quota_us


def test_the_users_own_cpu_quota_is_restored(control: ServiceControl) -> None:
    control.container().update(cpu_quota=40_000, cpu_period=50_000)
    control.set_cpu_limit(0.5)
    assert read_quota_us(control) == 25_000
    control.set_cpu_limit(None)
    assert (control.cpu_limit(), read_quota_us(control)) == (0.8, 40_000)


def test_a_limit_that_the_engine_ignores_is_noticed(control: ServiceControl, monkeypatch) -> None:
    ignore_in_updates(monkeypatch, "NanoCpus", "CpuQuota")
    with pytest.raises(ClusterError):
        control.set_cpu_limit(0.25)
    assert not control.is_limited_by_labkit()
    wanted = {"LABKIT_NODE_CPUS": "0.5", "LABKIT_NODE_MEMORY": "1g"}
    assert container_limits.list_ignored_limits(wanted, control.container().attrs["HostConfig"]) == list(wanted)

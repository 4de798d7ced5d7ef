"""The same cluster from every provider, for the provider contract tests."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import fix_programs
import pytest
from fix_programs import needs

from labkit.clusters.cluster import Cluster
from labkit.clusters.providers import get_provider
from labkit.clusters.providers.interface import ClusterSpec, Provider

EVERY_PROVIDER = [pytest.param("embedded"), pytest.param("docker", marks=needs("docker"))]


@pytest.fixture(scope="session")
def docker_engine() -> str:
    """Return the PostgreSQL Docker image, for a test marked needs("docker")."""
    return fix_programs.docker()


@pytest.fixture(scope="session")
def python_image(docker_engine: str) -> str:
    """Return the base image of the service's image."""
    assert docker_engine
    return _base("LABKIT_PYTHON_IMAGE", "python:3.13-slim")


@pytest.fixture(scope="session")
def debian_image(docker_engine: str) -> str:
    """Return the base image of the balancers' image."""
    assert docker_engine
    return _base("LABKIT_DEBIAN_IMAGE", "debian:trixie-slim")


def _base(variable: str, default: str) -> str:
    image = os.environ.get(variable) or default
    for command in ("image inspect", "pull"):
        if not subprocess.run(["docker", *command.split(), image], capture_output=True, check=False).returncode:
            return image
    reason = f"docker: there is no image {image}; {variable} names another"
    if os.environ.get("CI"):
        pytest.fail(reason, pytrace=False)
    pytest.skip(reason)


@pytest.fixture(scope="module", params=EVERY_PROVIDER)
def each_provider(request: pytest.FixtureRequest, lab_data: Path) -> Provider:
    """Parametrize a test over every provider that creates its own servers."""
    assert lab_data
    if request.param == "docker":
        request.getfixturevalue("docker_engine")
    return get_provider(request.param)


@pytest.fixture(scope="module")
def each_cluster(each_provider: Provider) -> Iterator[Cluster]:
    """Provide a primary and two replicas for a module. Each test must leave them running and streaming."""
    yield from temporary_cluster(each_provider, "contract")


def temporary_cluster(owner: Provider, prefix: str) -> Iterator[Cluster]:
    """Yield a primary and two replicas to a fixture, and purge them afterwards."""
    name = f"{prefix}-{os.getpid()}"
    yield owner.up(ClusterSpec(name=name))
    owner.down(name, purge=True)


@pytest.fixture
def make_each(each_provider: Provider) -> Iterator[Callable[..., Cluster]]:
    """Yield a factory, as in `make_each(replicas=1)`, for a disposable cluster."""
    name = f"own-{os.getpid()}"

    def make(**spec: object) -> Cluster:
        return each_provider.up(ClusterSpec(**({"name": name} | spec)))  # type: ignore[arg-type]

    yield make
    each_provider.down(name, purge=True)

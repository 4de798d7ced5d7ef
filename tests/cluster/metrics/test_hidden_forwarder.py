"""Docker Desktop's port forwarder, which uses the CPU of WSL2 and is invisible there."""

import os

import pytest
from fixtures.optional_programs import needs

import labkit
from labkit.metrics import sampler

pytestmark = [pytest.mark.before_release, needs("docker"), pytest.mark.usefixtures("docker_engine", "lab_data")]


def measure_cpu(cluster):
    return labkit.load_test(cluster, "insert", rate=20, connections=1, duration_s=1).blocks[-1].host_cpu


def test_others_include_forwarding_only_if_ports_are_published_and_no_proxy_is_visible(make_cluster, monkeypatch):
    name = f"forwarder-{os.getpid()}"
    try:
        cluster = labkit.up(name, replicas=0, provider="docker")
        is_visible = bool(sampler.find_docker_proxies({cluster.primary().port}))
        assert measure_cpu(cluster).others_include_forwarding != is_visible
        monkeypatch.setattr(sampler, "find_docker_proxies", lambda _: [])
        assert measure_cpu(cluster).others_include_forwarding
    finally:
        labkit.down(name, provider="docker", purge=True)
    assert not measure_cpu(make_cluster(replicas=0)).others_include_forwarding

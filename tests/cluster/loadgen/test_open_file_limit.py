"""labkit's programs under a low soft limit on open files, and with descriptors that select() refuses."""

import contextlib
import http.client
import os
import resource
from collections.abc import Iterator
from pathlib import Path

import pytest
from fixtures.http_service import spec_for

from labkit._internal.open_files import raise_open_file_limit
from labkit.clusters.cluster import Cluster
from labkit.clusters.system import processes, server_account
from labkit.clusters.system.worker_pool import WorkerPool
from labkit.clusters.waiting import wait_until
from labkit.loadgen.generator.socket_polling import create_poller
from labkit.loadgen.service import run_service


@pytest.fixture
def _usual_limit() -> Iterator[None]:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, limits[1]))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


pytestmark = pytest.mark.usefixtures("_usual_limit")


@pytest.mark.before_release
def test_service_accepts_more_clients_than_the_inherited_limit(served: Cluster) -> None:
    with run_service(spec_for(served.replicas())) as service, contextlib.ExitStack() as cleanup:
        raise_open_file_limit()
        for _ in range(1100):
            client = http.client.HTTPConnection(service.url.removeprefix("http://"), timeout=60)
            cleanup.callback(client.close)
            client.request("GET", "/user/get/invalid")
            with client.getresponse() as response:
                assert response.status == 400


def test_workers_get_a_higher_limit() -> None:
    with WorkerPool(1) as pool:
        assert pool.submit(resource.getrlimit, resource.RLIMIT_NOFILE).result()[0] > 1024


def test_background_programs_get_a_higher_limit(tmp_path: Path) -> None:
    log = tmp_path / "log"
    processes.launch_detached(["/bin/sh", "-c", "ulimit -n"], server_account.get_current_account(), log, tmp_path)
    assert int(wait_until(log.read_bytes, 60, "the shell's output")) > 1024


def test_waits_accept_descriptors_above_1023(served: Cluster) -> None:
    raise_open_file_limit()
    with contextlib.ExitStack() as cleanup:
        for _ in range(1024):
            cleanup.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        with contextlib.closing(create_poller()) as poller, run_service(spec_for(served.replicas())):
            assert poller.wait(0.001, exact=True) == []

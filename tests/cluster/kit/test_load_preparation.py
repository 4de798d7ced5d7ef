"""The work that is done ahead of a comparison: the workloads' data, and the keys of its logins."""

import psutil
import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from labkit.kit.measuring.scram_keys import add_scram_keys
from labkit.loadgen.dataset import DatasetSpec
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.workloads import create_workload


@pytest.mark.skipif(psycopg.pq.version() < 180000, reason="libpq accepts SCRAM keys from version 18")
def test_scram_keys_alone_log_in_on_every_node(cluster):
    for node in cluster.nodes:
        with psycopg.connect(add_scram_keys(node.own_conninfo("app"), node), password="unused") as connection:
            assert connection.execute("SELECT current_user").fetchone() == ("labkit_app",)


@pytest.mark.parametrize("change", [{"password": "wrong"}, {"user": "nobody"}, {"user": "pg_monitor"}])
def test_no_scram_keys_are_added_for_a_login_that_would_fail(cluster, change):
    node = cluster.primary()
    conninfo = make_conninfo(node.own_conninfo("app"), **change)
    assert add_scram_keys(conninfo, node) == conninfo


def test_closing_the_generators_abandons_their_preloading():
    with GeneratorPool(wait=False) as generators:
        generators.preload([create_workload("get-user", DatasetSpec(users=100_000_000))])
    (preloading,) = generators._preloading
    assert preloading.cancelled() or preloading.exception() is not None
    assert [psutil.pid_exists(pid) for pid in generators.pids] == [False]

"""`labkit replicas`, `logs` and `psql`. test_provider_contract.py checks the underlying calls on every provider."""

import re
from collections.abc import Callable

import pytest
from click.testing import Result
from fixtures.command_line import invoke, shell

from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.interface import Provider
from labkit.errors import ClusterError

Command = Callable[..., Result]


@pytest.fixture(scope="module")
def each_provider() -> Provider:
    return EmbeddedProvider()


@pytest.fixture
def labkit(each_provider: Provider, each_cluster: Cluster) -> Command:
    """Run a labkit command on the module's cluster."""

    def run(*words: str) -> Result:
        return invoke(*words, "--provider", each_provider.name, "--name", each_cluster.name)

    return run


def test_replicas_stop_leaves_the_primary_alone_and_up_brings_them_back(labkit: Command, each_cluster: Cluster) -> None:
    assert labkit("replicas", "stop").exit_code == 0
    assert each_cluster.roles() == {"pg1": "primary", "pg2": None, "pg3": None}
    assert labkit("up", "--replicas", "2").exit_code == 0
    assert each_cluster.roles() == {"pg1": "primary", "pg2": "replica", "pg3": "replica"}


def test_a_rebuilt_replica_streams_again_from_a_fresh_slot(labkit: Command, each_cluster: Cluster) -> None:
    done = labkit("replicas", "rebuild", "pg3")
    assert (done.exit_code, re.findall(r"pg\d", done.stdout)) == (0, ["pg3", "pg1"]), done.stderr
    each_cluster.wait_streaming(30)
    refused = labkit("replicas", "rebuild", "pg1")
    assert refused.exit_code == 2
    assert "primary itself" in refused.stderr


def test_replicas_clean_deletes_nothing_without_purge(labkit: Command, each_cluster: Cluster) -> None:
    refused = labkit("replicas", "clean")
    assert refused.exit_code == 2
    assert re.search("pg2, pg3.*--purge", refused.stderr)
    each_cluster.wait_streaming(5)


def test_logs_prints_the_server_log_and_rejects_an_unknown_node(labkit: Command) -> None:
    assert "database system is ready to accept" in labkit("logs", "pg1", "-n", "10000").stdout
    assert "there are pg1, pg2, pg3" in labkit("logs", "pg9").stderr


def test_terminal_escapes_in_a_server_log_are_escaped(labkit: Command, each_cluster: Cluster) -> None:
    node = each_cluster.node("pg1")
    with pytest.raises(ClusterError):
        node.connect("app", dbname="\x1b]0;title\x07")
    for text in (labkit("logs", "pg1").stdout, str(ClusterError("failed", log_tail=node.control.log_tail(50)))):
        assert (r"\x1b]0;title\x07" in text, "\x1b" in text) == (True, False)


def test_psql_queries_the_node_and_propagates_its_exit_code(each_cluster: Cluster) -> None:
    psql = ("psql", "--name", each_cluster.name, "pg2", "-XAtc")
    asked = shell(*psql, "SELECT pg_is_in_recovery(), current_setting('cluster_name')", "-c", "SELECT nonsense")
    assert (asked.stdout, asked.returncode) == ("t|pg2\n", 1), asked.stderr
    other_database = shell(*psql, "SELECT current_database(), current_setting('cluster_name')", "-d", "template1")
    assert (other_database.stdout, other_database.returncode) == ("template1|pg2\n", 0), other_database.stderr

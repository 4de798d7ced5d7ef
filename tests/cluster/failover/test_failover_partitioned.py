"""A failover treats partitioned nodes as unresponsive. Only without fencing do they keep serving their clients."""

import pytest

from labkit._internal.number_formatting import MIB
from labkit.failover import Policy, Refused, entry_points

pytestmark = pytest.mark.usefixtures("small_clusters")
INSERT = "INSERT INTO written DEFAULT VALUES"
WRITE_2_MIB = f"SELECT pg_logical_emit_message(true, 'test', repeat('x', {2 * MIB}))"


def partition_primary(cluster):
    cluster.primary().sql("CREATE TABLE written (id serial)")
    cluster.wait_for_catchup()
    cluster.partition(cluster.primary())
    return cluster.nodes


def commit(node, statement):
    with node.session() as session:
        session.execute("SET synchronous_commit = local")
        session.execute(statement)


@pytest.fixture
def commit_after_each_step(monkeypatch):
    """Commit on a node after each step of a failover, if it serves. The returned dict shows at which steps it did."""

    def install(node, statement):
        has_served = {}

        def on_step(kind, **_):
            has_served[kind] = node.control.running() and not node.is_frozen()
            if has_served[kind]:
                commit(node, statement)

        monkeypatch.setattr(entry_points, "_log_step", on_step)
        return has_served

    return install


def test_unfenced_primary_keeps_serving_so_the_loss_is_unknown(own_cluster, commit_after_each_step, caplog):
    pg1, pg2, pg3 = partition_primary(own_cluster)
    own_cluster.partition(pg3)
    has_served = commit_after_each_step(pg1, INSERT)
    assert own_cluster.failover(fence=False) is pg2
    assert own_cluster.roles() == {"pg1": "primary", "pg2": "primary", "pg3": "replica"}
    assert len(pg1.sql("TABLE written")) == len(has_served) > 5
    assert own_cluster.lost_commits is None
    assert any("pg1" in record.getMessage() for record in caplog.records if record.levelname == "WARNING")


def test_every_lost_commit_is_counted_after_a_manual_promotion(make_cluster, commit_after_each_step):
    cluster = make_cluster(replicas=1)
    pg1, pg2 = partition_primary(cluster)
    pg2.sql("SELECT pg_promote()")
    commit(pg1, INSERT)
    has_served = commit_after_each_step(pg1, INSERT)
    assert cluster.failover(old=pg1) is pg2
    assert cluster.lost_commits == 1 + sum(has_served.values())


def test_loss_limit_never_leaves_the_cluster_without_a_primary(make_cluster, commit_after_each_step):
    cluster = make_cluster(replicas=1)
    pg1, pg2 = partition_primary(cluster)
    commit(pg1, WRITE_2_MIB)
    with pytest.raises(Refused):
        entry_points.fail_over(cluster, "", "", Policy(max_lag_bytes=MIB), None)
    assert cluster.roles() == {"pg1": "primary", "pg2": "replica"}
    commit_after_each_step(pg1, WRITE_2_MIB)
    assert entry_points.fail_over(cluster, "", "", Policy(max_lag_bytes=3 * MIB), None) is pg2


def test_fencing_a_replica_with_an_incomplete_log_is_reported(own_cluster, caplog):
    pg1, pg2, pg3 = own_cluster.nodes
    own_cluster.wait_for_catchup()
    own_cluster.partition(pg3)
    pg3.sql("ALTER SYSTEM SET work_mem = '5MB'")
    pg1.kill()
    assert own_cluster.failover() is pg2
    assert not pg3.control.running()
    assert "the log of pg3 may be incomplete" in caplog.text

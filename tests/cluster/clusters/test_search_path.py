"""labkit's own sessions ignore the user's search_path, and the sessions that run the user's SQL honour it."""

import pytest

import labkit
from labkit.cli.cluster_status import read_cluster_status
from labkit.clusters.queries.connection_reuse import reuse_connections

pytestmark = pytest.mark.usefixtures("small_clusters")
SHADOW_CATALOG = """
CREATE SCHEMA shop; CREATE TABLE shop.orders AS SELECT 7 AS n;
CREATE FUNCTION shop.pg_is_in_recovery() RETURNS bool LANGUAGE plpgsql AS $$BEGIN RAISE 'shadow called'; END$$;
CREATE FUNCTION shop.current_setting(text) RETURNS text LANGUAGE plpgsql AS $$BEGIN RAISE 'shadow called'; END$$;
ALTER ROLE labkit_admin SET search_path = shop, pg_catalog"""


def test_samplers_status_and_failover_call_no_function_of_the_user(own_cluster):
    old = own_cluster.primary()
    old.sql(SHADOW_CATALOG)
    own_cluster.wait_for_catchup()
    own_cluster.synchronous("ANY", 1)
    assert [node["role"] for node in read_cluster_status(own_cluster)["nodes"]] == ["primary", "replica", "replica"]
    run = labkit.load_test(own_cluster, "SELECT 1", rate=20, duration_s=1, sample={"orders": "SELECT n FROM orders"})
    assert run.record.configured["pg1"].settings["search_path"].value == "shop, pg_catalog"
    old.kill()
    new = own_cluster.failover()
    own_cluster.rejoin(old)
    assert [len(node.log("shadow called")) for node in own_cluster.nodes] == [0, 0, 0]

    with reuse_connections():
        assert new.settings(["search_path"]) == {"search_path": "shop, pg_catalog"}
        with new.session() as connection:
            assert connection.execute("SELECT n FROM orders").fetchone() == (7,)
        assert new.role() == "primary"
    with pytest.raises(labkit.ClusterError, match="shadow called"):
        new.sql("SELECT pg_is_in_recovery()")

"""The kit on a database in SQL_ASCII, which initdb creates under the C locale."""

import pytest

import labkit
from labkit.clusters import sql
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError

TOWN = "Z\u00fcrich"


def test_sql_loads_failover_and_audit_work_in_sql_ascii(make_cluster):
    cluster = make_cluster(replicas=1)
    old = cluster.primary()
    with old.connect(dbname="postgres") as connection:
        connection.execute("DROP DATABASE labkit WITH (FORCE)")
        connection.execute("CREATE DATABASE labkit TEMPLATE template0 ENCODING 'SQL_ASCII' LOCALE 'C'")
    with old.session() as connection:
        sql.grant_default_privileges(connection)
    wait_until(lambda: cluster.lag()[0].lag_bytes == 0, 30, "the new database on the replica")
    cluster.synchronous("ANY", 1)

    assert old.sql(f"SELECT '{TOWN}' AS town").town[0] == TOWN
    latin1 = r"SELECT E'Z\xfcrich' AS town"
    with pytest.raises(ClusterError, match="SET client_encoding"):
        old.sql(latin1)
    assert old.sql(f"SET client_encoding = 'SQL_ASCII'; {latin1}").town[0] == TOWN.encode("latin1")

    reads = labkit.load_test(cluster, f"{latin1}, '{TOWN}'", vus=1, think_s=0.02, duration_s=0.5, warmup_s=0)
    assert reads.table().errors.sum() == 0
    writes = labkit.load_test(cluster, "insert", vus=1, think_s=0.02, duration_s=0.5, warmup_s=0)
    old.kill()
    audit = labkit.audit(writes, on=cluster.failover())
    assert audit.acknowledged > 0
    assert audit.lost == 0

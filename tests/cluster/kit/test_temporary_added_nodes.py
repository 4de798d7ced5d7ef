"""Nodes that a test adds to a temporary cluster, with faults, snapshot and reset."""

from pathlib import Path
from typing import Any

import psutil
import psycopg
import pytest
from fixtures.clusters import data_in, folder_for_servers, in_memory

import labkit
from labkit import ClusterError, Node, TemporaryCluster
from labkit.clusters.waiting import wait_until

NODE_NAME = "SHOW cluster_name"


def query(url: str, statement: str) -> Any:
    with psycopg.connect(url, autocommit=True, connect_timeout=20) as connection:
        return connection.execute(statement.encode()).fetchall()[0][0]


def back_up(node: Node, source: Node, *options: str) -> None:
    conninfo = source.conninfo("replication")
    node.run("pg_basebackup", "-d", conninfo, "-D", node.data_directory, "-c", "fast", "--no-sync", *options)


def restore_dropped_table(cluster: TemporaryCluster) -> Node:
    primary, restored, archive = cluster.primary(), cluster.add_node("restored"), cluster.directory("archive")
    assert not list(archive.iterdir())
    primary.configure({"archive_command": f"cp %p {archive}/%f"})
    back_up(restored, primary)
    primary.sql("CREATE TABLE orders AS SELECT generate_series(1, 100) AS id")
    target = primary.sql("SELECT now()::text AS time").time[0]
    primary.sql("DROP TABLE orders")
    cluster.wait_for_archive()
    settings = {"restore_command": f"cp {archive}/%f %p", "recovery_target_time": target}
    restored.start(signal="recovery", settings=settings)
    assert query(restored.url_for("admin"), "SELECT count(*) FROM orders") == 100
    return restored


def test_added_nodes_take_part_in_faults_snapshots_and_resets() -> None:
    settings = {"archive_mode": "on", "wal_level": "logical"}
    with (
        folder_for_servers(in_memory()) as data,
        data_in(data),
        labkit.cluster(replicas=1, settings=settings) as cluster,
    ):
        (primary, replica), url = cluster.nodes, cluster.url
        folder, replica_url = primary.data_directory.parent.parent, replica.url
        with psycopg.connect(url) as connection:
            added, subscriber = cluster.add_node("pg3"), cluster.add_node("subscriber", initdb=True)
            connection.execute("SELECT 1")  # adding a node closes no connection
        back_up(added, primary, "-R", "-C", "-S", "pg3")
        added.start()
        replica.repoint(added)
        for node in (primary, subscriber):
            with psycopg.connect(node.url) as connection:
                connection.execute("CREATE TABLE notes (id int PRIMARY KEY)")
        primary.sql("CREATE PUBLICATION notes FOR TABLE notes")
        subscriber.sql(f"CREATE SUBSCRIPTION notes CONNECTION '{primary.conninfo()}' PUBLICATION notes")
        with pytest.raises(ClusterError, match="no replica"):
            cluster.partition(subscriber)
        cluster.snapshot()

        restored = restore_dropped_table(cluster)
        assert query(url, NODE_NAME) == "pg1"  # although the restored server is on a newer timeline
        cluster.remove_node(subscriber)
        cluster.remove_node(replica)
        cluster.add_node("pg2")
        cluster.partition(added)
        primary.sql("INSERT INTO notes VALUES (1)")
        cluster.wait_for_archive()
        assert query(added.url, "SELECT count(*) FROM notes") == 0
        cluster.heal()
        cluster.delay(added, 1)
        cluster.wait_for_catchup()
        primary.kill()
        assert cluster.failover() is added
        assert query(url, NODE_NAME) == "pg3"

        cluster.reset()
        assert cluster.nodes == [primary, replica, added, subscriber]
        assert (query(url, NODE_NAME), query(replica_url, NODE_NAME)) == ("pg1", "pg2")
        assert query(added.url_for("admin"), "SELECT application_name FROM pg_stat_replication") == "pg2"
        primary.sql("INSERT INTO notes VALUES (2)")
        wait_until(lambda: query(subscriber.url, "SELECT sum(id) FROM notes") == 2, 60, "the row to arrive")
        restore_dropped_table(cluster)
        with pytest.raises(ClusterError, match="has been removed"):
            restored.sql("SELECT 1")
    assert not [p for p in psutil.process_iter(["cwd"]) if Path(p.info["cwd"] or "/").is_relative_to(folder)]
    assert not folder.exists()

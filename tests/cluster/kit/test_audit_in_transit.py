"""An audit on a replica or a subscriber of a live primary does not call rows lost that are still on their way."""

import pytest

import labkit
from labkit.kit import rows_in_transit

pytestmark = pytest.mark.usefixtures("small_clusters")
BRIEF = {"rate": 100, "connections": 2, "duration_s": 0.5, "warmup_s": 0}


def test_audit_waits_for_a_distant_replica_and_warns_about_a_partitioned_one(make_cluster, monkeypatch):
    cluster = make_cluster(replicas=1)
    (replica,) = cluster.replicas()
    cluster.delay(replica, 2000)
    assert labkit.audit(labkit.load_test(cluster, "insert", **BRIEF), on=replica).passed

    cluster.partition(replica)
    monkeypatch.setattr(rows_in_transit, "_ARRIVAL_TIMEOUT_S", 0.2)
    run = labkit.load_test(cluster, "insert", **BRIEF)
    behind = labkit.audit(run, on=replica)
    assert behind.lost == behind.acknowledged > 0
    assert behind.warnings

    cluster.primary().kill()
    final = labkit.audit(run, on=replica)
    assert (final.lost, final.warnings) == (behind.lost, ())


def test_audit_reads_a_subscriber_with_and_without_its_publisher(make_cluster):
    cluster = make_cluster(replicas=0, settings={"wal_level": "logical"})
    primary, subscriber = cluster.primary(), cluster.add_node("subscriber", initdb=True)
    run = labkit.load_test(cluster, "insert", **BRIEF)
    subscriber.sql("CREATE TABLE labkit_inserts (load text, key bigint, payload text)")
    primary.sql("CREATE PUBLICATION p FOR TABLE labkit_inserts")
    subscriber.sql(f"CREATE SUBSCRIPTION s CONNECTION '{primary.conninfo()}' PUBLICATION p")
    assert labkit.audit(run, on=subscriber).passed

    primary.kill()
    subscriber.sql("DELETE FROM labkit_inserts WHERE key = (SELECT min(key) FROM labkit_inserts)")
    assert labkit.audit(run, on=subscriber).lost == 1

"""Cascades, delayed replicas, logical subscribers and other standalone nodes are healthy states of a cluster."""

import time
from unittest.mock import patch

import pytest
from matplotlib import pyplot

import labkit
from labkit import frames
from labkit.analysis.frames import node_outages
from labkit.analysis.html_charts.over_time import over_time
from labkit.cli.cluster_status import read_cluster_status, read_status_to_print
from labkit.cli.cluster_status_text import format_cluster_status
from labkit.clusters import sql
from labkit.clusters.logs import node_log
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, Declined


def list_slots(node):
    with node.session() as connection:
        return sql.list_physical_slots(connection)


def get_lag(cluster, name):
    return next(lag for lag in cluster.lag() if lag.name == name)


def read_status(cluster, *keys):
    status = read_cluster_status(cluster)
    assert status["problem"] is None
    return [tuple(node[key] for key in keys) for node in status["nodes"]]


def commit(node, statement):
    """Run a statement, and return the monotonic times between which it committed."""
    began_s = time.monotonic()
    node.sql(statement)
    return began_s, time.monotonic()


def assert_lag(cluster, name, applied_lsn, committed_s):
    """Check a stalled node's lag against the primary's LSN and the time of the first commit that the node lacks."""
    before_lsn, before_s = cluster.primary().lsn().written, time.monotonic()
    lag = get_lag(cluster, name)
    assert before_lsn - applied_lsn <= lag.lag_bytes <= cluster.primary().lsn().written - applied_lsn
    assert before_s - committed_s[1] <= lag.lag_s <= time.monotonic() - committed_s[0]
    return lag


def assert_sampled_lag(run, name, earlier, later):
    """Check that the last sample of a stalled node lies between two readings of `lag()`."""
    samples = run.table("samples")
    last = samples[samples.node == name].sort_values("t_ns").groupby("metric", observed=True).value.last()
    assert earlier.lag_bytes <= last.lag_bytes <= later.lag_bytes
    assert 0 < last.lag_s <= later.lag_s


@pytest.mark.usefixtures("small_clusters")
def test_a_cascade_is_healthy_and_lags_behind_the_primary(make_cluster):
    cluster = make_cluster(replicas=3)
    primary, middle, inner, leaf = cluster.nodes
    primary.sql("SELECT pg_create_physical_replication_slot('users_own', true)")
    inner.repoint(middle)
    leaf.repoint(inner)
    assert [list_slots(node) for node in cluster.nodes] == [["pg2", "users_own"], ["pg3"], ["pg4"], []]
    for upstream in (leaf, middle):
        with pytest.raises(ClusterError, match=r"cycle|itself"):
            middle.repoint(upstream)
    middle.configure({"recovery_min_apply_delay": "1h"})
    labkit.up(cluster.name, replicas=3)
    assert read_status(cluster, "upstream", "apply_delay_s") == [(None, None), ("pg1", 3600), ("pg2", 0), ("pg3", 0)]
    middle.configure({"recovery_min_apply_delay": None})

    for wait in (True, False):
        with pytest.raises(BadInput, match="pg3, pg4"):
            cluster.synchronous("ANY", 2, wait=wait)
    assert cluster.synchronous("FIRST", 1) == {"pg2": "sync", "pg3": "async", "pg4": "async"}
    cluster.synchronous("off")
    with pytest.raises(Declined, match="streams from pg2"):
        labkit.quorum_commit(labkit.QuorumCommit(cluster=cluster.name, replicas=3))

    with labkit.background_load(cluster, "SELECT 1", rate=20, sample_interval_s=0.2) as load:
        cluster.wait_for_catchup()
        middle.stop()
        committed_s = commit(primary, "CREATE TABLE missing AS SELECT 1")
        cluster.wait_for_catchup(5)  # No replica can get the table, so none is awaited.
        time.sleep(1)
        earlier = assert_lag(cluster, "pg4", leaf.lsn().replayed, committed_s)
    assert_sampled_lag(load.run, "pg4", earlier, get_lag(cluster, "pg4"))

    inner.repoint(primary)
    middle.start()
    assert list_slots(middle) == []
    cluster.wait_for_catchup()
    assert len(leaf.sql("TABLE missing")) == 1


def list_subscription_errors(cluster):
    status = read_status_to_print(cluster, with_notes=True)
    assert status["problem"] is None
    return [line for line in format_cluster_status([status]) if "subscription " in line]


def test_a_subscriber_lags_from_a_conflict_on_and_is_never_a_primary(make_configured_cluster):
    cluster = make_configured_cluster(
        replicas=0, settings={"wal_level": "logical", "wal_retrieve_retry_interval": "200ms"}
    )
    primary, subscriber = cluster.primary(), cluster.add_node("subscriber", initdb=True)
    cluster.add_node("empty")
    for table in ("healthy", "notes"):
        for node in (primary, subscriber):
            node.sql(f"CREATE TABLE {table} (id int PRIMARY KEY)")
        primary.sql(f"CREATE PUBLICATION {table} FOR TABLE {table}")
        options = f"PUBLICATION {table} WITH (copy_data = false)"
        subscriber.sql(f"CREATE SUBSCRIPTION {table} CONNECTION '{primary.conninfo()}' {options}")
    primary.sql("INSERT INTO notes VALUES (1)")
    wait_until(lambda: get_lag(cluster, "subscriber").lag_bytes == 0, 60, "the subscriber to catch up")
    assert set(read_status(cluster, "name", "role", "kind", "upstream")) == {
        ("pg1", "primary", "member", None),
        ("subscriber", "subscriber", "subscriber", "pg1"),
        ("empty", None, "standalone", None),
    }

    script = "INSERT INTO healthy VALUES (-1) ON CONFLICT DO NOTHING"
    with labkit.background_load(cluster, script, on=subscriber, rate=20, sample_interval_s=0.2) as load:
        subscriber.sql("INSERT INTO notes VALUES (2)")
        committed_s = commit(primary, "INSERT INTO notes VALUES (2)")
        time.sleep(1)
        earlier = get_lag(cluster, "subscriber")
        assert earlier.lag_bytes > 0
        assert 1 <= earlier.lag_s <= time.monotonic() - committed_s[0]
    assert_sampled_lag(load.run, "subscriber", earlier, get_lag(cluster, "subscriber"))
    assert (len(primary.sql("TABLE healthy")), len(subscriber.sql("TABLE healthy"))) == (0, 1)
    roles = load.run.resources().groupby("node").role.agg(set).to_dict()
    assert roles == {"pg1": {"primary"}, "subscriber": {"subscriber"}, "empty": {"down"}}
    assert not node_outages.find_outages(load.run)

    subscriber.configure({"wal_retrieve_retry_interval": "200ms"})
    with pytest.raises(ClusterError):
        subscriber.sql("SELECT 1 / 0")
    (line,) = wait_until(lambda: list_subscription_errors(cluster), 30, "the subscription's error")
    assert '"notes"' in line
    assert "duplicate key" in line or "insert_exists" in line  # the latter since PostgreSQL 18
    with patch.object(node_log, "read_raw_tail") as read_log:
        assert "notes" not in read_status_to_print(cluster, with_notes=False)
    read_log.assert_not_called()
    subscriber.sql("ALTER SUBSCRIPTION notes DISABLE")
    assert list_subscription_errors(cluster) == []
    subscriber.sql("ALTER SUBSCRIPTION notes ENABLE")
    subscriber.sql(f"ALTER SUBSCRIPTION healthy CONNECTION '{primary.conninfo()} dbname=hunter22 password=hunter22'")
    subscriber.sql("DELETE FROM notes WHERE id = 2")
    wait_until(lambda: len(subscriber.sql("TABLE notes")) == 2, 30, "the repaired subscription")
    (line,) = wait_until(lambda: list_subscription_errors(cluster), 30, "the refused login")
    assert '"healthy"' in line
    assert "could not connect" in line
    assert "hunter22" not in line

    subscriber.stop()
    query = "SELECT min(confirmed_flush_lsn - '0/0') AS lsn FROM pg_replication_slots HAVING NOT bool_or(active)"
    (confirmed_lsn,) = wait_until(lambda: list(primary.sql(query).lsn), 30, "the slots to be released")
    before_lsn, lag = primary.lsn().written, get_lag(cluster, "subscriber")
    assert before_lsn <= confirmed_lsn + lag.lag_bytes <= primary.lsn().written
    assert lag.state == "disconnected"


def test_an_external_subscriber_is_in_lag_status_and_plots_under_the_name_of_its_slot(make_configured_cluster):
    cluster = make_configured_cluster(replicas=0, settings={"wal_level": "logical", "synchronous_commit": "on"})
    primary = cluster.primary()
    assert cluster.lag() == []
    lsn = int(primary.sql("SELECT lsn - '0/0' AS n FROM pg_create_logical_replication_slot('far', 'pgoutput')").n[0])
    earlier = assert_lag(cluster, "slot far", lsn, commit(primary, "CREATE TABLE missing AS SELECT 1"))
    run = labkit.load_test(cluster, "SELECT 1", rate=20, duration_s=1, warmup_s=0, sample_interval_s=0.2)
    status = read_cluster_status(cluster)
    (later,) = status["external_subscribers"]
    assert (later["name"], later["state"], status["problem"]) == ("slot far", "disconnected", None)
    assert any("slot far" in line and f"{later['lag_bytes']:,}" in line for line in format_cluster_status([status]))
    figure = run.plot("lag")
    pyplot.close(figure)
    assert [line.get_label() for line in figure.axes[0].lines] == ["slot far"]
    assert run.resources().query("node == 'slot far'").lag_bytes.between(earlier.lag_bytes, later["lag_bytes"]).all()
    assert "slot far" in over_time(run).html()


@pytest.mark.parametrize("login", [{}, {"dbname": "postgres"}], ids=["own database", "other database"])
def test_a_subscriber_has_unknown_lag_until_its_table_copy_succeeds(make_configured_cluster, caplog, login):
    cluster = make_configured_cluster(replicas=0, settings={"wal_level": "logical"})
    primary, subscriber = cluster.primary(), cluster.add_node("subscriber", initdb=True)
    subscriber.configure({"wal_retrieve_retry_interval": "200ms"})
    create_table = "CREATE TABLE notes (id int PRIMARY KEY); INSERT INTO notes VALUES (1)"
    primary.sql(f"{create_table}; CREATE PUBLICATION notes FOR TABLE notes")
    with subscriber.session(**login) as connection:
        connection.execute(create_table)
        connection.execute(f"CREATE SUBSCRIPTION notes CONNECTION '{primary.conninfo()}' PUBLICATION notes")
        wait_until(lambda: get_lag(cluster, "subscriber").state == "copying", 30, "the apply worker")
        status = read_cluster_status(cluster)["nodes"][1]
        assert (status["replication"], status["lag_bytes"], status["lag_s"]) == ("copying", None, None)
        cluster.wait_for_catchup()
        assert "copy of public.notes" in caplog.text
        run = labkit.load_test(cluster, "SELECT 1", rate=20, duration_s=0.5, warmup_s=0)
        assert frames.resources(run).query("metric in ('lag_s', 'lag_bytes')").empty
        assert "copy of public.notes" in run.record.not_measured["subscriber"]["lag_s"]
        (line,) = wait_until(lambda: list_subscription_errors(cluster), 30, "the table copy's error")
        assert "duplicate key" in line
        connection.execute("DELETE FROM notes")
    wait_until(lambda: get_lag(cluster, "subscriber").lag_s == 0, 60, "the table copy")
    assert read_status(cluster, "replication")[1] == ("streaming",)
    assert list_subscription_errors(cluster) == []

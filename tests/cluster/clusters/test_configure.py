"""`Node.configure` is all or nothing, and a paused or delayed replica is reported instead of waited for."""

import datetime as dt
import warnings
from concurrent.futures import ThreadPoolExecutor

import pytest
from fixtures.clusters import MakeCluster
from psycopg.conninfo import conninfo_to_dict

import labkit
from labkit.cli.cluster_status import read_cluster_status
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, WaitTimeout


def read_state(node: Node) -> tuple[object, ...]:
    """Return postgresql.auto.conf and the values that a new session gets."""
    with node.session() as connection:
        query = "SELECT pg_read_file('postgresql.auto.conf'), array_agg(setting ORDER BY name) FROM pg_settings"
        return connection.execute(query).fetchall()[0]


@pytest.mark.quick
def test_failed_configure_names_every_problem_and_changes_nothing(cluster: Cluster) -> None:
    node = cluster.node("pg2")
    before, started = read_state(node), node.sql("SELECT pg_postmaster_start_time()").iloc[0, 0]
    bad = {
        "max_wal_size": "3gb",
        "Port": 1234,
        "hba_file": "/nowhere",
        "listen_addresses": "*",
        "block_size": 4096,
        "wrok_mem": "1MB",
        "shared_bufers": None,
        "search_path": {"a": 1},
    }
    for restart in (False, True):
        with pytest.raises(ClusterError) as refused:
            node.configure({"work_mem": "1MB", **bad, "jit": False}, restart=restart)
        assert [name for name in bad if f"- {name.lower()} " not in str(refused.value)] == []
    for settings in ({"session_preload_libraries": ["no_such_library"]}, {"max_connections": 20}):
        with pytest.raises(ClusterError, match=r"no_such_library|max_connections = \d+"):
            node.configure({"work_mem": "1MB", **settings}, restart="max_connections" in settings)
    with pytest.raises(ClusterError, match="hot_standby"):
        node.configure({"hot_standby": False}, restart=True)
    with pytest.raises(BadInput):
        node.configure("work_mem = 1MB")
    wait_until(lambda: read_state(node) == before, 20, "the earlier settings")
    assert node.sql("SELECT pg_postmaster_start_time()").iloc[0, 0] == started


@pytest.mark.usefixtures("small_clusters")
def test_python_values_interrupts_and_overriding_files(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = make_cluster(replicas=0).primary()
    before = read_state(node)
    for owner, step in ((sql, "reload_configuration"), (node, "start"), (node, "_wait_ready")):
        with monkeypatch.context() as patch:

            def interrupt(*_: object) -> None:
                patch.undo()
                raise KeyboardInterrupt

            patch.setattr(owner, step, interrupt)
            with pytest.raises(KeyboardInterrupt):
                node.configure({"work_mem": "1MB", "shared_buffers": "17MB"}, restart=True)
        assert read_state(node) == before

    given = {"Enable_SeqScan": False, "search_path": ["$user", "a, b"], "DateStyle": ("ISO", "DMY")}
    node.configure(given | {"lock_timeout": dt.timedelta(minutes=2), "port": node.port})
    shown = {"Enable_SeqScan": "off", "search_path": '"$user", "a, b"', "datestyle": "ISO, DMY", "lock_timeout": "2min"}
    wait_until(lambda: node.settings(shown) == shown, 20, "the reload")

    node.sql("ALTER ROLE labkit_app SET work_mem = '2MB'")
    with pytest.warns(UserWarning, match="labkit_app"):
        node.configure({"work_mem": "3MB"})

    node.control.write_file("postgresql.auto.conf", "wrok_mem = '1MB'\n", append=True)
    before = read_state(node)
    with pytest.raises(ClusterError, match="wrok_mem"):
        node.configure({"work_mem": "5MB"})
    assert read_state(node) == before


@pytest.mark.usefixtures("small_clusters")
def test_replay_paused_by_configure_is_reported_with_its_cause(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(replicas=1)
    primary, replica = cluster.nodes
    original = primary.settings(["max_connections", "max_prepared_transactions"])
    higher = {name: int(value) + 5 for name, value in original.items()}
    cause = " and ".join(f"{name} = {value}" for name, value in higher.items())
    with pytest.warns(UserWarning, match=f"pg2: .*{cause}"):
        primary.configure(higher, restart=True)
    with pytest.raises(WaitTimeout, match=cause):
        cluster._wait_for_undelayed_replicas(3600, required=["pg2"])
    assert replica.sql("SELECT pg_get_wal_replay_pause_state()").iloc[0, 0] == "paused"
    status = read_cluster_status(cluster)
    assert cause in status["problem"]
    assert [node["replay_paused"] for node in status["nodes"]] == [False, True]
    run = labkit.load_test(cluster, "SELECT 1", on="replicas", vus=1, duration_s=0.5, warmup_s=0)
    assert any(cause in warning for warning in run.warnings)

    with warnings.catch_warnings(action="error"):
        replica.configure(higher, restart=True)
        cluster.wait_for_catchup(60)
        assert cluster._find_paused_replicas() == {}
        for node in cluster.nodes:  # Lowering works if the primary goes first.
            node.configure(dict.fromkeys(higher), restart=True)
    assert replica.settings(original) == original


@pytest.mark.usefixtures("small_clusters")
def test_seed_skips_delayed_and_paused_replicas(own_cluster: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    _, delayed, paused = own_cluster.nodes
    delayed.configure({"recovery_min_apply_delay": "1h"})
    paused.sql("SELECT pg_wal_replay_pause()")
    for _ in range(2):  # The second call finds the rows already there.
        caplog.clear()
        labkit.seed(own_cluster, users=100)
        assert "recovery_min_apply_delay" in caplog.text
        assert "pg_wal_replay_pause" in caplog.text
    with pytest.raises(BadInput, match=r"(?s)pg2.*recovery_min_apply_delay.*pg3.*paused"):
        labkit.load_test(own_cluster, "get-user", on="all", vus=3, duration_s=0.5)
    paused.sql("SELECT pg_wal_replay_resume()")
    labkit.seed(own_cluster, users=100)
    assert paused.sql("SELECT count(*) FROM users").iloc[0, 0] == 100
    with pytest.raises(WaitTimeout, match="recovery_min_apply_delay"):
        own_cluster._wait_for_undelayed_replicas(600, required=["pg2"])

    caplog.clear()
    with ThreadPoolExecutor() as pool:  # wait_for_catchup keeps waiting, because the user may remove the cause
        waiting = pool.submit(own_cluster.wait_for_catchup)
        wait_until(lambda: "recovery_min_apply_delay" in caplog.text, 30, "the cause to be logged")
        delayed.configure({"recovery_min_apply_delay": None})
        waiting.result()


def test_users_are_accepted_by_role_name_and_unknown_ones_are_refused(cluster: Cluster) -> None:
    node = cluster.primary()
    for method in (node.conninfo, node._own_conninfo, node.url_for):
        assert method("labkit_app") == method("app")
    assert conninfo_to_dict(node.conninfo("labkit_replication"))["user"] == "labkit_replication"
    with node.connect("labkit_app") as connection:
        assert connection.execute("SELECT current_user").fetchone() == ("labkit_app",)
    for method in (node.conninfo, node._own_conninfo, node.url_for, node.connect):
        with pytest.raises(BadInput, match="app, admin, replication"):
            method("postgres")

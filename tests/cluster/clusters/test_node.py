"""Node and Cluster on real servers: all state is queried from the server, and none is cached."""

import asyncio
import re

import psycopg
import pytest
from fixtures.clusters import MakeCluster, paused

from labkit._internal.lsn import format_lsn
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, WaitTimeout
from labkit.failover import rejoining
from labkit.loadgen.service.asyncpg_connect import connect, conninfo_to_dsn
from labkit.managers.failure_detector import FailureDetector

pytestmark = pytest.mark.usefixtures("small_clusters")


def test_each_user_connects_with_its_role_database_and_application_name(cluster: Cluster) -> None:
    node = cluster.primary()
    for user, role in (("app", "labkit_app"), ("admin", "labkit_admin")):
        with node.connect(user) as connection:  # type: ignore[arg-type]
            row = connection.execute("SELECT current_user, current_database(), current_setting('application_name')")
            assert row.fetchone() == (role, "labkit", "labkit")
            assert connection.autocommit
    with psycopg.connect(node.conninfo("replication", replication="true"), autocommit=True) as connection:
        assert connection.execute("IDENTIFY_SYSTEM").fetchone() is not None


def test_environment_variables_of_libpq_do_not_redirect_connections(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"PGHOST": "nowhere", "PGPORT": "1", "PGUSER": "x", "PGSSLMODE": "require"}.items():
        monkeypatch.setenv(name, value)
    assert cluster.primary().role() == "primary"


def test_lsn_reports_write_receive_and_replay_positions(cluster: Cluster) -> None:
    before = cluster.primary().lsn()
    with cluster.primary().connect() as connection:
        connection.execute("SELECT pg_logical_emit_message(true, 'test', repeat('x', 100000))")
    cluster.wait_for_catchup(20)
    after = cluster.primary().lsn()
    assert after.role == "primary"
    assert after.received is after.replayed is None
    assert after.written is not None
    assert before.written is not None
    assert after.written - before.written >= 100_000
    for node in cluster.replicas():
        position = node.lsn()
        assert position.role == "replica"
        assert position.written is position.flushed is None
        assert (position.replayed or 0) >= before.written + 100_000
        assert (position.received or 0) >= (position.replayed or 0)
        assert format_lsn(position.replayed or 0) in str(position)


def test_catching_up_includes_commits_that_are_not_yet_flushed(make_cluster: MakeCluster) -> None:
    # A sleepy WAL writer leaves asynchronous commits in memory, beyond what the server reports as written.
    made = make_cluster(replicas=1)
    made.primary().configure({"synchronous_commit": "off", "wal_writer_delay": "10s"})
    wait_until(lambda: made.primary().settings("wal_writer_delay") == {"wal_writer_delay": "10s"}, 20, "the reload")
    with made.primary().connect() as writer, made.node("pg2").connect() as reader:
        writer.execute("CREATE TABLE counted (id int)")
        for number in range(1, 21):
            writer.execute("INSERT INTO counted VALUES (%s)", (number,))
            made.wait_for_catchup(20)
            assert reader.execute("SELECT max(id) FROM counted").fetchone() == (number,)


def test_lag_grows_while_replay_is_paused_until_resume_or_promotion(
    make_cluster: MakeCluster,
) -> None:
    made = make_cluster(replicas=1)
    replica = made.node("pg2")
    with replica.connect() as held, made.primary().connect() as writer:
        held.execute("SELECT pg_wal_replay_pause()")
        writer.execute("CREATE TABLE filled AS SELECT generate_series(1, 50000) AS id")

        def lag_bytes() -> int:
            return made.lag()[0].lag_bytes or 0

        wait_until(lambda: lag_bytes() > 1_000_000, 20, "a lag of more than a megabyte", replica)
        with pytest.raises(WaitTimeout) as late:
            made.wait_for_catchup(0.3)
        assert re.match(r"pg2: .*replay", str(late.value))
        assert late.value.log_tail
        with pytest.raises(ClusterError, match=r"pg2: .*paused"):
            replica.promote(5)
        held.execute("SELECT pg_wal_replay_resume()")
        made.wait_for_catchup(20)
        wait_until(lambda: lag_bytes() == 0, 20, "no lag", replica)
        assert made.lag()[0].lag_s is not None
        held.execute("SELECT pg_wal_replay_pause()")
        writer.execute("INSERT INTO filled VALUES (0)")
        written = sql.flush_wal(writer)
        wait_until(lambda: replica.lsn().highest_lsn >= written, 20, "the row to be received", replica)
        assert sql.is_replay_paused(held)
        held.execute("SELECT pg_promote()")
        assert not sql.is_replay_paused(held)
        assert held.execute("SELECT count(*) FROM filled").fetchone() == (50001,)


def test_node_settings_are_changed_and_reset_by_name(make_cluster: MakeCluster) -> None:
    node = make_cluster(replicas=0).primary()
    configured = node.settings(["work_mem", "synchronous_standby_names"])
    node.configure({"work_mem": "7MB", "synchronous_standby_names": "ANY 1 (pg2, pg3)"})
    wanted = {"work_mem": "7MB", "synchronous_standby_names": "ANY 1 (pg2, pg3)"}
    wait_until(lambda: node.settings(wanted) == wanted, 20, "the new settings", node)
    node.configure({"work_mem": None, "synchronous_standby_names": None})
    wait_until(lambda: node.settings(wanted) == configured, 20, "the old settings", node)
    assert node.settings("work_mem") == {"work_mem": configured["work_mem"]}
    with pytest.raises(ClusterError, match=r"pg1: .*: nonsense"):
        node.settings(["work_mem", "nonsense"])
    with pytest.raises(ClusterError, match=r"pg1: work_mem .*'much'"):
        node.configure({"work_mem": "much"})


def test_manual_promote_and_repoint_keep_rows_and_detect_two_primaries(own_cluster: Cluster) -> None:
    own_cluster.wait_for_catchup(20)
    with own_cluster.primary().connect() as connection:
        connection.execute("CREATE TABLE survives AS SELECT 1 AS id")
    own_cluster.wait_for_catchup(20)
    own_cluster.node("pg1").control.stop("immediate")
    with pytest.raises(ClusterError, match=r"no primary \(pg1 .*, pg2 replica, pg3 replica\)"):
        own_cluster.primary()

    own_cluster.node("pg2").promote(30)
    assert own_cluster.primary().name == "pg2"
    with pytest.raises(BadInput, match="pg1, pg2, pg3"):
        own_cluster.node("pg3").repoint("pg9")
    own_cluster.node("pg3").repoint("pg2", 30)
    assert [node.name for node in own_cluster.replicas()] == ["pg3"]

    with own_cluster.primary().connect() as connection:
        connection.execute("INSERT INTO survives VALUES (2)")
    own_cluster.wait_for_catchup(20)
    with own_cluster.node("pg3").connect("admin") as connection:
        assert connection.execute("SELECT id FROM survives ORDER BY id").fetchall() == [(1,), (2,)]
    assert {lag.name: lag.state for lag in own_cluster.lag()} == {"pg1": "disconnected", "pg3": "streaming"}
    with pytest.raises(ClusterError, match=r"pg2: .*primary already"):
        own_cluster.node("pg2").promote(5)
    with pytest.raises(ClusterError, match=r"pg2: .*cannot be repointed"):
        own_cluster.node("pg2").repoint(own_cluster.node("pg3"), 5)

    own_cluster.node("pg1").control.start()
    own_cluster.node("pg1")._wait_ready(30)
    with pytest.raises(ClusterError, match="more than one"):
        own_cluster.primary()


def test_sql_refuses_a_path_and_accepts_its_text(cluster, tmp_path):
    (file := tmp_path / "query.sql").write_text("SELECT 1 AS one")
    with pytest.raises(BadInput, match="read_text"):
        cluster.primary().sql(file)
    assert cluster.primary().sql(file.read_text()).one.tolist() == [1]


def test_error_for_a_stopped_server_names_the_node(make_cluster: MakeCluster) -> None:
    node = make_cluster(replicas=0).primary()
    node.control.stop()
    with pytest.raises(ClusterError, match=rf"pg1: .*port {node.port}"):
        node.role()
    with pytest.raises(ClusterError, match=r"pg1: .*exited") as ended:
        node._wait_ready(30)
    assert "database system is shut down" in ended.value.log_tail


def test_error_for_a_broken_connection_names_the_node(cluster: Cluster) -> None:
    with pytest.raises(ClusterError, match="pg2: terminating connection"):  # noqa: SIM117
        with cluster.node("pg2").session() as connection:
            connection.execute("SELECT pg_terminate_backend(pg_backend_pid())")


def test_asyncpg_connection_accepts_libpq_keywords(cluster: Cluster) -> None:
    given = {"hostaddr": "127.0.0.1", "host": "localhost", "load_balance_hosts": "random", "sslsni": 0}
    given |= {"sslcertmode": "allow", "requirepeer": "x", "sslcompression": 0, "options": "-c work_mem=77kB"}

    async def ask() -> str:
        connection = await connect(conninfo_to_dsn(cluster.primary()._own_conninfo("app", **given)))
        try:
            return await connection.fetchval("SHOW work_mem")
        finally:
            await connection.close()

    assert asyncio.run(ask()) == "77kB"


def test_list_valued_settings_survive_alter_system(cluster: Cluster) -> None:
    node = cluster.node("pg3")
    lists = {"session_preload_libraries": "plpgsql, dict_snowball", "search_path": '"$user", public, "a, b"'}
    with node.session() as kept:
        try:
            sql.alter_system_and_reload(kept, lists)
            wait_until(lambda: node.settings(lists) == lists, 10, "the lists")
            sql.alter_system_and_reload(kept, {"session_preload_libraries": ""})
            wait_until(lambda: node.settings(lists)["session_preload_libraries"] == "", 10, "no libraries")
        finally:
            sql.alter_system_and_reload(kept, dict.fromkeys(lists))


@pytest.mark.parametrize("new", ["pg1", "pg2"])
def test_rejoin_refuses_to_stop_the_only_primary(cluster: Cluster, new: str) -> None:
    with pytest.raises(ClusterError, match="cannot become"):
        rejoining.rejoin(cluster, cluster.node("pg1"), cluster.node(new))
    assert cluster.primary().name == "pg1"


def test_an_unresponsive_primary_is_noticed_by_a_connect_timeout(cluster: Cluster) -> None:
    with cluster.primary().session(connect_timeout=1.9) as connection:
        assert sql.read_role(connection) == "primary"
    with FailureDetector(cluster.primary(), patience_s=0.1) as watch, paused(watch.node):
        assert "timeout expired" in watch.detect_failure()

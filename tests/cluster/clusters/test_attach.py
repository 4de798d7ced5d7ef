"""The attach provider: servers that labkit did not start and knows only by their connection strings."""

import json
import re
from pathlib import Path

import pytest
import yaml
from click.testing import Result
from fixtures.attached_servers import CATCHUP_S, DATABASE, PASSWORD, own_uri, refusal, uri
from fixtures.clusters import write_wal
from fixtures.command_line import invoke, shell
from psycopg.sql import SQL, Literal

import labkit
from labkit._internal import paths
from labkit.clusters import sql
from labkit.clusters.capabilities import (
    CpuLimitable,
    Isolatable,
    Killable,
    SupportsOfflineFileAccess,
    SupportsReplicaRebuild,
    SupportsUsageMetrics,
)
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.attach.provider import AttachProvider
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.replication import stall_diagnosis
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError
from labkit.failover.steps import FailoverSteps
from labkit.loadgen import dataset
from labkit.loadgen.dataset import DatasetSpec
from labkit.metrics.server_probe import DISK_METRICS, USAGE_METRICS
from labkit.results.store import Run, RunStore

HOSTS = ("127.0.0.1", "localhost")


def server_pids(owned: Cluster) -> list[object]:
    return [node.control.describe_location()["pid"] for node in owned.nodes]


# --- supported operations ----------------------------------------------------------------------------------------


def test_roles_and_lag_are_queried_from_attached_servers(attached: Cluster) -> None:
    assert attached.roles() == {"pg1": "primary", "pg2": "replica", "pg3": "replica"}
    assert attached.version.split(".")[0].isdigit()
    assert [(lag.name, lag.state) for lag in attached.lag()] == [("pg2", "streaming"), ("pg3", "streaming")]


def test_attached_servers_are_accepted_in_any_number(owned: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LABKIT_ATTACH", uri(owned, "pg1"))
    assert labkit.up(provider="attach").roles() == {"pg1": "primary"}


def test_server_order_is_irrelevant_and_lag_is_matched_by_application_name(
    owned: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    file = tmp_path / "servers.yaml"
    listed = {"copy": "pg3", "lead": "pg1", "other": "pg2"}
    file.write_text(yaml.safe_dump({name: uri(owned, node) for name, node in listed.items()}))
    monkeypatch.setenv("LABKIT_ATTACH", str(file))
    found = AttachProvider().up(ClusterSpec())
    assert found.primary().name == "lead"
    assert [(lag.name, lag.state) for lag in found.lag()] == [("copy", "streaming"), ("other", "streaming")]


def test_seeding_reaches_every_server_and_is_idempotent(attached: Cluster) -> None:
    spec = DatasetSpec(users=1000)
    assert not dataset.seed(attached, spec).already_there
    assert dataset.seed(attached, spec).already_there
    for node in attached.nodes:
        with node.connect() as connection:
            assert connection.execute("SELECT count(*), current_database() FROM users").fetchone() == (1000, DATABASE)


def run_read_scaling(**parameters: object) -> Run:
    quick = {"users": 1000, "vus": 8, "connections": 2, "duration_s": 1, "rounds": 1, "warmup_s": 0}
    quick |= {"sample_interval_s": 0.2, "workloads": "get-user", "provider": "attach"}
    quick |= {"repeat_disturbed": 0, "interventions_s": 0}
    return labkit.read_scaling(labkit.ReadScaling.build(quick | parameters))


@pytest.mark.usefixtures("steady")
def test_read_load_on_attached_servers_lists_the_metrics_that_cannot_be_measured(
    attached: Cluster, owned: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    assert attached.nodes
    before = server_pids(owned)
    run = run_read_scaling()
    assert "1,000 rows" in capsys.readouterr().out
    assert run.status == "complete"
    assert server_pids(owned) == before, "labkit does not stop servers that it does not own"
    assert {block.arm: block.connections for block in run.blocks} == {
        "primary-only": {"pg1": 2},
        "replicas-round-robin": {"pg2": 1, "pg3": 1},
    }
    assert all(block.nodes == list(block.connections) for block in run.blocks)
    headline = labkit.headline(run)
    assert (headline["requests_per_s"] > 0).all()
    assert (headline["errors"] == 0).all()
    # The CPU use of attached servers on this machine cannot be distinguished from that of other programs.
    assert {(block.host_cpu.servers, block.host_cpu.others, block.disturbed) for block in run.blocks} == {(None,) * 3}
    assert not labkit.bottleneck(run)["reason"].str.contains("nan").any()
    seen = {
        pair
        for batch in run.iter_table_batches("samples", ["node", "metric"])
        for pair in batch.itertuples(index=False)
    }
    for node in ("pg1", "pg2", "pg3"):
        assert {(node, "connections_active"), (node, "connections_idle")} <= seen
        missing = run.record.not_measured[node]
        assert set(missing) == {*USAGE_METRICS.values(), *DISK_METRICS, "load_seconds_total"}
        assert all("query" in reason for reason in missing.values())
        assert not {metric for where, metric in seen if where == node} & set(missing)
    assert {(node, metric) for node in ("pg2", "pg3") for metric in ("lag_bytes", "lag_s")} <= seen
    with pytest.warns(UserWarning, match="attached"):
        assert run.log().empty
    kept = [path for path in run.path.rglob("*") if path.is_file()]
    assert not [path for path in kept if PASSWORD.encode() in path.read_bytes()]


def test_replicas_with_the_same_application_name_have_no_lag_metric(owned: Cluster, attached: Cluster) -> None:
    """`walreceiver` is PostgreSQL's default application_name."""
    assert attached.nodes
    kept = {}
    for name in ("pg2", "pg3"):
        node = owned.node(name)
        kept[name] = node.settings(["primary_conninfo"])["primary_conninfo"]
        node.configure({"primary_conninfo": f"{kept[name]} application_name=walreceiver"})
    try:
        wait_until(
            lambda: [row["application_name"] for row in owned._read_pg_stat_replication()] == ["walreceiver"] * 2,
            30,
            "the new names",
        )
        found = AttachProvider().up(ClusterSpec())
        assert [(lag.state, lag.lag_bytes) for lag in found.lag()] == [("streaming", None)] * 2
        run = labkit.load_test(found, "SELECT 1", rate=20, duration_s=0.5, warmup_s=0)
        for name in ("pg2", "pg3"):
            assert "application_name" in run.record.not_measured[name]["lag_bytes"]
        assert "lag_bytes" not in run.record.not_measured["pg1"]
    finally:
        for name, conninfo in kept.items():
            owned.node(name).configure({"primary_conninfo": conninfo})
        owned.wait_streaming(30)


# --- refused operations ------------------------------------------------------------------------------------------


def test_operations_that_would_change_attached_servers_are_refused(attached: Cluster, owned: Cluster) -> None:
    replica, before = attached.node("pg2"), server_pids(owned)
    for refused in (
        replica.promote,
        replica.reload,
        replica.control.stop,
        lambda: replica.repoint(attached.node("pg3")),
        lambda: replica.configure({"work_mem": "8MB"}),
        lambda: AttachProvider().down("lab"),
        lambda: AttachProvider().down("lab", purge=True),
        lambda: attached.synchronous("ANY", 1),
        lambda: FailoverSteps(attached, attached.node("pg1")),
    ):
        with pytest.raises(ClusterError, match=r"(pg1|pg2|lab) is attached"):
            refused()
    for refused in (
        lambda: attached.delay(replica, 1),
        lambda: attached.partition(replica),
        lambda: attached.rejoin(replica),
        lambda: replica.configure({"work_mem": "5MB"}, restart=True),
        attached.failover,
        attached.switchover,
        lambda: attached.synchronous(wait=False),
        replica.kill,
    ):
        with pytest.raises(ClusterError, match="attached"):
            refused()
    for capability in (Killable, CpuLimitable, Isolatable, SupportsUsageMetrics, SupportsOfflineFileAccess):
        assert not isinstance(replica.control, capability)
    assert not isinstance(AttachProvider(), SupportsReplicaRebuild)
    assert server_pids(owned) == before
    assert owned.roles() == {"pg1": "primary", "pg2": "replica", "pg3": "replica"}
    assert owned.primary().settings(["synchronous_standby_names"]) == {"synchronous_standby_names": ""}


def test_experiments_that_change_servers_refuse_the_attach_provider() -> None:
    for experiment in (labkit.Failover, labkit.MeasuringHonestly, labkit.StreamingReplication):
        with pytest.raises(BadInput, match="provider"):
            experiment.build({"provider": "attach"})
    with pytest.raises(BadInput, match=r"limited.*attach cannot"):
        labkit.CpuBudget.build({"provider": "attach", "budgets": "limited"})


def test_all_connection_failures_are_reported_in_one_error(owned: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    closed_port = uri(owned, "pg1").replace(f":{owned.node('pg1').port}/", ":1/")
    wrong, absent = uri(owned, "pg2", password="guessed"), uri(owned, "pg3", database="absent")
    refused = refusal(monkeypatch, closed_port, wrong, absent)
    assert len(refused.problems) == 3
    for problem, node, reason in zip(
        refused.problems,
        ("pg1", "pg2", "pg3"),
        ("127.0.0.1:1: .*refused", "password authentication failed", 'database "absent" does not exist'),
        strict=True,
    ):
        assert re.match(f"{node}: .*{reason}.*check this server", problem), problem
    assert "guessed" not in str(refused)
    unknown = refusal(monkeypatch, "postgresql://somebody@no-such-host.invalid/db")
    assert str(unknown).startswith("pg1: no-such-host.invalid:5432: ")


def test_error_for_an_unprivileged_user_lists_every_missing_grant(
    owned: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with owned.primary().connect() as connection:
        connection.execute(SQL("CREATE ROLE bare LOGIN PASSWORD {}").format(Literal(PASSWORD)))
    owned.wait_for_catchup(CATCHUP_S)
    refused = refusal(monkeypatch, *(uri(owned, node, user="bare") for node in ("pg1", "pg2")))
    for grant in ("GRANT pg_monitor", "GRANT pg_checkpoint", "GRANT CREATE ON SCHEMA public"):
        assert f'{grant} TO "bare"' in str(refused)
    assert [problem.split(":")[0] for problem in refused.problems] == ["pg1", "pg1", "pg1", "pg2"]
    assert "pg_checkpoint" not in str(refusal(monkeypatch, uri(owned, "pg1", user="bare"), seeds=False))


def test_no_primary_and_two_primaries_are_refused(
    owned: Cluster, stranger: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    none = refusal(monkeypatch, uri(owned, "pg2"), uri(owned, "pg3"))
    assert "no primary: pg1, pg2" in str(none)
    two = refusal(monkeypatch, uri(owned, "pg1"), own_uri(stranger, "pg1"))
    assert "one primary: pg1, pg2" in str(two)
    unrelated = refusal(monkeypatch, own_uri(stranger, "pg1"), uri(owned, "pg2"))
    assert re.search("pg2: .*system identifier differs", str(unrelated))


def test_same_server_under_two_host_names_is_refused(owned: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A replica and the primary are each given by host name and by address, once with another database."""
    twice = [uri(owned, node).replace("@127.0.0.1:", f"@{host}:") for node in ("pg2", "pg1") for host in HOSTS]
    twice[-1] = twice[-1].replace(f"/{DATABASE}", "/postgres")
    refused = refusal(monkeypatch, *twice)
    replica, primary = (owned.node(name).port for name in ("pg2", "pg1"))
    assert all("one server" in problem for problem in refused.problems)
    assert [re.findall(r"pg\d \(.*?\)", problem) for problem in refused.problems] == [
        [f"{first} (127.0.0.1:{port})", f"{second} (localhost:{port})"]
        for first, second, port in (("pg1", "pg2", replica), ("pg3", "pg4", primary))
    ]


def test_foreign_users_table_is_accepted_until_something_would_replace_it(
    stranger: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with stranger.primary().connect() as connection:
        connection.execute("CREATE TABLE users (id int)")
    refused = refusal(monkeypatch, own_uri(stranger, "pg1"))
    assert re.search("pg1: .*table `users`", str(refused))
    cluster = labkit.up(provider="attach", replicas=0)
    cluster.primary().sql("INSERT INTO users VALUES (7)")
    with pytest.raises(ClusterError, match="`users`"):
        labkit.seed(cluster, users=100)
    assert cluster.primary().sql("SELECT id FROM users").id.tolist() == [7]


def test_dataset_remove_drops_only_tables_that_labkit_created(attached: Cluster, owned: Cluster) -> None:
    """A `users` table that the owner created in place of labkit's is kept, because it lacks labkit's comment."""
    said = [command("dataset", "seed", "--users", "1000").output for _ in range(2)]
    assert "already" in said[1]
    with attached.primary().connect() as connection:
        connection.execute("CREATE TABLE orders (id int)")
        assert command("dataset", "remove").output == "removed: users, labkit_dataset\n"
        assert connection.execute("SELECT string_agg(relname, ', ') FROM pg_stat_user_tables").fetchone() == ("orders",)
        assert "nothing" in command("dataset", "remove").output

        dataset.seed(attached, DatasetSpec(users=1000))
        connection.execute("DROP TABLE users")
        connection.execute("CREATE TABLE users (id int)")
        with pytest.raises(ClusterError, match=r"`users`.*will not replace"):
            dataset.seed(attached, DatasetSpec(users=100))
        with pytest.raises(BadInput, match="table `users`"):
            AttachProvider().up(ClusterSpec())
        result = json.loads(command("dataset", "remove", "--json").output)
        assert result == [{"table": "users", "removed": False}, {"table": "labkit_dataset", "removed": True}]
        assert connection.execute("SELECT count(*) FROM users").fetchone() == (0,)
        connection.execute("DROP TABLE users, orders")
    owned.wait_for_catchup(CATCHUP_S)


def test_unmarked_tables_seeded_by_labkit_0_1_are_recognized(attached: Cluster, owned: Cluster) -> None:
    """labkit 0.1 did not mark its tables with a comment."""
    dataset.seed(attached, DatasetSpec(users=100))
    with attached.primary().connect() as connection:
        connection.execute("COMMENT ON TABLE users IS NULL; COMMENT ON TABLE labkit_dataset IS NULL")
    assert AttachProvider().up(ClusterSpec()).primary().name == "pg1"
    assert dataset.seed(attached, DatasetSpec(users=100)).already_there
    assert command("dataset", "remove").output == "removed: users, labkit_dataset\n"
    owned.wait_for_catchup(CATCHUP_S)


def test_cluster_spec_that_does_not_match_the_attached_servers_is_refused(
    owned: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    refused = refusal(monkeypatch, uri(owned, "pg1"), replicas=2, base_port=6000, settings={"work_mem": "8MB"})
    assert len(refused.problems) == 3
    assert "ask for 0" in str(refused)


# --- from the command line ---------------------------------------------------------------------------------------


def command(*words: str) -> Result:
    """Invoke the CLI in this process, because starting one per command would dominate the test time."""
    return invoke(*words, "--provider", "attach")


def test_cli_inspects_attached_servers_but_refuses_to_change_them(attached: Cluster, owned: Cluster) -> None:
    assert attached.nodes
    before = server_pids(owned)
    for verb in ("up", "status"):
        done = command(verb, "--json")
        assert done.exit_code == 0, done.stderr
        nodes = json.loads(done.stdout)[0]["nodes"]
        assert [node["role"] for node in nodes] == ["primary", "replica", "replica"]
        assert [node["replication"] for node in nodes] == [None, "streaming", "streaming"]
    for words, said in (
        (["down"], "lab is attached.*stopped"),
        (["down", "--all", "--purge"], "is attached.*deleted"),
        (["replicas", "rebuild", "pg2"], "does not own"),
        (["replicas", "stop"], "pg2 is attached.*stopped"),
        (["failover", "--old", "pg1"], "lab is attached.*failed over"),
        (["logs", "pg1"], "pg1: .*no log"),
    ):
        done = command(*words)
        assert done.exit_code == 2, words
        assert re.search(said, done.stderr)
    asked = shell("psql", "pg2", "--provider", "attach", "-Atc", "SELECT pg_is_in_recovery(), current_database()")
    assert asked.stdout.strip() == f"t|{DATABASE}"
    assert server_pids(owned) == before


@pytest.mark.parametrize(
    ("login", "options", "cause"),
    [
        ({"password": "guessed"}, "", "password authentication failed"),
        ({"user": "nobody"}, "", "password authentication failed"),
        ({"database": "absent"}, "", "does not exist"),
        ({}, "?replication=true", "pg_hba.conf"),
        ({}, "?sslmode=require", "SSL"),
    ],
)
def test_status_fails_if_a_running_server_refuses_the_login(
    owned: Cluster, monkeypatch: pytest.MonkeyPatch, login: dict[str, str], options: str, cause: str
) -> None:
    for accepted in ([], [uri(owned, "pg1")]):
        monkeypatch.setenv("LABKIT_ATTACH", " ".join([*accepted, uri(owned, "pg2", **login) + options]))
        text, as_json = command("status"), command("status", "--json")
        assert (text.exit_code, as_json.exit_code) == (2, 2)
        assert re.search(rf"login refused +{owned.node('pg2').port}", text.stdout)
        (status,) = json.loads(as_json.stdout)
        assert status["problem"].count("login refused") == 1
        assert cause in status["problem"]
        states = [(node["running"], node["login_refused"]) for node in status["nodes"]]
        assert states == [(True, False)] * len(accepted) + [(True, True)]


def test_status_tells_a_connection_limit_from_a_stopped_server(
    stranger: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = stranger.primary()
    monkeypatch.setenv("LABKIT_ATTACH", node.url)
    node.sql("ALTER ROLE labkit_app CONNECTION LIMIT 0")
    limited = command("status")
    assert limited.exit_code == 2
    assert re.search("login refused.*too many connections", limited.stdout)
    node.stop()
    try:
        stopped = command("status", "--json")
    finally:
        node.start()
    (state,) = json.loads(stopped.stdout)[0]["nodes"]
    assert (stopped.exit_code, state["running"], state["login_refused"]) == (0, False, False)


def test_status_prints_why_attached_servers_are_unreachable(owned: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LABKIT_ATTACH", uri(owned, "pg1", password="guessed"))
    shown = command("status").stdout
    assert "password authentication failed" in shown
    assert "labkit up" not in shown
    monkeypatch.delenv("LABKIT_ATTACH")
    assert "`labkit up --provider attach`" in command("status").stdout
    unnamed = command("up")
    assert unnamed.exit_code == 2
    assert "set LABKIT_ATTACH" in unnamed.stderr


def test_no_rejoin_is_advised_for_an_attached_replica_that_does_not_stream(
    owned: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LABKIT_ATTACH", " ".join(uri(owned, name) for name in ("pg1", "pg3")))
    pg3 = owned.node("pg3")
    with pg3.session() as connection:
        sql.alter_system_and_reload(connection, {"primary_conninfo": ""})
    try:
        remedy = owned._find_non_replicating_nodes()["pg3"].remedy
        assert (remedy.verb, remedy.arguments["node"]) == ("rejoin", "pg3"), "a replica that labkit owns needs a rejoin"
        shown = command("status").stdout
        assert "replica" in shown
        assert "rejoin" not in shown
        write_wal(owned.primary(), 1)
        with pytest.raises(BadInput, match=r"pg2 .* does not stream"):
            AttachProvider().up(ClusterSpec(replicas=1))
    finally:
        with pg3.session() as connection:
            pg3._repoint_without_waiting(owned.node("pg1"), connection)
        owned.wait_streaming(CATCHUP_S)


def test_missing_sync_standby_and_apply_delay_are_reported_instead_of_waited_for(
    owned: Cluster, attached: Cluster
) -> None:
    primary, late = owned.primary(), owned.node("pg3")
    stall_diagnosis.check_enough_sync_replicas(attached.primary())
    waiting = {"synchronous_standby_names": "gone", "synchronous_commit": "on"}
    changes = {primary: waiting, late: {"recovery_min_apply_delay": "5min"}}
    try:
        for node, settings in changes.items():
            node.configure(settings)
            wait_until(lambda node=node, settings=settings: node.settings(settings) == settings, 30, "the setting")
        with pytest.raises(ClusterError, match=r"commits hang.*'gone'"):
            stall_diagnosis.check_enough_sync_replicas(attached.primary())
        with pytest.raises(ClusterError, match=rf"(?s)300 s late.*{late.port} out of LABKIT_ATTACH"):
            attached.wait_for_catchup(60)
    finally:
        for node, settings in changes.items():
            node.configure(dict.fromkeys(settings))
        owned.wait_for_catchup(CATCHUP_S)


def test_writes_are_refused_before_anything_is_created_if_a_synchronous_replica_is_missing(
    owned: Cluster, attached: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stall_diagnosis.check_enough_sync_replicas, "__defaults__", (0.0,))  # no grace period
    primary, waiting = owned.primary(), {"synchronous_standby_names": "gone", "synchronous_commit": "on"}
    tables = "SELECT array_agg(oid ORDER BY oid)::text AS oids FROM pg_class"
    before = attached.primary().sql(tables).oids[0], RunStore(paths.runs_folder()).ids()
    primary.configure(waiting)
    try:
        wait_until(lambda: primary.settings(waiting) == waiting, 30, "the setting")
        for write in (
            lambda: labkit.load_test(attached, "insert", duration_s=1),
            labkit.background_load(attached, "insert").start,
            lambda: labkit.seed(attached, users=123),
            lambda: labkit.load_test(attached, "select-only", setup="1", duration_s=1),
            lambda: labkit.load_test(attached, "CREATE TABLE notes (id int);", setup="none", duration_s=1),
            lambda: run_read_scaling(users=123),
        ):
            with pytest.raises(ClusterError, match=r"commits hang.*'gone'"):
                write()
        assert (attached.primary().sql(tables).oids[0], RunStore(paths.runs_folder()).ids()) == before
    finally:
        primary.configure(dict.fromkeys(waiting))


def test_attach_honours_the_search_path_and_isolation_level_of_the_role(owned: Cluster, attached: Cluster) -> None:
    with owned.primary().session(dbname=DATABASE) as owner:
        owner.execute("CREATE SCHEMA shop; GRANT USAGE ON SCHEMA shop TO guest")
        owner.execute("ALTER ROLE guest SET search_path = shop, public")
        owner.execute("ALTER ROLE guest SET default_transaction_isolation = serializable")
        try:
            owned.wait_for_catchup(CATCHUP_S)
            with pytest.raises(BadInput, match="GRANT CREATE ON SCHEMA shop") as refused:
                AttachProvider().up(ClusterSpec())
            assert len(refused.value.problems) == 1
            assert AttachProvider().find("attached").roles() == {"pg1": "primary", "pg2": "replica", "pg3": "replica"}
        finally:
            owner.execute("ALTER ROLE guest RESET ALL; DROP SCHEMA shop")
            owned.wait_for_catchup(CATCHUP_S)
    assert attached.primary()

"""`labkit.compose()` finds and controls the cluster of the user's project, and never deletes from it."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pandas as pd
import pytest
from fixtures.compose_stacks import AWKWARD, READY_S, SERVER_SCRIPT, Project, running
from fixtures.optional_programs import needs

import labkit
from labkit.analysis.frames.operation_effects import list_operation_effects
from labkit.clusters.providers.compose.cluster import ComposeCluster
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, Declined
from labkit.labs.own_stack.stack_checks import check_replicas
from labkit.results.schema.events import UserOperation

pytestmark = [needs("docker"), pytest.mark.usefixtures("docker_engine", "lab_data")]
NODES = ["db-master", "db-slave1", "dbSlave2"]
AS_POSTGRES = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"]  # The container's user is root.
FILE_PASSWORD = "it's a s3cret"


@pytest.fixture(scope="module")
def project(docker_engine: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Project]:
    """Start the awkward project, plus a server with a secret, an unpublished port, and a shell as process 1."""
    with running(AWKWARD, tmp_path_factory.mktemp("project")) as started:
        (secret := started.folder / "password.txt").write_text(f"{FILE_PASSWORD}\n")
        secret.chmod(0o644)
        script = SERVER_SCRIPT.replace("exec postgres", "postgres; exit")
        volume = {"image": docker_engine, "volumes": ["billing:/var/lib/postgresql"]}
        services = {
            "billing": volume
            | {
                "command": [*AS_POSTGRES, "sh", "-euc", f"POSTGRES_PASSWORD=$(cat $POSTGRES_PASSWORD_FILE){script}"],
                "restart": "always",
                "secrets": ["password"],
                "depends_on": {"billing-init": {"condition": "service_completed_successfully"}},
                "environment": {
                    "PGPORT": "5544",
                    "POSTGRES_USER": "otus",
                    "POSTGRES_DB": "unused",
                    "POSTGRES_PASSWORD_FILE": "/run/secrets/password",
                    "INIT_SQL": "CREATE DATABASE unused; CREATE DATABASE bills;\n\\c bills\nCREATE TABLE t ();",
                },
            },
            "billing-init": volume | {"command": ["true"]},
        }
        content = {"services": services, "volumes": {"billing": {}}, "secrets": {"password": {"file": "password.txt"}}}
        (started.folder / "compose.override.yaml").write_text(json.dumps(content).replace("$", "$$"))
        started.compose("up", "--detach", "billing")
        for service in ("billing", "zabbix-postgres"):
            wait_until(lambda name=service: accepts_tcp(started, name), READY_S, service, interval_s=0.3)  # type: ignore[misc]
        yield started


@pytest.fixture(scope="module")
def stack(project: Project) -> ComposeCluster:
    return labkit.compose(project.name)


def accepts_tcp(project: Project, service: str) -> bool:
    command = ["docker", "exec", project.container(service), "pg_isready", "-qh", "127.0.0.1"]
    return subprocess.run(command, check=False).returncode == 0


def inspect(project: Project, service: str) -> Any:
    return json.loads(subprocess.check_output(["docker", "inspect", project.container(service)]))[0]


def test_replicated_cluster_is_found_among_decoys_and_unrelated_servers(stack: ComposeCluster) -> None:
    assert stack.roles() == dict(zip(NODES, ["primary", "replica", "replica"], strict=True))
    assert stack.primary().sql("SELECT count(*) FROM users").iloc[0, 0] == AWKWARD.rows
    others = {"postgres-exporter", "postgres-migrate", "zabbix-postgres", "billing", "billing-init"}
    assert set(stack.containers) == others
    with pytest.raises(ClusterError, match="postgres-exporter"):
        stack.containers["backend"]


def test_lag_tells_apart_replicas_without_an_application_name(stack: ComposeCluster) -> None:
    stack.node("dbSlave2").sql("SELECT pg_wal_replay_pause()")
    try:
        stack.primary().sql("UPDATE users SET city = 'Lund'")

        def is_behind() -> list[tuple[str, str, bool]]:
            return [(lag.name, lag.state, bool(lag.lag_bytes)) for lag in stack.lag()]

        expected = [("db-slave1", "streaming", False), ("dbSlave2", "streaming", True)]
        wait_until(lambda: is_behind() == expected, READY_S, "only the paused replica to lag")
    finally:
        stack.node("dbSlave2").sql("SELECT pg_wal_replay_resume()")


def test_service_selects_a_server_with_a_secret_file_and_an_unpublished_port(project: Project) -> None:
    billing = labkit.compose(project.folder, service="billing")
    (node,) = billing.nodes
    assert node.sql("SELECT current_user, current_database()").iloc[0].tolist() == ["otus", "bills"]
    node.sql("CREATE DATABASE second")
    with node.connect(dbname="second") as connection:
        connection.execute("CREATE TABLE t ()")
    with pytest.raises(BadInput, match=r"bills.*second.*`database`"):
        labkit.compose(project.name, service="billing")

    with node.connect():  # A smart shutdown would wait for this client.
        node.stop()
    assert inspect(project, "billing")["State"]["Status"] == "exited"
    assert "database system is shut down" in node.control.log_tail()
    project.compose("up", "--detach", "--force-recreate", "--no-deps", "billing")
    node._wait_ready(READY_S)
    assert node.host in str(inspect(project, "billing")["NetworkSettings"]["Networks"])


def test_unclear_arguments_are_named_with_what_was_found(project: Project) -> None:
    with pytest.raises(BadInput, match=f"project: .*{project.name}"):
        labkit.compose(project.folder / "elsewhere")
    with pytest.raises(BadInput, match=r"db-master, db-slave1, dbSlave2.*zabbix-postgres.*`service`"):
        labkit.compose(project.name, service="postgres-exporter")
    with pytest.raises(BadInput, match="`password`") as refused:
        labkit.compose(project.name, password="wrong-s3cret")
    assert "s3cret" not in str(refused.value)


def test_inherited_operations_that_a_project_cannot_do_are_refused(stack: ComposeCluster) -> None:
    calls = {
        stack.switchover: ["db-slave1"],
        stack.partition: ["db-slave1"],
        stack.delay: ["db-slave1", 5],
        stack.heal: [],
        stack.wait_for_archive: [],
        stack.directory: ["archive"],
        stack.add_node: ["pg4"],
        stack.remove_node: ["db-slave1"],
    }
    for method, arguments in calls.items():
        with pytest.raises(ClusterError):
            method(*arguments)
    assert stack.roles() == {"db-master": "primary", "db-slave1": "replica", "dbSlave2": "replica"}


def test_operations_that_would_delete_data_are_refused(stack: ComposeCluster, project: Project) -> None:
    with pytest.raises(Declined, match="DROP TABLE"):
        labkit.seed(stack, users=100)
    with pytest.raises(Declined, match="pg_basebackup"):
        stack.rejoin("db-slave1")
    with pytest.raises(Declined, match="docker compose"):
        labkit.down(project.name, provider="compose", purge=True)
    with pytest.raises(BadInput, match=r"labkit\.compose"):
        labkit.up(project.name, provider="compose")
    with pytest.raises(BadInput, match="setup"):
        labkit.load_test(stack, "select-only", setup="1")
    assert project.psql("db-master", "SELECT string_agg(relname, ' ') FROM pg_stat_user_tables") == "users"
    assert project.psql("db-master", "SELECT count(*) FROM users") == str(AWKWARD.rows)


def test_next_call_shows_and_undoes_a_freeze_and_a_cpu_limit(
    stack: ComposeCluster, project: Project, capsys: pytest.CaptureFixture[str]
) -> None:
    subprocess.run(["docker", "update", "--cpus=0.9", project.container("dbSlave2")], check=True)
    stack.node("db-slave1").freeze()
    stack.node("dbSlave2").limit_cpu(None)
    assert stack.node("dbSlave2").control.cpu_limit() == 0.9  # the user's own limit
    stack.node("dbSlave2").limit_cpu(0.5)
    assert inspect(project, "dbSlave2")["HostConfig"]["NanoCpus"] == 500_000_000

    again = labkit.compose(project.name)
    assert "db-slave1 (frozen), dbSlave2 (limited to 0.5 CPU)" in repr(again)
    printed = "".join(capsys.readouterr())
    assert "resume()" in printed
    assert "limit_cpu(None)" in printed
    again.node("db-slave1").resume()
    again.node("dbSlave2").limit_cpu(None)
    assert inspect(project, "db-slave1")["State"]["Status"] == "running"
    assert inspect(project, "dbSlave2")["HostConfig"]["NanoCpus"] == 900_000_000, "the user's own limit"


def test_a_labs_quota_is_undone_after_an_interrupt_and_after_a_killed_kernel(stack, project, start_lab_4):
    def read_limits():
        configs = [inspect(project, name)["HostConfig"] for name in NODES]
        return [(config["NanoCpus"] / 1e9, config["CpuQuota"]) for config in configs]

    def list_limited_nodes():
        return {row.node for row in stack.check().itertuples() if "limit_cpu(None)" in row.remedy}

    subprocess.run(["docker", "update", "--cpus=0.9", project.container("dbSlave2")], check=True)
    stack.node("db-slave1").limit_cpu(0.7)
    own_limits = [(0, -1), (0, 70_000), (0.9, 0)]
    with pytest.raises(KeyboardInterrupt), stack.cpu_quota(0.5):
        raise KeyboardInterrupt
    assert read_limits() == own_limits

    program = f"""
import os, labkit
with labkit.compose({project.name!r}).cpu_quota(0.5):
    os._exit(0)"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=READY_S)
    assert (read_limits(), list_limited_nodes()) == ([(0, 50_000), (0, 50_000), (0.5, 0)], set(NODES))
    start_lab_4(project=project.name)["job"].prepare_stack(stack)
    assert (read_limits(), list_limited_nodes()) == (own_limits, {"db-slave1"})
    stack.node("db-slave1").limit_cpu(None)


def test_standby_names_that_match_no_replica_are_reported_by_the_check_and_the_lab(stack, capsys):
    primary, blocking = stack.primary(), list(stack.check(blocking_only=True).problem)
    before = {node: node.settings(["synchronous_standby_names", "synchronous_commit"]) for node in stack.nodes}
    primary.configure({"synchronous_standby_names": 'ANY 1 ("no-such-service")', "synchronous_commit": "on"})
    try:
        (problem,) = [problem for problem in stack.check().problem if "no-such-service" in problem]
        assert all(name in problem for name in primary.sql("TABLE pg_stat_replication").application_name)
        assert problem.endswith("sessions that set synchronous_commit to local or off do not wait")
        assert list(stack.check(blocking_only=True).problem) == blocking
        check_replicas(stack, is_listed=False)
        assert re.search(r"synchronous_standby_names.*application_name", capsys.readouterr().out)
        stack.synchronous("ANY", 1)  # the manual's advice
        check_replicas(stack, is_listed=False)
        assert "synchronous_standby_names" not in capsys.readouterr().out
    finally:
        for node, settings in before.items():
            node.configure(settings)


def test_load_records_usage_and_operations_across_a_restart_of_the_primary(
    stack: ComposeCluster, project: Project
) -> None:
    primary = stack.primary()
    with pytest.raises(ClusterError):  # The server logs a failed statement.
        primary.sql("SELECT 1 / 0, 'the s3cret of an earlier load'")
    script = "SELECT count(*) FROM users;"
    with labkit.background_load(stack, script, on="db-slave1", rate=20, sample_interval_s=0.2) as load:
        with pytest.raises(ClusterError):
            primary.sql(f"CREATE ROLE replicator PASSWORD 'other-s3cret' /* {AWKWARD.password} */")
        stack.containers["postgres-exporter"].kill()
        primary.kill()
        without_primary = labkit.compose(project.name)
        assert without_primary.roles() == dict(zip(NODES, [None, "replica", "replica"], strict=True))
        assert inspect(project, "db-master")["State"]["Status"] == "exited", "despite its restart policy"
        stack.containers["postgres-exporter"].start()
        without_primary.node("db-master").start()
        assert stack.primary() is primary
        project.wait_for_replicas("db-master", 2)
    run = load.run
    assert [event.what for event in run._events_of(UserOperation)] == [
        *("kill postgres-exporter", "kill db-master", "start postgres-exporter"),
        "start db-master",
    ]
    kill_exporter, kill_primary, *_ = (effect for effect in list_operation_effects(run) if effect.stops_nodes)
    assert (kill_exporter.nodes, kill_primary.nodes) == ({"postgres-exporter"}, {"db-master"})
    assert kill_primary.to_ns > run._events_of(UserOperation)[2].t_ns, "starting the exporter ends nothing"
    samples = pd.read_parquet(run.path / "samples")
    measured = set(zip(samples.node, samples.metric, strict=True))
    metrics = ("cpu_seconds_total", "memory_bytes", "sent_bytes_total", "data_directory_bytes")
    assert measured >= {(node, metric) for node in NODES for metric in metrics}
    assert measured >= {(node, "lag_bytes") for node in NODES[1:]}
    assert set(run.waits().node) >= set(NODES[1:])
    files = [file for file in run.path.rglob("*") if file.is_file()]
    assert "db-master" in set(run.log().query("message.str.contains('ready to accept connections')")["node"])
    assert "s3cret" not in primary.log("CREATE ROLE replicator")["message"].iloc[0]
    assert any(b"CREATE ROLE replicator" in file.read_bytes() for file in files)
    assert [file for file in files if b"s3cret" in file.read_bytes()] == []
    assert "s3cret" not in f"{stack!r} {stack.nodes} {stack.containers} {primary.url!r}"

    program = "import sys; sys.modules['docker'] = None; import labkit; labkit.open_run(sys.argv[1]).table()"
    subprocess.run([sys.executable, "-c", program, run.path], env=os.environ, check=True)

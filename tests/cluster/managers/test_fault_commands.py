"""Attached servers that are failed and repaired by the user's commands, and written to through the user's pooler."""

import contextlib
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg
import pytest
from fixtures.optional_programs import needs

import labkit
from labkit._internal import paths
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.queries import table_ownership
from labkit.clusters.system import local_ports, server_account
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError
from labkit.failover import rejoining
from labkit.failover.liveness import is_responding
from labkit.failover.steps import FailoverSteps
from labkit.loadgen.generator import write_load
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.generator.spec import MultiHostClientSpec
from labkit.loadgen.workloads.append_rows import AppendRowsWorkload
from labkit.managers.external_cluster import SCRATCH_TABLE
from labkit.results.schema import ManagedFailoverBlock
from labkit.results.store import Run, RunStore

FEW = {"manager": "external", "provider": "attach", "writers": 3, "think_s": 0.05, "before_s": 0.2, "after_s": 0.2}


def uri(node: Node, hosts: str = "") -> str:
    words = psycopg.conninfo.conninfo_to_dict(node.conninfo())
    return f"postgresql://{words['user']}:{words['password']}@{hosts or f'{node.host}:{node.port}'}/{words['dbname']}"


def attach(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LABKIT_ATTACH", " ".join(map(uri, cluster.nodes)))


def run_trials(**parameters: object) -> Run:
    return labkit.run("managed-failover", **(FEW | parameters))  # type: ignore[arg-type]


@contextlib.contextmanager
def pooler(first: Node) -> Iterator[tuple[str, Callable[[Node], None]]]:
    """Run PgBouncer in transaction mode. Yield its URI and a function that repoints it; clients stay connected."""
    words, user = psycopg.conninfo.conninfo_to_dict(first.conninfo()), server_account.choose_server_account()
    (port,) = local_ports.find_free_ports(1, 0, ["pooler"])
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "pgbouncer.ini")
        user.chown(file.parent)
        Path(folder, "users").write_text(f'"{words["user"]}" "{words["password"]}"\n')

        def write(node: Node) -> None:
            file.write_text(
                f"[databases]\n{words['dbname']} = host={node.host} port={node.port}\n[pgbouncer]\n"
                f"listen_addr = {node.host}\nlisten_port = {port}\nunix_socket_dir =\npool_mode = transaction\n"
                f"auth_type = scram-sha-256\nauth_file = {folder}/users\nserver_login_retry = 0.2\n"
            )

        def point(node: Node) -> None:
            write(node)
            process.send_signal(signal.SIGHUP)

        write(first)
        program = shutil.which("pgbouncer") or "/usr/sbin/pgbouncer"
        with subprocess.Popen([program, "-q", str(file)], **user.subprocess_user_options) as process:
            try:
                wait_until(lambda: is_responding(Node("pooler", first.host, port, first.control, {})), 30, "PgBouncer")
                yield uri(first, f"{first.host}:{port}"), point
            finally:
                process.kill()


@needs("pgbouncer")
def test_consecutive_trials_through_a_pooler_attribute_each_row_to_its_server(
    own_cluster: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster, orders = own_cluster, tmp_path / "orders"
    cluster.synchronous("ANY", 1)
    attach(cluster, monkeypatch)
    monkeypatch.setenv("ORDERS", str(orders))
    orders.touch()

    def manager(point: Callable[[Node], None]) -> None:
        """Act as the failover manager: execute the orders that the commands append to the file."""
        for number in range(4):
            lines = wait_until(lambda: orders.read_text().split("\n")[number:-1], 60, "an order")  # noqa: B023
            verb, *named = lines[0].split()
            if verb == "kill":
                cluster.node(named[0]).control.stop("immediate")
                with contextlib.closing(FailoverSteps(cluster, named[0])) as steps:
                    steps.run(point)
            else:
                rejoining.rejoin(cluster, cluster.node(named[0]), cluster.node(named[1]))

    with pooler(cluster.primary()) as (through, point), ThreadPoolExecutor(1) as beside:
        managing = beside.submit(manager, point)
        run = run_trials(
            trials=2,
            lifetime_s=600,
            through=through,
            fault_command='TOKEN=hunter2; echo "kill $LABKIT_PRIMARY" >>"$ORDERS"',
            repair_command='echo "rejoin $LABKIT_OLD_PRIMARY $LABKIT_PRIMARY" >>"$ORDERS"',
            after_s=1,
        )
        managing.result()
    first, second = blocks = run._blocks_of(ManagedFailoverBlock)
    assert first.new == second.old
    for block in blocks:
        assert block.verdict == "true"
        assert block.split_brain is None
        assert list(dict.fromkeys(span.node for span in block.acknowledged)) == [block.old, block.new]
        assert block.back_ns is not None
    assert [row.value for row in run.answer.rows] == pytest.approx([(first.rto_ms + second.rto_ms) / 2e3])  # type: ignore[operator]
    assert [block.counts.lost for block in blocks] == [0, 0]
    assert run.answer.adds.startswith("No row")
    shown = capsys.readouterr()
    assert 'fault_command: TOKEN=***; echo "kill' in shown.err
    kept = shown.out.encode() + b"".join(file.read_bytes() for file in run.path.rglob("*") if file.is_file())
    for secret in ("hunter2", "ORDERS", str(psycopg.conninfo.conninfo_to_dict(through)["password"])):
        assert secret.encode() not in kept


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("command", "error", "message"),
    [
        ("echo hunter2; exit 3", ClusterError, "fault_command .*status 3"),
        ("true", ClusterError, "fault_command had no visible effect"),
        ("kill -INT $PPID; sleep 60", KeyboardInterrupt, None),
    ],
)
def test_repair_command_runs_after_an_aborted_trial(
    cluster: Cluster,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    command: str,
    error: type[BaseException],
    message: str | None,
) -> None:
    attach(cluster, monkeypatch)
    monkeypatch.setenv("REPAIRED", str(tmp_path / "repaired"))
    repair, primary = 'echo "$LABKIT_TRIAL $LABKIT_OLD_PRIMARY_PORT" >>"$REPAIRED"', cluster.primary()
    # Too short for a stall of a busy machine to be mistaken for the fault.
    brief = {"command_s": 1.5, "think_s": 1} if command == "true" else {}
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job ignores it
    try:
        with pytest.raises(error, match=message):
            run_trials(fault_command=command, repair_command=repair, trials=3, **brief)
    finally:
        signal.signal(signal.SIGINT, before)
    assert (tmp_path / "repaired").read_text() == f"0 {primary.port}\n"
    store = RunStore(paths.runs_folder())
    assert "hunter2" not in str(store.open(store.ids("managed-failover")[-1]).record.problem)
    with primary.session() as connection:
        assert table_ownership.is_created_by_labkit(connection, SCRATCH_TABLE) is None


@pytest.mark.before_release
def test_write_stall_that_ends_before_the_fault_command_exits_counts_as_an_outage(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    attach(cluster, monkeypatch)
    monkeypatch.setenv("PRIMARY", uri(cluster.primary()))
    lock = (
        "import os, psycopg; psycopg.connect(os.environ['PRIMARY']).execute('LOCK "
        f"{SCRATCH_TABLE}; SELECT pg_sleep(1.5)')"
    )
    run = run_trials(fault_command=shlex.join([sys.executable, "-c", lock]) + "; sleep 0.3", command_s=30, timeout_s=30)
    (block,) = run._blocks_of(ManagedFailoverBlock)
    assert (block.rto_ms or 0) > 1000
    assert run.answer.doubts[0].tag == "no failover"


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("parameters", "by_itself"),
    [({}, None), ({"return_s": 1}, False), ({"return_s": 1, "trials": 2}, False)],
    ids=["single", "awaited", "several"],
)
def test_only_a_further_trial_needs_a_repair(
    make_cluster: Callable[..., Cluster],
    monkeypatch: pytest.MonkeyPatch,
    parameters: dict[str, int],
    by_itself: bool | None,
) -> None:
    """The fault command crashes the primary and promotes the replica. Nothing restarts the old primary."""
    cluster = make_cluster(replicas=1)
    old, new = cluster.nodes
    attach(cluster, monkeypatch)
    monkeypatch.setenv("REPLICA", uri(new))
    promote = "import os, psycopg; psycopg.connect(os.environ['REPLICA']).execute('SELECT pg_promote()')"
    fault = f"kill -QUIT {old.control.describe_location()['pid']}; {shlex.join([sys.executable, '-c', promote])}"
    is_single = "trials" not in parameters
    with contextlib.nullcontext() if is_single else pytest.raises(ClusterError, match=r"pg1 .*repair_command"):
        run_trials(fault_command=fault, **parameters)
    store = RunStore(paths.runs_folder())
    run = max(map(store.open, store.ids("managed-failover")), key=lambda run: run.epoch_ns)
    (block,) = run._blocks_of(ManagedFailoverBlock)
    assert run.status == ("complete" if is_single else "failed")
    assert (block.old, block.new, block.by_itself, block.back_ns) == (old.name, new.name, by_itself, None)
    assert block.rto_ms is not None
    assert block.counts is not None


def test_client_address_that_leads_to_another_server_is_refused_before_the_fault_command_runs(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    attach(cluster, monkeypatch)
    monkeypatch.chdir(tmp_path)
    with pytest.raises(BadInput, match=r"through: .*another server"):
        run_trials(fault_command="touch ran", through=uri(cluster.replicas()[0]))
    assert not (tmp_path / "ran").exists()


def test_cancelled_commit_wait_is_detected_even_if_warnings_are_suppressed(
    make_cluster: Callable[..., Cluster], tmp_path: Path
) -> None:
    cluster, workload = make_cluster(replicas=0), AppendRowsWorkload()
    primary, run = cluster.primary(), RunStore(tmp_path).create("managed-failover", {})
    write_load.recreate_append_table(cluster, workload)
    primary.configure(
        {"client_min_messages": "error", "synchronous_commit": "on", "synchronous_standby_names": "absent"}
    )
    primary.sql("CHECKPOINT")  # Commits wait only after the checkpointer has seen the setting.
    cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    with GeneratorPool() as generators, primary.session() as connection:
        clients = MultiHostClientSpec(1, balancer_conninfo=uri(primary))
        with write_load.start_writers(cluster, run, generators, workload, writers=clients, think_s=600):
            wait_until(lambda: connection.execute(cancel).fetchall(), 60, "a commit that waits")
    assert list(run.table("writes")["outcome"]) == ["ok-with-warning"]

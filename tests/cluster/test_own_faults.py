"""Somebody else's servers, broken and mended by their commands, and written to through their pooler."""

from __future__ import annotations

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
from fix_programs import needs

import labkit
from labkit._internal import paths
from labkit.clusters import table_ownership
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.system import account, local_ports
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError
from labkit.ha.failover import rejoining
from labkit.ha.failover.liveness import is_responding
from labkit.ha.failover.steps import FailoverSteps
from labkit.ha.managers.external import TABLE
from labkit.loadgen.generator import write_load
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.generator.spec import ClientSpec
from labkit.loadgen.workloads.append_rows import AppendRows
from labkit.results.schema import ManagedBlock
from labkit.results.store import Run, RunStore

FEW = {"manager": "external", "provider": "attach", "writers": 3, "think_s": 0.05, "before_s": 0.2, "after_s": 0.2}


def uri(node: Node, hosts: str = "") -> str:
    words = psycopg.conninfo.conninfo_to_dict(node.conninfo())
    return f"postgresql://{words['user']}:{words['password']}@{hosts or f'{node.host}:{node.port}'}/{words['dbname']}"


def attach(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LABKIT_ATTACH", " ".join(map(uri, cluster.nodes)))


def drive(**parameters: object) -> Run:
    return labkit.run("managed-failover", **(FEW | parameters))  # type: ignore[arg-type]


@contextlib.contextmanager
def pooler(first: Node) -> Iterator[tuple[str, Callable[[Node], None]]]:
    """PgBouncer, pooling transactions: its URI, and what sends it to another server. Clients stay connected."""
    words, user = psycopg.conninfo.conninfo_to_dict(first.conninfo()), account.choose_server_account()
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
        with subprocess.Popen([program, "-q", str(file)], **user.process_options) as process:
            try:
                wait_until(lambda: is_responding(Node("pooler", first.host, port, first.control, {})), 30, "PgBouncer")
                yield uri(first, f"{first.host}:{port}"), point
            finally:
                process.kill()


@needs("pgbouncer")
def test_trials_follow_each_other_and_each_row_is_told_to_its_server(
    own_cluster: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster, orders = own_cluster, tmp_path / "orders"
    cluster.synchronous("ANY", 1)
    attach(cluster, monkeypatch)
    monkeypatch.setenv("ORDERS", str(orders))
    orders.touch()

    def manager(point: Callable[[Node], None]) -> None:
        """Does what the commands have written down."""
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
        run = drive(
            trials=2,
            lifetime_s=600,
            through=through,
            fault_command='TOKEN=hunter2; echo "kill $LABKIT_PRIMARY" >>"$ORDERS"',
            repair_command='echo "rejoin $LABKIT_OLD_PRIMARY $LABKIT_PRIMARY" >>"$ORDERS"',
            after_s=1,
        )
        managing.result()
    first, second = blocks = run.blocks_of(ManagedBlock)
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


@pytest.mark.parametrize(
    ("command", "error", "said"),
    [
        ("echo hunter2; exit 3", ClusterError, "fault_command .*status 3"),
        ("true", ClusterError, "fault_command did nothing"),
        ("kill -INT $PPID; sleep 60", KeyboardInterrupt, None),
    ],
)
def test_a_trial_that_breaks_off_is_repaired(
    cluster: Cluster,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    command: str,
    error: type[BaseException],
    said: str | None,
) -> None:
    attach(cluster, monkeypatch)
    monkeypatch.setenv("MENDED", str(tmp_path / "mended"))
    repair, primary = 'echo "$LABKIT_TRIAL $LABKIT_OLD_PRIMARY_PORT" >>"$MENDED"', cluster.primary()
    # Too short for a stall of a busy machine to count as the fault's.
    brief = {"command_s": 1.5, "think_s": 1} if command == "true" else {}
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job ignores it
    try:
        with pytest.raises(error, match=said):
            drive(fault_command=command, repair_command=repair, trials=3, **brief)
    finally:
        signal.signal(signal.SIGINT, before)
    assert (tmp_path / "mended").read_text() == f"0 {primary.port}\n"
    store = RunStore(paths.runs())
    assert "hunter2" not in str(store.open(store.ids("managed-failover")[-1]).record.problem)
    with primary.session() as connection:
        assert table_ownership.is_marked(connection, TABLE) is None


def test_a_stall_that_ends_before_its_command_is_a_fault(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    attach(cluster, monkeypatch)
    monkeypatch.setenv("PRIMARY", uri(cluster.primary()))
    lock = f"import os, psycopg; psycopg.connect(os.environ['PRIMARY']).execute('LOCK {TABLE}; SELECT pg_sleep(1.5)')"
    run = drive(fault_command=shlex.join([sys.executable, "-c", lock]) + "; sleep 0.3", command_s=30, timeout_s=30)
    (block,) = run.blocks_of(ManagedBlock)
    assert (block.rto_ms or 0) > 1000
    assert run.answer.doubts[0].tag == "no failover"


def test_an_address_that_leads_elsewhere_is_refused_before_any_command(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    attach(cluster, monkeypatch)
    monkeypatch.chdir(tmp_path)
    with pytest.raises(BadInput, match=r"through: .*another server"):
        drive(fault_command="touch ran", through=uri(cluster.replicas()[0]))
    assert not (tmp_path / "ran").exists()


def test_a_commit_whose_wait_was_cancelled_is_not_acknowledged_where_warnings_are_off(
    make_cluster: Callable[..., Cluster], tmp_path: Path
) -> None:
    cluster, workload = make_cluster(replicas=0), AppendRows()
    primary, run = cluster.primary(), RunStore(tmp_path).create("managed-failover", {})
    write_load.create_table(cluster, workload)
    primary.configure(
        {"client_min_messages": "error", "synchronous_commit": "on", "synchronous_standby_names": "absent"}
    )
    cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    with GeneratorPool() as generators, primary.session() as connection:
        clients = ClientSpec(1, through=uri(primary))
        with write_load.start_writers(cluster, run, generators, workload, writers=clients, think_s=600):
            wait_until(lambda: connection.execute(cancel).fetchall(), 60, "a commit that waits")
    assert list(run.table("writes")["outcome"]) == ["ok-with-warning"]

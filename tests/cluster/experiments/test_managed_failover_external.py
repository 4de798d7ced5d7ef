"""Failover by an external manager: labkit has only connection strings, and the tests promote manually."""

import threading
from collections.abc import Callable, Iterator

import psycopg
import pytest
from fixtures.counted_loads import WATCH_S, watch_until_written

import labkit
from labkit._internal import paths
from labkit.analysis.animation import PotentialLoss
from labkit.clusters.capabilities import Killable
from labkit.clusters.cluster import Cluster
from labkit.clusters.queries import table_ownership
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, Declined, LabkitError, WaitTimeout
from labkit.experiments.managed_failover import findings
from labkit.managers.external_cluster import SCRATCH_TABLE, attach_cluster, create_scratch_table
from labkit.results.schema import ManagedFailoverBlock, trial_events
from labkit.results.store import Run, RunStore

pytestmark = [pytest.mark.before_release, pytest.mark.usefixtures("small_clusters")]
WATCHED = {
    "manager": "external",
    "provider": "attach",
    "writers": 4,
    "before_s": 0.5,
    "timeout_s": 2,
    "lifetime_s": 1,
    "think_s": 0.05,
}


@pytest.fixture
def external(own_cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """An attached cluster, known to labkit by one multi-host connection string."""
    words = psycopg.conninfo.conninfo_to_dict(own_cluster.primary().conninfo())
    hosts = ",".join(f"{node.host}:{node.port}" for node in own_cluster.nodes)
    dsn = f"postgresql://{words['user']}:{words['password']}@{hosts}/{words['dbname']}?target_session_attrs=read-write"
    monkeypatch.setenv("LABKIT_ATTACH", dsn)
    return own_cluster


@pytest.fixture
def operator() -> Iterator[Callable[[Callable[[], object]], None]]:
    """`operator(act)` calls `act` in a thread as soon as labkit records the fault."""
    known, threads = set(RunStore(paths.runs_folder()).ids()), []

    def is_fault_recorded() -> bool:
        new = set(RunStore(paths.runs_folder()).ids("managed-failover")) - known
        return any(RunStore(paths.runs_folder()).open(name)._events_of(trial_events.FaultInjected) for name in new)

    def begin(act: Callable[[], object]) -> None:
        def wait_and_act() -> None:
            wait_until(is_fault_recorded, 60, "labkit to request the fault", interval_s=0.1)
            act()

        threads.append(threading.Thread(target=wait_and_act))
        threads[-1].start()

    yield begin
    for thread in threads:
        thread.join(timeout=60)
        assert not thread.is_alive()


def watch(**parameters: object) -> tuple[Run, ManagedFailoverBlock]:
    run = labkit.managed_failover(labkit.ManagedFailover.build(WATCHED | parameters))
    (block,) = run._blocks_of(ManagedFailoverBlock)
    return run, block


def tables(cluster: Cluster) -> list[str]:
    """Return the nodes that have labkit's table."""
    found = []
    for node in cluster.nodes:
        if node.control.running():
            with node.session() as connection:
                found += [node.name] * (table_ownership.is_created_by_labkit(connection, SCRATCH_TABLE) is not None)
    return found


def test_manual_failover_is_observed_and_audited(
    external: Cluster,
    operator: Callable[..., None],
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The old primary never returns, so the audit uses the nodes that can be read."""
    old, *replicas = external.nodes
    assert isinstance(old.control, Killable)

    def fail_over() -> None:
        """Promote the replica with the most WAL: the other could not follow one that has less."""
        old.control.kill("tree")  # type: ignore[attr-defined]
        receivers = "SELECT count(*) AS n FROM pg_stat_wal_receiver WHERE status = 'streaming'"
        wait_until(lambda: not any(node.sql(receivers).n[0] for node in replicas), 30, "streaming to end")
        replicas.sort(key=lambda node: node.sql("SELECT pg_last_wal_receive_lsn() - '0/0' AS n").n[0], reverse=True)
        replicas[0].promote()
        replicas[1].repoint(replicas[0])

    operator(fail_over)
    watch_until_written(monkeypatch, lambda: external, primaries=1)
    run, block = watch(watch_s=WATCH_S)
    new = replicas[0]
    output = capsys.readouterr().out
    assert old.name in output.partition("now:")[2].splitlines()[0]
    assert (block.old, block.new) == (old.name, new.name)
    assert block.rto_ms is not None
    assert block.rto_ms > 50
    assert block.counts is not None
    assert block.verdict == ("false" if block.counts.lost else "true")
    assert block.split_brain is None
    assert {claim.node for claim in block.claims} == {old.name, new.name}
    wait_until(lambda: not tables(external), 30, "the table to be dropped")
    assert "own manager" in findings.tabulate_main_metrics(run)["arm"].iloc[0]
    (replayed,) = labkit.replay(run).clips
    before = next(frame for frame in replayed.frames if frame.time_s == replayed.start_s)
    assert [each.price for each in before.servers if each.name == new.name] == [PotentialLoss(block.counts.lost)]


def test_split_brain_rows_are_attributed_to_the_primary_that_acknowledged_them(
    external: Cluster, operator: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A replica is promoted while the old primary keeps running."""
    old, new, _ = external.nodes
    operator(new.promote)
    watch_until_written(monkeypatch, lambda: external, primaries=2)
    run, block = watch(watch_s=WATCH_S)
    assert block.new == new.name, "the one that was promoted last"
    assert block.split_brain is not None
    assert block.split_brain.acknowledged[old.name] > 0
    assert block.split_brain.survived == {old.name: 0, new.name: block.split_brain.acknowledged[new.name]}
    assert block.verdict == "false"
    assert block.counts is not None
    assert block.counts.lost >= block.split_brain.acknowledged[old.name]
    assert block.views == ["promoted", "old"]
    last = labkit.replay(run).clips[0].frames[-1]
    assert {each.name: each.alone for each in last.servers}[old.name] == block.counts.lost
    assert set(run.table("survivors", block=0, view="old")["node"]) == {old.name}
    wait_until(lambda: not tables(external), 30, "the table to be dropped")


def test_existing_table_that_labkit_did_not_create_is_left_alone(external: Cluster) -> None:
    before = RunStore(paths.runs_folder()).ids()
    with external.primary().session() as connection:
        connection.execute(f"CREATE TABLE {SCRATCH_TABLE} AS SELECT 42 AS answer")
        with pytest.raises(BadInput, match=f"{SCRATCH_TABLE}.*did not make"):
            watch()
        assert connection.execute(f"SELECT * FROM {SCRATCH_TABLE}").fetchall() == [(42,)]
    assert RunStore(paths.runs_folder()).ids() == before, "a refusal leaves no run"


def test_timeout_names_the_replica_that_does_not_stream(external: Cluster) -> None:
    stalled = external.node("pg3")
    stalled.configure({"primary_conninfo": ""})
    wait_until(lambda: stalled.sql("SELECT pid FROM pg_stat_wal_receiver").empty, 30, "streaming to end")
    with (
        pytest.raises(WaitTimeout, match=rf"pg3 \([^)]*:{stalled.port}\): it does not stream"),
        create_scratch_table(attach_cluster("attached"), deadline_s=0.5),
    ):
        pass


def test_second_job_is_refused_even_after_a_failover(external: Cluster) -> None:
    old, new, _ = external.nodes
    with table_ownership.reserve_table(external.nodes, SCRATCH_TABLE):
        with pytest.raises(Declined, match=f"another job.*{SCRATCH_TABLE}"):
            watch()
        old.control.stop("immediate")
        new.promote()
        with pytest.raises(Declined), table_ownership.reserve_table([new], SCRATCH_TABLE):
            pass
    with table_ownership.reserve_table([new], SCRATCH_TABLE):
        pass


def test_connection_string_with_a_single_host_is_rejected(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LABKIT_ATTACH", f"postgresql://{cluster.primary().host}:{cluster.primary().port}/labkit")
    with pytest.raises(LabkitError, match="names one server"):
        watch()


def test_up_knows_no_external_manager() -> None:
    with pytest.raises(LabkitError, match="no manager 'external'"):
        labkit.up(manager="external")

"""Failovers interrupted between and inside steps: `status` reports them, and the next failover resumes them."""

import contextlib
import itertools
import json
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from subprocess import PIPE

import pytest
from fixtures.clusters import MakeCluster, write_wal
from fixtures.command_line import on_own
from subprocesses import failover_cut_off

from labkit._internal import paths
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters import fault_injection, sql
from labkit.clusters.capabilities import Killable
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.embedded.server import EmbeddedServer
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.replication import sync_replication
from labkit.clusters.system import processes
from labkit.failover import FailoverSteps, Policy, progress_journal
from labkit.results.event_types import build_event

pytestmark = pytest.mark.usefixtures("small_clusters", "short_frozen_logins")
STEPS = ("survey", "decide", "preflight", "fence", "promote_called", "promote", "repair", "route", "repoint")
PAUSED = "survey, one receiver stopped"  # only while the primary hangs
InterruptAt = Callable[[str, signal.Signals], None]
SERVE = "import failover_cut_off, labkit.cli.failovers; failover_cut_off.serve()"
"""The commands are imported before the first fork, and not again in every process."""


def problem() -> str:
    """The problem that `labkit status` reports."""
    done = on_own("status", "--json")
    assert done.exit_code == 0, done.output
    return str(json.loads(done.stdout)[0]["problem"])


@pytest.fixture(scope="module")
def interrupt_at(lab_data: Path) -> Iterator[InterruptAt]:
    """Yield a function that runs `labkit failover` or `rejoin` in a child process and signals it inside a step."""
    assert paths.data_folder() == lab_data
    command, folder = [sys.executable, "-c", SERVE], Path(failover_cut_off.__file__).parent
    with subprocess.Popen(command, cwd=folder, text=True, stdin=PIPE, stdout=PIPE, bufsize=1) as forking:
        assert forking.stdin is not None
        assert forking.stdout is not None

        def end(place: str, by: signal.Signals) -> None:
            assert forking.stdin is not None
            assert forking.stdout is not None
            forking.stdin.write(f"{place}\t{by.name}\n")
            ended = int(forking.stdout.readline())
            assert ended == (-signal.SIGKILL if by is signal.SIGKILL else 128 + by), place

        yield end
        forking.stdin.close()


def advised_commands() -> list[str]:
    """Return the commands that `labkit status` advises."""
    return re.findall(r"`(labkit .*?)`", problem())


def primaries(cluster: Cluster) -> list[str]:
    """Nodes that are primaries, or would be if they were started."""
    return [
        node.name
        for node in cluster.nodes
        if isinstance(node.control, EmbeddedServer)
        and (node.role() == "primary" if node.control.running() else node.control.starts_as_primary)
    ]


def is_free(cluster: Cluster) -> bool:
    """Return True if the failover lock can be taken, and raise otherwise."""
    with progress_journal.hold_failover_lock(cluster):
        return True


def test_failover_interrupted_after_any_step_can_be_resumed(own_cluster: Cluster) -> None:
    """The same failover is interrupted once after each step, and the last attempt completes it."""
    cluster, old = own_cluster, own_cluster.node("pg1")
    cluster.synchronous("ANY", 1, "on", deadline_s=20)
    fault_injection.inject_fault(old, "kill")
    for last in STEPS:

        def interrupt(kind: str, _last: str = last, **details: object) -> None:
            del details
            if kind == _last:
                raise KeyboardInterrupt

        with (
            contextlib.suppress(KeyboardInterrupt),
            contextlib.closing(FailoverSteps(cluster, old, log=interrupt)) as failover,
        ):
            failover.run(on_promoted=lambda _: None)
            pytest.fail(f"it was not interrupted at {last}")
        assert "failover from pg1" in problem()
        assert len([role for role in cluster.roles().values() if role == "primary"]) <= 1
    descriptions: dict[str, str] = {}

    def record_event(kind: str, **details: object) -> None:
        descriptions[kind] = build_event(kind, **details).describe()

    with contextlib.closing(FailoverSteps(cluster, old, log=record_event)) as failover:
        new = failover.run()
    assert cluster.primary() is new
    assert advised_commands() == ["labkit rejoin pg1 --name own"]
    with new.session() as connection:
        names = sql.read_settings(connection, ["synchronous_standby_names"])["synchronous_standby_names"]
    assert names == "ANY 1 (pg3, pg1)"
    assert descriptions["decide"].startswith("pg2, promoted before")
    assert "primary already" in descriptions["preflight"]
    assert all(part in descriptions["repair"] for part in ("nothing", names, "synchronous_commit = on"))


def test_failover_killed_inside_any_step_is_reported_by_status_and_resumed(
    own_cluster: Cluster, interrupt_at: InterruptAt
) -> None:
    """The same failover gets SIGINT or SIGTERM, and then SIGKILL, at each place. The last attempt completes it."""
    cluster, old = own_cluster, own_cluster.node("pg1")
    cluster.synchronous("ANY", 1, "on", deadline_s=20)
    fault_injection.inject_fault(old, "kill")
    interrupts = itertools.cycle((signal.SIGINT, signal.SIGTERM))
    for place in failover_cut_off.PLACES:
        if place == PAUSED:
            continue
        for by in (signal.SIGKILL,) if place == "promote, asked" else (next(interrupts), signal.SIGKILL):
            interrupt_at(place, by)
            reported = problem()
            assert "failover from pg1" in reported
            assert place.split(",")[0] in reported.split("step ")[1], place
            assert "`labkit failover --name own`" in reported
            assert ("pg1 is fenced" in reported) == (list(failover_cut_off.PLACES).index(place) >= 4), place
            assert len(primaries(cluster)) <= 1, place
            assert is_free(cluster)
    done = on_own("failover")
    assert done.exit_code == 0, done.output
    assert "pg2 is the primary" in done.stdout
    assert advised_commands() == ["labkit rejoin pg1 --name own"]
    assert primaries(cluster) == ["pg2"]
    cluster.wait_for_catchup(20)
    assert on_own("rejoin", "pg1").exit_code == 0
    cluster.wait_streaming(20)
    with cluster.primary().session() as connection:
        connection.execute("CREATE TABLE after ()")


def test_rejoin_killed_at_any_point_can_be_repeated_and_restores_sync_replication(
    make_cluster: MakeCluster, interrupt_at: InterruptAt
) -> None:
    """Only the old primary's files record the synchronous replication setting, and a rejoin replaces them."""
    cluster = make_cluster(replicas=1)
    cluster.synchronous("ANY", 1, "on", deadline_s=20)
    fault_injection.stop_wal_receiver(cluster.node("pg2"))
    write_wal(cluster.node("pg1"), 1)  # without WAL of its own there is nothing to rewind
    fault_injection.inject_fault(cluster.node("pg1"), "kill")
    assert on_own("failover").exit_code == 0
    for place in failover_cut_off.REJOIN_PLACES:
        interrupt_at(place, signal.SIGKILL)
        assert "rejoin of pg1" in problem(), place
        assert advised_commands() == ["labkit rejoin pg1 --name own"], place
        assert cluster.primary().name == "pg2"
    done = on_own("rejoin", "pg1")
    assert "replication is ANY 1, on" in done.output
    assert problem() == "None"
    cluster.wait_streaming(20)
    with cluster.node("pg2").session() as connection:
        assert str(sync_replication.read_sync_setting(connection)) == "ANY 1"


@pytest.mark.parametrize("place", ["fence, not marked", "promote, asked"])
def test_purge_after_a_killed_failover_leaves_no_process_file_or_journal(
    own_cluster: Cluster, interrupt_at: InterruptAt, place: str
) -> None:
    """No journal may remain, because a new cluster of the same name would take it for its own."""
    fault_injection.inject_fault(own_cluster.node("pg1"), "kill")
    interrupt_at(place, signal.SIGKILL)
    done = on_own("down", "--purge")
    assert "removed" in done.output
    assert not (paths.clusters_folder() / "own").exists()
    assert processes.find_processes_in_folder(paths.clusters_folder() / "own") == []
    assert progress_journal.read_failover_progress(own_cluster) is None
    assert is_free(own_cluster)
    EmbeddedProvider().up(ClusterSpec("own", replicas=0))
    assert problem() == "None"


def test_replicas_reconnect_to_an_unpaused_primary_after_a_killed_or_refused_failover(
    own_cluster: Cluster, interrupt_at: InterruptAt
) -> None:
    """The survey detaches a hanging primary's replicas. Neither a refusal nor SIGKILL may leave them detached."""
    cluster, old = own_cluster, own_cluster.node("pg1")
    control = old.control
    assert isinstance(control, Killable)
    fault_injection.inject_fault(old, "pause")
    interrupt_at(PAUSED, signal.SIGKILL)
    assert cluster.node("pg2").settings(["primary_conninfo"]) == {"primary_conninfo": ""}
    control.resume()
    done = on_own("failover")
    assert done.exit_code == 0, done.output
    assert "aborted" in done.stdout
    assert problem() == "None"
    cluster.wait_streaming(20)
    assert cluster.primary() is old

    fault_injection.inject_fault(old, "pause")
    interrupt_at(PAUSED, signal.SIGKILL)
    for node in (cluster.node("pg2"), cluster.node("pg3")):
        with node.session() as connection:
            connection.execute("SELECT pg_wal_replay_pause()")
    done = on_own("failover")
    assert done.exit_code == 2
    assert "replay is paused" in done.stderr
    for node in (cluster.node("pg2"), cluster.node("pg3")):
        with node.session() as connection:
            connection.execute("SELECT pg_wal_replay_resume()")
    control.resume()
    cluster.wait_streaming(20)


def test_resumed_failover_remembers_the_sync_replication_setting(own_cluster: Cluster) -> None:
    """Without hold_writes the new primary waits for no replica for a while, although commits waited for one before."""
    cluster, old = own_cluster, own_cluster.node("pg1")
    cluster.synchronous("ANY", 1, "on", deadline_s=20)
    fault_injection.inject_fault(old, "kill")

    def interrupt(kind: str, **details: object) -> None:
        del details
        if kind == "repair":
            raise KeyboardInterrupt

    with (
        contextlib.suppress(KeyboardInterrupt),
        contextlib.closing(FailoverSteps(cluster, old, Policy(hold_writes=False), log=interrupt)) as failover,
    ):
        failover.run()
    with contextlib.closing(FailoverSteps(cluster, old)) as failover:
        failover.run()
    assert failover.replication == SyncReplicationSetting("ANY", 1, "on")


def test_resumed_failover_leaves_behind_a_replica_whose_replay_is_paused(own_cluster: Cluster) -> None:
    """The paused replica already streams from the new primary, and its WAL receiver cannot be stopped."""
    cluster, old = own_cluster, own_cluster.node("pg1")
    fault_injection.inject_fault(old, "kill")

    def interrupt(kind: str, **details: object) -> None:
        del details
        if kind == "repoint":
            raise KeyboardInterrupt

    with (
        contextlib.suppress(KeyboardInterrupt),
        contextlib.closing(FailoverSteps(cluster, old, log=interrupt)) as failover,
    ):
        failover.run()
    with cluster.node("pg3").session() as connection:
        connection.execute("SELECT pg_wal_replay_pause()")
    with contextlib.closing(FailoverSteps(cluster, policy=Policy(deadline_s=5))) as failover:
        assert failover.run() is cluster.primary()
    assert list(failover.left_behind) == ["pg3"]

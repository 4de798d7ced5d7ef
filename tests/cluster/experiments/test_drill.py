"""The failover drill, step by step as a student runs it in a notebook, and abandoned drills."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from fixtures.clusters import write_wal
from fixtures.command_line import invoke
from fixtures.process_state import filter_by_command

import labkit
from labkit.clusters import fault_injection, providers
from labkit.clusters.providers.embedded.cluster_template import ClusterTemplate
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.replication import sync_replication
from labkit.clusters.system import procfs
from labkit.clusters.waiting import wait_until
from labkit.course.lessons.failover import LESSON
from labkit.errors import BadInput, ClusterError, RunUnreadable
from labkit.experiments.failover import findings
from labkit.experiments.failover.drill import FailoverDrill
from labkit.experiments.failover.step_summary import StepSummary
from labkit.failover import Refused
from labkit.results import client_write_log
from labkit.results.schema.trial_events import ReplicasHeldBack
from labkit.results.store import RunStore

pytestmark = pytest.mark.usefixtures("small_clusters")
NAME = "drill-test"
SMALL = {"cluster": NAME, "by_hand": True, "writers": 4, "think_s": 0.02}
SMALL |= {"before_s": 0.4, "after_s": 0.2, "sample_interval_s": 0.2}
BEGIN_S = 90
END_S = 40


@pytest.fixture
def drill(provider: EmbeddedProvider) -> Iterator[FailoverDrill]:
    """A drill by hand, on a cluster of its own."""
    assert NAME not in provider.list_cluster_names()
    made = FailoverDrill(labkit.Failover.build(SMALL))
    yield made
    made.abort()


def running(name: str = NAME) -> list[str]:
    cluster = providers.get_provider("embedded").find(name)
    return [node.name for node in cluster.nodes if node.control.running()] if cluster else []


def take_step(drill: FailoverDrill, verb: str) -> StepSummary:
    """Run one step, and check that its summary renders as text and HTML."""
    step = getattr(drill, verb)()
    assert len(step.lines) > 0, verb
    assert all(line.description in str(step) for line in step)
    assert "<table" in step._repr_html_()
    return step


def test_manual_drill_enforces_step_order_and_summarizes_every_step(drill: FailoverDrill) -> None:
    assert drill.run.status == "started"
    with pytest.raises(ClusterError, match=r"promote\(\).*write\(\) comes first"):
        drill.promote()
    assert "10 writers" not in str(take_step(drill, "write"))
    assert "pg1 is lost: kill" in str(take_step(drill, "lose_primary"))
    with pytest.raises(ClusterError, match=r"survey\(\) comes first"):
        drill.promote()
    with pytest.raises(RunUnreadable, match=r"decide\(\) comes first"):
        findings.tabulate_promotion_candidates(drill.run)
    assert len(take_step(drill, "survey").lines) == 2
    take_step(drill, "decide")
    assert list(findings.tabulate_promotion_candidates(drill.run).columns) == ["pg2", "pg3"], (
        "the table is there before the run is over"
    )
    take_step(drill, "preflight")
    take_step(drill, "fence")
    promoted = take_step(drill, "promote")
    assert "is the primary" in promoted.lines[-1].description
    assert str(drill.promote()) == str(promoted), "repeating a step only shows its summary"
    take_step(drill, "repair")
    take_step(drill, "route")
    assert "first_write" not in set(findings.load_step_times(drill.run)["step"])
    assert "has acknowledged" in str(take_step(drill, "repoint"))
    assert "ok" in str(take_step(drill, "stop_writing"))
    assert "audit passed" in str(take_step(drill, "read_back"))
    assert findings.tabulate_results(drill.run).shape[1] == 2, "promoted and other; the dead primary is not read yet"
    assert "pg_rewind" in str(take_step(drill, "rejoin"))
    assert drill.close().status == "complete"
    assert running() == []
    assert findings.tabulate_results(drill.run).shape[1] == 3
    assert drill.run.blocks[0].host_cpu is not None or not procfs.HAS_PROCFS
    assert "by hand" in [doubt.tag for doubt in drill.run.answer.doubts]

    shown = FailoverDrill(labkit.Failover.build({"run_id": drill.run.id, "by_hand": True}))
    assert str(shown.promote()) == str(promoted)
    assert shown.close().status == "complete"


def test_lagging_replica_is_refused_until_data_loss_is_accepted(provider: EmbeddedProvider) -> None:
    assert NAME not in provider.list_cluster_names()
    with FailoverDrill(labkit.Failover.build(SMALL | {"fault": "kill-one-behind"})) as drill:
        drill.write()
        drill.lose_primary()
        drill.survey()
        [wrong] = drill.run._events_of(ReplicasHeldBack)[0].nodes
        [right] = {"pg2", "pg3"} - {wrong}
        with pytest.raises(BadInput, match=r"'pg1'.*pg2, pg3"):
            drill.decide(to="pg1")
        with pytest.raises(Refused, match=f"{wrong} has .* less than {right}"):
            drill.decide(to=wrong)
        assert f"{right} is chosen" in str(drill.decide(to=right))
        drill.decide(to=wrong, accept_data_loss=True)
        assert f"{wrong} is chosen" in str(drill.look())
        assert "received more" in str(drill.look())
        for verb in ("preflight", "fence", "promote", "repair", "route", "repoint"):
            take_step(drill, verb)
        assert f"{right} cannot follow it" in str(drill.look())
        drill.run_remaining_steps()
        assert drill.cluster is not None
        assert drill.cluster.roles() == {"pg1": "replica", right: "replica", wrong: "primary"}
    lost = len(findings.audit_all_servers(drill.run)["promoted"].lost)
    _, better, other = (question.compute_answer(drill.run) for question in LESSON.questions)
    assert lost > 0
    assert not drill.run.answer.problems, "a loss that was accepted is a finding"
    assert (better.value, other.value) == (0, lost)
    assert f"{right} had received more" in other.explanation


@pytest.mark.before_release
def test_second_failover_drill_aborts_the_first_and_can_override_a_quorum_refusal(drill: FailoverDrill) -> None:
    """With ANY 1 of two replicas and one down, the quorum cannot be proven. The refusal is then overridden."""
    drill.write()
    first, drill = drill, FailoverDrill(labkit.Failover.build(SMALL))
    assert first.run.status == "failed"
    assert "left after write()" in first.run.problem
    assert first.close().status == "failed"
    with pytest.raises(ClusterError, match="closed"):
        first.lose_primary()
    assert len(running()) == 3
    assert drill.cluster is not None
    drill.write()
    fault_injection.inject_fault(drill.cluster.node("pg3"), "kill")
    fault_injection.stop_wal_receiver(drill.cluster.node("pg2"))
    write_wal(drill.cluster.node("pg1"), 1)
    drill.lose_primary()
    drill.survey()
    with pytest.raises(Refused, match="quorum cannot"):
        drill.decide()
    assert findings.tabulate_promotion_candidates(drill.run).loc["answers"].to_dict() == {"pg2": "yes", "pg3": "no"}
    with pytest.raises(ClusterError, match=r"survey\(\) comes first"):
        drill.preflight()
    assert drill.cluster.node("pg2").role() == "replica"
    overridden = drill.decide(accept_data_loss=True)
    assert "pg2 is chosen" in str(overridden)
    assert "overridden" in str(overridden)
    for verb in ("preflight", "fence", "promote", "repair", "route", "repoint", "stop_writing", "read_back"):
        take_step(drill, verb)
    assert drill.cluster.node("pg2").role() == "primary"
    assert drill.run.blocks[0].overridden
    assert drill.run.blocks[0].verdict == "true"
    assert drill.close().status == "complete"
    assert running() == []


ABANDONED = f"""
import labkit, sys, time
from labkit.clusters.waiting import wait_until
drill = labkit.FailoverDrill(labkit.Failover.build({SMALL!r}))
drill.write()
with drill.cluster.primary().session() as connection:
    wait_until(lambda: connection.execute("SELECT count(*) > 20 FROM appended").fetchone()[0], 60, "20 rows")
for verb in sys.argv[1:]:
    getattr(drill, verb)()
print("taken", flush=True)
for _ in range(2000):  # signal.pause() would miss a signal that comes just before it
    time.sleep(0.05)
"""


@pytest.mark.before_release
@pytest.mark.usefixtures("provider")
def test_sigterm_during_a_drill_fails_the_run_and_stops_the_servers(
    lab_data: Path, prepared_small: ClusterTemplate
) -> None:
    """Between route and repoint: writers wait on a primary that acknowledges nothing yet."""
    prepared_small.create_clone(lab_data / "clusters", NAME, replicas=2)
    environment = os.environ | {"LABKIT_DATA": str(lab_data)}
    verbs = ("lose_primary", "survey", "decide", "preflight", "fence", "promote", "repair", "route")
    command = [sys.executable, "-c", ABANDONED, *verbs]
    process = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True)
    try:
        assert process.stdout is not None
        assert process.stdout.readline() == "taken\n"
        process.send_signal(signal.SIGTERM)
        process.wait(END_S)
    finally:
        process.kill()
        process.wait()
    assert process.returncode == -signal.SIGTERM
    run = RunStore(lab_data / "runs").latest("failover")
    assert run.status == "failed"
    assert all(part in run.problem for part in ("after route()", "SIGTERM", "not healthy")), run.problem
    assert running() == []
    assert (client_write_log.read_writes(run)["outcome"] == "ok").sum() > 10, "the write log of the writers is kept"
    with pytest.raises(ClusterError, match=r"is not healthy.*labkit\.down\(.*purge=True\)"):
        FailoverDrill(labkit.Failover.build(SMALL))
    labkit.down(NAME, purge=True)


@pytest.mark.before_release
def test_sigkill_during_a_drill_ends_the_writers_and_leaves_the_run_interrupted(
    lab_data: Path, prepared_small: ClusterTemplate
) -> None:
    prepared_small.create_clone(lab_data / "clusters", NAME, replicas=2)
    environment = os.environ | {"LABKIT_DATA": str(lab_data)}
    command = [sys.executable, "-c", ABANDONED, "lose_primary"]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "taken\n"
        started = psutil.Process(process.pid).children(recursive=True)
        workers = filter_by_command(started, "spawn_main")
        run = RunStore(lab_data / "runs").latest("failover")
        assert run.state == "running"
        process.kill()
    assert workers
    assert psutil.wait_procs(workers, timeout=60)[1] == []
    assert run.state == "cut off"
    assert "was killed" in invoke("runs", "-n", "1").output
    assert (client_write_log.read_writes(run)["outcome"] == "ok").sum() > 10, "the write log of the writers is kept"
    wait_until(lambda: not running(), 60, "the end of the servers with their job")
    labkit.down(NAME, purge=True)


@pytest.mark.before_release
def test_drill_restores_the_sync_replication_setting_of_an_existing_cluster(provider: EmbeddedProvider) -> None:
    cluster = provider.up(ClusterSpec(NAME))
    try:
        cluster.synchronous("FIRST", 2, "remote_write", deadline_s=20)
        with FailoverDrill(labkit.Failover.build(SMALL | {"by_hand": False, "mode": "ANY 1"})) as drill:
            drill.run_remaining_steps()
        with cluster.primary().session() as connection:
            found = sync_replication.read_sync_setting(connection)
        assert (str(found), found.level) == ("FIRST 2", "remote_write")
        assert cluster.primary().name != "pg1"
    finally:
        provider.down(NAME, purge=True)


@pytest.mark.before_release
def test_drill_continues_when_a_replica_dies_before_repoint(drill: FailoverDrill) -> None:
    for verb in ("write", "lose_primary", "survey", "decide", "preflight", "fence", "promote", "repair", "route"):
        getattr(drill, verb)()
    assert drill.cluster is not None
    fault_injection.inject_fault(drill.cluster.replicas()[0], "kill")
    assert "has acknowledged" in str(drill.repoint())

"""Retries, cleanup and waits in managed-failover trials whose cluster fails to start or to recover."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

import pytest

from labkit.errors import ClusterError, WaitTimeout
from labkit.experiments.managed_failover import runner
from labkit.experiments.managed_failover.parameters import ManagedFailover
from labkit.experiments.managed_failover.runner import TrialQueue, TrialWorker
from labkit.experiments.managed_failover.trial import is_down_without_supervisor
from labkit.results.schema import events
from labkit.results.store import Run, RunStore

P = ManagedFailover.build({"manager": "labkit"})


class FailingRecreate:
    """Counts attempts to create a cluster, and fails each one."""

    def __init__(self) -> None:
        self.asked = 0

    def __call__(self, *_: object) -> NoReturn:
        self.asked += 1
        raise WaitTimeout("timed out after 120 s waiting for cluster managed to be healthy")


@pytest.fixture
def run(tmp_path: Path) -> Run:
    return RunStore(tmp_path).create(P.experiment, P.as_dict())


def a_lane(is_alive=True) -> TrialWorker:
    return TrialWorker("managed", SimpleNamespace(are_workers_alive=lambda: is_alive))


@pytest.mark.parametrize(("ended", "is_alive", "attempts"), [(False, True, 3), (True, True, 1), (False, False, 1)])
def test_failed_cluster_setup_is_retried_unless_its_parallel_worker_or_generator_has_ended(
    run: Run, ended: bool, is_alive: bool, attempts: int
) -> None:
    lane, recreate = a_lane(is_alive), FailingRecreate()
    lane.ended = ended
    with pytest.raises(ClusterError, match="to be healthy"):
        runner._run_trial(P, 0, P.combinations[0], run, lane, recreate)
    assert recreate.asked == attempts
    assert len(run._events_of(events.TrialSetupFailed)) == attempts - 1


def test_failed_removal_of_one_cluster_does_not_stop_removal_of_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """A lane that has not noticed the failure may still be creating its cluster. The first error is raised."""
    removed: list[str] = []
    killed: list[object] = []

    class Provider:
        def down(self, name: str, *, purge: bool) -> None:
            assert purge
            assert len(killed) == 2, "all writers are killed before the first removal"
            removed.append(name)
            raise WaitTimeout("timed out after 120 s waiting for another labkit")

    class Generators:
        def kill(self) -> None:
            killed.append(self)

    def work(lane: TrialWorker) -> None:
        if lane.name == "one":
            raise ClusterError("it broke")

    made: Any = [Generators(), Generators()]
    monkeypatch.setattr("labkit.clusters.providers.get_provider", lambda _: Provider())
    both = [TrialWorker("one", made[0]), TrialWorker("two", made[1])]
    with pytest.raises(ClusterError, match="it broke"):
        runner.run_trial_workers(both, work, TrialQueue([], 1))
    assert removed == ["one", "two"]
    assert all(lane.ended for lane in both)


def a_program(*, runs: bool) -> Any:
    return SimpleNamespace(running=lambda: runs)


@pytest.mark.parametrize(
    ("agent", "watcher", "server", "abandoned"),
    [
        (None, False, False, True),
        (None, True, False, False),
        (None, False, True, False),
        (False, True, False, True),  # a monitor starts no server
        (True, True, False, False),
    ],
)
def test_stopped_node_is_detected_as_unsupervised_when_no_agent_can_restart_it(
    agent: bool | None, watcher: bool, server: bool, abandoned: bool
) -> None:
    """`agent` is whether the node's agent runs, or None if one program watches all nodes."""
    agents = {} if agent is None else {"pg1": a_program(runs=agent)}
    cluster: Any = SimpleNamespace(agents=agents, stores=[a_program(runs=watcher)])
    node: Any = SimpleNamespace(name="pg1", control=a_program(runs=server))
    assert is_down_without_supervisor(cluster, node) is abandoned

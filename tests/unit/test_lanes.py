"""Which cluster gets which trials, where several are tried side by side."""

from __future__ import annotations

from labkit.experiments.managed_failover.drive import TrialQueue
from labkit.experiments.managed_failover.parameters import ManagedFailover

PARAMETERS = ManagedFailover.build({"manager": "labkit,patroni", "modes": "async", "trials": 2})
CELLS = PARAMETERS.cells
PLAN = list(enumerate(CELLS * 2))


def test_one_cluster_gets_every_trial_in_the_order_of_the_plan() -> None:
    queue, arm, taken = TrialQueue(PLAN, len(CELLS)), None, []
    while trials := queue.take(arm):
        arm = trials[0][1].arm
        taken += [number for number, _ in trials]
    by_round = [sorted(taken[: len(CELLS)]), sorted(taken[len(CELLS) :])]
    assert by_round == [list(range(len(CELLS))), list(range(len(CELLS), 2 * len(CELLS)))]


def test_a_cluster_keeps_its_manager_as_long_as_the_round_has_trials_of_it() -> None:
    queue = TrialQueue(PLAN, len(CELLS))
    first, second = queue.take(None), queue.take(None)
    assert {cell.manager for _, cell in first} == {"labkit"}
    assert {cell.manager for _, cell in second} == {"patroni"}
    assert {cell.manager for _, cell in queue.take(second[0][1].arm)} == {"patroni"}
    assert {cell.manager for _, cell in queue.take(second[0][1].arm)} == {"labkit"}
    assert queue.take(None) == []


def test_with_a_cluster_for_each_manager_none_is_made_twice() -> None:
    queue = TrialQueue(list(enumerate(CELLS * 3)), len(CELLS), lanes=2)
    quick, _ = queue.take(None), queue.take(None)
    assert [queue.take(quick[0][1].arm)[0][1].manager for _ in range(3)] == ["labkit", "labkit", "patroni"]


def test_nobody_gets_a_trial_of_a_queue_that_is_closed() -> None:
    queue = TrialQueue(PLAN, len(CELLS))
    queue.close()
    assert queue.take(None) == []

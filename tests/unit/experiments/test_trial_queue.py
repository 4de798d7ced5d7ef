"""`TrialQueue` distributes managed-failover trials among clusters that run in parallel."""

from labkit.experiments.managed_failover.parameters import ManagedFailover
from labkit.experiments.managed_failover.runner import TrialQueue

PARAMETERS = ManagedFailover.build({"manager": "labkit,patroni", "modes": "async", "trials": 2})
CELLS = PARAMETERS.combinations
PLAN = list(enumerate(CELLS * 2))


def test_single_cluster_gets_every_trial_round_by_round() -> None:
    queue, arm, taken = TrialQueue(PLAN, len(CELLS)), None, []
    while trials := queue.take_next_trials(arm):
        arm = trials[0][1].arm
        taken += [number for number, _ in trials]
    by_round = [sorted(taken[: len(CELLS)]), sorted(taken[len(CELLS) :])]
    assert by_round == [list(range(len(CELLS))), list(range(len(CELLS), 2 * len(CELLS)))]


def test_trial_queue_gives_a_cluster_trials_of_the_same_manager_until_the_round_has_none() -> None:
    queue = TrialQueue(PLAN, len(CELLS))
    first, second = queue.take_next_trials(None), queue.take_next_trials(None)
    assert {cell.manager for _, cell in first} == {"labkit"}
    assert {cell.manager for _, cell in second} == {"patroni"}
    assert {cell.manager for _, cell in queue.take_next_trials(second[0][1].arm)} == {"patroni"}
    assert {cell.manager for _, cell in queue.take_next_trials(second[0][1].arm)} == {"labkit"}
    assert queue.take_next_trials(None) == []


def test_parallel_worker_keeps_its_manager_across_rounds_when_each_manager_has_a_worker() -> None:
    queue = TrialQueue(list(enumerate(CELLS * 3)), len(CELLS), lanes=2)
    quick, _ = queue.take_next_trials(None), queue.take_next_trials(None)
    assert [queue.take_next_trials(quick[0][1].arm)[0][1].manager for _ in range(3)] == ["labkit", "labkit", "patroni"]


def test_closed_queue_returns_no_trials() -> None:
    queue = TrialQueue(PLAN, len(CELLS))
    queue.close()
    assert queue.take_next_trials(None) == []

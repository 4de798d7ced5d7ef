"""The counter behind a node's load, when tasks start and exit."""

import asyncio
from types import SimpleNamespace

import pytest

from labkit.clusters.capabilities import TaskReading
from labkit.clusters.system.procfs import TICKS_PER_S
from labkit.clusters.system.task_times import ProcessTimes, TaskTimes
from labkit.metrics.node_load_probe import LoadCounter, NodeLoadProbe


def process(pid: int, run_s: float, wait_s: float, reaped_s: float = 0) -> ProcessTimes:
    return ProcessTimes(round((run_s + reaped_s) * TICKS_PER_S), {pid: TaskTimes(run_s, wait_s)})


PARENT, CHILD = process(1, 5, 5), process(2, 100, 200)


@pytest.mark.parametrize(
    ("readings", "totals_s"),
    [
        pytest.param([[PARENT, process(2, 100.25, 200.75)]], [1], id="busy child"),
        pytest.param([[PARENT, CHILD, process(3, 0.25, 0.25)]], [0.5], id="new child"),
        pytest.param([[process(1, 5, 5, reaped_s=100.5)]], [0.5], id="exited child"),
        pytest.param([[process(1, 5, 5, reaped_s=2), CHILD]], [2], id="children between two readings"),
        pytest.param([[process(1, 5, 5, reaped_s=2), CHILD, process(3, 0.1, 0.3)]], [8.4], id="exited children waited"),
        pytest.param(
            [[PARENT, CHILD, process(3, 0.1, 0.3)], [process(1, 5, 5, reaped_s=1.1), CHILD]],
            [0.4, 4.4],
            id="no new child in a reading",
        ),
        pytest.param(
            [*[[PARENT, CHILD, process(3, 0.1, 0.3)]] * 6, [process(1, 5, 5, reaped_s=1.1), CHILD]],
            [*[0.4] * 6, 1.4],
            id="outdated sample",
        ),
        pytest.param([[PARENT], [process(1, 5, 5, reaped_s=100)]], [0, 0], id="child reaped during a reading"),
        pytest.param([[process(1, 0.25, 0.25)], [process(1, 1, 0.5)]], [0.5, 1.5], id="restart"),
    ],
)
def test_the_counter_neither_falls_nor_jumps(readings: list[list[ProcessTimes]], totals_s: list[float]) -> None:
    counter = LoadCounter()
    counter.add_reading([PARENT, CHILD], 0)
    for second, (processes, total_s) in enumerate(zip(readings, totals_s, strict=True), 1):
        counter.add_reading(processes, second * 10**9)
        assert counter.total_s == pytest.approx(total_s)


@pytest.mark.parametrize("tasks", [{}, {1: TaskTimes(0, 0)}], ids=["no file", "only zeros"])
def test_a_kernel_without_schedstat_gives_a_reason_and_no_load(tasks: dict[int, TaskTimes]) -> None:
    reader = SimpleNamespace(may_block=False, read_tasks=lambda: TaskReading({"pg1": [ProcessTimes(9, tasks)]}, 0))
    probe = NodeLoadProbe({"pg1": SimpleNamespace(open_task_reader=lambda _: reader)})
    assert asyncio.run(probe.read()) == []
    assert "schedstat" in probe.reasons["pg1"]

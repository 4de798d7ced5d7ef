"""The probe of each node's load: the mean number of its tasks that run or wait for a core.

The load is the rate of a counter, the sum of the tasks' CPU time and run-queue time. Unlike the kernel's load average,
it does not lag, and leaves out tasks that wait for the disk.
"""

import asyncio
import statistics
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

from labkit.clusters.capabilities import SupportsTaskTimes, TaskReader
from labkit.clusters.system import procfs
from labkit.clusters.system.task_times import ProcessTimes, TaskTimes
from labkit.errors import ClusterError
from labkit.metrics.probe import DescriptiveProbe, Reading, TimestampedReadings
from labkit.results.checkers.host_cpu import HOST

LOAD_SECONDS = "load_seconds_total"
_ATTACHED_REASON = "labkit did not start this server: labkit can query it, but cannot see its processes and files"
_NO_PROCESSES_REASON = "its processes were not found in /proc: it was down, or the system hides them"
_NO_SCHEDSTAT_REASON = "the kernel does not report run-queue time in /proc/PID/schedstat (CONFIG_SCHED_INFO)"
_MIN_SAMPLED_TASKS = 8  # With fewer, a single task that has hardly run yet can cause a spike.
_MAX_SAMPLE_AGE_NS = 5 * 10**9


class _ExitedTaskEstimator:
    """An estimator of the run-queue time of exited tasks, from their CPU time and a sample of new tasks.

    The chance that a reading finds a short-lived task grows with the time that it runs and waits. So the plain mean of
    the sampled tasks' run / (run + wait) estimates that share for all of them; the ratio of their sums is too low.
    """

    def __init__(self) -> None:
        self._run_shares: list[tuple[int, float]] = []  # with the time of each reading
        self._unseen_run_s = 0.0

    def sample_tasks(self, new_tasks: Sequence[TaskTimes], at_ns: int) -> None:
        """Replace the sample with these tasks. If they are few, keep the latest of the earlier ones too."""
        new = [(at_ns, task.run_s / (task.run_s + task.wait_s)) for task in new_tasks if task.run_s]
        recent = [(seen_ns, share) for seen_ns, share in self._run_shares if at_ns - seen_ns <= _MAX_SAMPLE_AGE_NS]
        self._run_shares = [*recent, *new][-max(len(new), _MIN_SAMPLED_TASKS) :]

    def estimate_wait_s(self, unseen_run_s: float) -> float:
        """Return the run-queue time that goes with CPU time which no live task accounts for; 0 without a sample."""
        # Whole ticks make `unseen_run_s` swing around 0. Carry a negative rest over, so that the swings cancel.
        run_s = self._unseen_run_s + unseen_run_s
        self._unseen_run_s = min(run_s, 0.0)
        if run_s <= 0 or not self._run_shares:
            return 0.0
        return run_s / statistics.fmean(share for _, share in self._run_shares) - run_s


class LoadCounter:
    """The seconds for which one node's tasks have run or waited for a core since the first reading. It never falls.

    The kernel keeps the CPU time of a task that exits, but not its run-queue time. So the time that a task has waited
    since its last reading is estimated. With a connection for each request, that is most of the load.
    """

    def __init__(self) -> None:
        self.total_s = 0.0
        self._tasks: dict[int, TaskTimes] = {}
        self._exited_tasks = _ExitedTaskEstimator()
        self._cpu_ticks = 0
        self._did_ticks_fall = False
        self._read_at_ns: int | None = None

    def add_reading(self, processes: Sequence[ProcessTimes], at_ns: int) -> None:
        tasks = {task_id: times for process in processes for task_id, times in process.tasks.items()}
        cpu_ticks = sum(process.cpu_ticks for process in processes)
        did_ticks_fall = cpu_ticks < self._cpu_ticks
        if self._read_at_ns is not None:
            elapsed_s = (at_ns - self._read_at_ns) / 1e9
            increases = [_compute_increase(self._tasks.get(task), times, elapsed_s) for task, times in tasks.items()]
            seen_run_s = sum(increase.run_s for increase in increases)
            self._exited_tasks.sample_tasks([times for task, times in tasks.items() if task not in self._tasks], at_ns)
            # The ticks fall at a restart. They also dip for one reading if a child is reaped during that reading.
            if did_ticks_fall or self._did_ticks_fall:
                self.total_s += seen_run_s
            else:
                run_s = (cpu_ticks - self._cpu_ticks) / procfs.TICKS_PER_S
                self.total_s += run_s + self._exited_tasks.estimate_wait_s(run_s - seen_run_s)
            self.total_s += sum(increase.wait_s for increase in increases)
        self._tasks, self._read_at_ns = tasks, at_ns
        self._cpu_ticks, self._did_ticks_fall = cpu_ticks, did_ticks_fall


def _compute_increase(before: TaskTimes | None, now: TaskTimes, elapsed_s: float) -> TaskTimes:
    if before is not None and now.run_s >= before.run_s and now.wait_s >= before.wait_s:
        return TaskTimes(now.run_s - before.run_s, now.wait_s - before.wait_s)
    # The task is new, or the previous reading missed it: /proc can skip a task while another one exits.
    return TaskTimes(min(now.run_s, elapsed_s), min(now.wait_s, elapsed_s))


class NodeLoadProbe(DescriptiveProbe):
    """A probe of `load_seconds_total` for all nodes and containers, whose controllers are given by name.

    A node that is down has no reading. `reasons` explains, for each node, why it would have no reading at all.
    """

    node, name = HOST, "node load"
    figure, metrics = "load", (LOAD_SECONDS,)

    def __init__(self, controls: Mapping[str, object]) -> None:
        measurable = {name: control for name, control in controls.items() if isinstance(control, SupportsTaskTimes)}
        self.reasons = {name: _NO_PROCESSES_REASON if name in measurable else _ATTACHED_REASON for name in controls}
        self._counters = {name: LoadCounter() for name in measurable}
        self._thread = ThreadPoolExecutor(1, "labkit-node-load-probe")
        self._reader: TaskReader | None = None
        with self.tolerate_failure(self.figure, self.metrics):
            try:
                if measurable:
                    self._reader = next(iter(measurable.values())).open_task_reader(measurable)
            except ClusterError as error:
                self.reasons |= dict.fromkeys(measurable, error.reason)

    def list_subjects(self) -> list[str]:
        return list(self._counters)

    def add_failure(self, figure: str, metrics: Collection[str], reason: str) -> None:
        super().add_failure(figure, metrics, reason)
        self.reasons |= dict.fromkeys(self._counters, reason)

    async def read(self) -> list[Reading]:
        if self._reader is None:
            return []
        if self._reader.may_block:
            reading = await asyncio.wrap_future(self._thread.submit(self._reader.read_tasks))
        else:
            reading = self._reader.read_tasks()
        readings = TimestampedReadings([], reading.at_ns)
        for node, processes in reading.processes.items():
            if any(task.run_s for process in processes for task in process.tasks.values()):
                self._counters[node].add_reading(processes, reading.at_ns)
                readings.append((node, LOAD_SECONDS, self._counters[node].total_s))
            elif processes:
                self.reasons[node] = _NO_SCHEDSTAT_REASON
        return readings

    def close(self) -> None:
        if self._reader is not None:
            self._thread.submit(self._reader.close)
        self._thread.shutdown(wait=False)

"""Submission of a load to an executor so that it runs at most once.

A distributed executor assumes that tasks have no side effects, and gives a dead worker's task to another worker. For a
load, that would send the same writes again, and record only the second attempt.

| executor | how a second attempt is refused |
|---|---|
| the standard library's pools | They never repeat a task. |
| Dask | The first attempt sets an Event on the scheduler. |
| any other | The task must arrive before a deadline, and sends nothing until then. |
"""

import sys
import time
import uuid
from collections.abc import Callable, Mapping
from concurrent.futures import BrokenExecutor, CancelledError, Executor, Future, ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial

from labkit._internal.remedies import make_text_remedy
from labkit.errors import LoadError
from labkit.loadgen.generator.clock_offsets import ClockOffset, find_own_clock_offset

_ARRIVAL_WINDOW_NS = 3_000_000_000


def submit_once[T](executor: Executor, task: Callable[[], T], clocks: Mapping[str, ClockOffset]) -> Future[T]:
    """Submit `task`. If the executor starts it a second time, the future raises LoadError instead."""
    if _is_dask(executor):
        # Dask takes these keywords itself. A retry would replace the task's own error with the refusal to run again.
        options = {"pure": False, "retries": 0}
        return executor.submit(partial(_run_unless_started, task, f"labkit-{uuid.uuid4().hex}"), **options)
    if delay_ns := get_start_delay_ns(executor):
        return executor.submit(_run_at_deadline, task, time.monotonic_ns() + delay_ns, clocks)
    return executor.submit(task)


def get_start_delay_ns(executor: Executor) -> int:
    """Return for how long `submit_once` holds back a task on this executor."""
    return (
        0 if _is_dask(executor) or type(executor) in (ThreadPoolExecutor, ProcessPoolExecutor) else _ARRIVAL_WINDOW_NS
    )


def list_worker_death_errors() -> tuple[type[Exception], ...]:
    """Return the exceptions with which an executor gives up a task whose worker has died."""
    dask = sys.modules.get("distributed")
    return (BrokenExecutor, CancelledError, *([dask.KilledWorker] if dask else []))


def _is_dask(executor: Executor) -> bool:
    dask = sys.modules.get("distributed.cfexecutor")
    return dask is not None and isinstance(executor, dask.ClientExecutor)


def _run_unless_started[T](task: Callable[[], T], name: str) -> T:
    # The event is never cleared, because Dask also repeats a finished task if the worker with its result dies.
    started = sys.modules["distributed"].Event(name)  # an optional dependency, which the worker has loaded
    if started.is_set():
        reason = "a Dask worker died during the load; its records are lost, and its requests were not sent again"
        raise LoadError(reason, remedy=make_text_remedy("check the worker's log and memory limit"))
    started.set()
    return task()


def _run_at_deadline[T](task: Callable[[], T], deadline_ns: int, clocks: Mapping[str, ClockOffset]) -> T:
    """Run `task` at `deadline_ns` on the submitter's clock. An attempt that follows a started one is then too late."""
    clock = find_own_clock_offset(clocks)
    left_ns = deadline_ns + clock.offset_ns - time.monotonic_ns()
    if left_ns < 2 * clock.bound_ns:  # the clocks of two workers may be off in opposite directions
        reason = (
            "a worker died or failed during the load, or none was free in time; the load was not started late, "
            "because that could send its requests twice"
        )
        raise LoadError(reason, remedy=make_text_remedy("check the workers' logs, and that each process has a worker"))
    time.sleep(left_ns / 1e9)
    return task()

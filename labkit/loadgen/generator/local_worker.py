"""The code inside a local worker of `GeneratorPool`: its set-up, and its agreements with the other workers."""

from __future__ import annotations

import contextlib
import gc
import multiprocessing
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from multiprocessing.sharedctypes import Synchronized
from multiprocessing.synchronize import Barrier

import numpy as np

from labkit.errors import LoadError
from labkit.loadgen.generator.agreed_time import AgreedTime
from labkit.loadgen.generator.engine import run_load
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.workloads.base import HttpWorkload, Workload
from labkit.results.schema import LoadStats

# Set in each local worker: the pool's barrier, and the times that all workers share.
_barrier: Barrier | None = None
_start_ns: Synchronized[int] | None = None
_warmup_end: AgreedTime | None = None
_stall: SharedStall | None = None
_worker_index = 0
_BARRIER_TIMEOUT_S = 60.0
_START_DELAY_NS = 20_000_000  # the time allowed for all workers to wake up from the barrier
_TURN_START_DELAY_NS = 5_000_000  # less, because a worker that wakes late for a turn still measures the same period
_start_delay_ns = _START_DELAY_NS  # of the current wait; the barrier's action takes no argument


@dataclass(frozen=True)
class SharedStall:
    """A stall at the end of a turn, as the shards agree on it. A shard that has seen no stall proposes 0 as `seen`."""

    seen: AgreedTime
    end: AgreedTime


@dataclass(frozen=True)
class LocalWorker:
    """A local worker process, as a job of `GeneratorPool.run_on_each_worker` sees it."""

    index: int
    """The worker's number, from 0. It is the same in all jobs."""
    stall: SharedStall
    _barrier: Barrier

    def wait_for_others(self, extra_timeout_s: float = 0.0) -> int:
        """Wait until all workers call this, and return a common start time; 0 if there is no other worker."""
        return _wait_at_barrier(extra_timeout_s, _TURN_START_DELAY_NS) if self.count > 1 else 0

    @property
    def count(self) -> int:
        """The number of workers in the pool."""
        return self._barrier.parties

    @property
    def has_other_failed(self) -> bool:
        return self._barrier.broken


class OtherShardFailed(LoadError):
    """Another worker failed to start its share of the load. That worker's error gives the cause."""


def run_local_shard(spec: LoadSpec) -> LoadStats:
    """Run one worker's share of a load on this machine. All workers start once the last one has connected."""
    with _release_others_on_error():
        return run_load(spec, _wait_at_barrier, _warmup_end)


def run_as_worker[S, T](run: Callable[[S, LocalWorker], T], spec: S) -> tuple[int, T]:
    assert _barrier is not None
    assert _stall is not None
    with _release_others_on_error():
        return _worker_index, run(spec, LocalWorker(_worker_index, _stall, _barrier))


@contextlib.contextmanager
def _release_others_on_error() -> Iterator[None]:
    """Break the barrier if the with-block raises, so that the other workers do not wait for this one."""
    assert _barrier is not None
    try:
        yield
    except threading.BrokenBarrierError:
        raise OtherShardFailed("another shard of the load could not start") from None
    except BaseException:
        _barrier.abort()
        raise


def init_worker(barrier: Barrier, start: Synchronized[int], warmup_end: AgreedTime, stall: SharedStall) -> None:
    """Set up a worker process: leave SIGINT and SIGTERM to the parent, and exit when the parent does."""
    global _barrier, _start_ns, _warmup_end, _stall
    _barrier, _start_ns, _warmup_end, _stall = barrier, start, warmup_end, stall
    gc.freeze()  # Exclude imported objects from the garbage collections that run before each load and at exit.
    for signal_number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signal_number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
    threading.Thread(target=_exit_with_parent, name="labkit-parent", daemon=True).start()


def _exit_with_parent() -> None:
    """Exit when the parent dies. A killed parent cannot shut its workers down, so they would wait forever."""
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os._exit(1)


def set_start_time() -> None:
    """Set the common start time. The last worker to reach the barrier calls this."""
    publish_start_time(time.monotonic_ns() + _start_delay_ns)


def publish_start_time(start_ns: int) -> None:
    """Pass the monotonic start time of a local worker's load to the parent process."""
    if _start_ns is not None:
        _start_ns.value = start_ns


def _wait_at_barrier(extra_timeout_s: float = 0.0, start_delay_ns: int = _START_DELAY_NS) -> int:
    """Wait for all workers and return the common start time.

    A waiting worker cannot take a second task, so n tasks that call this function run on n different workers.
    """
    global _start_delay_ns
    _start_delay_ns = start_delay_ns
    if _barrier is None or _start_ns is None:
        time.sleep(0.05)  # Remote workers have no barrier, so stay busy to make the next task go to another worker.
        return 0
    _barrier.wait(_BARRIER_TIMEOUT_S + extra_timeout_s)
    return _start_ns.value


def initialise_workload(workload: Workload, over_http: bool, nonce: int) -> None:
    del nonce  # The nonce only keeps an executor from caching the result.
    if over_http and isinstance(workload, HttpWorkload):
        workload.make_json_checker()
    next(workload.generate_requests(np.random.default_rng(0)))
    workload.make_result_checker()
    _wait_at_barrier()


def preload_workloads(workloads: Sequence[Workload]) -> None:
    for workload in workloads:
        initialise_workload(workload, over_http=False, nonce=0)
    gc.collect()
    gc.freeze()  # The collection before each turn would otherwise scan Faker's modules and word lists.


def wait_for_workers_and_get_pid() -> int:
    """Number the worker, and return its PID, once all workers have started. The worker also imports this module."""
    global _worker_index
    assert _barrier is not None
    _worker_index = _barrier.wait(_BARRIER_TIMEOUT_S)
    return os.getpid()

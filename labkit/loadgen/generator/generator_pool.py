"""Worker processes that run loads, so that plotting, sampling and a notebook's kernel do not slow the generator.

A load is split into shards: picklable specs that run in any `concurrent.futures.Executor`. The default is a process
pool on this machine. A distributed executor runs the shards on other machines.
"""

import concurrent.futures
import contextlib
import math
import os
import platform
import signal
import sys
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import BrokenExecutor, Executor, Future
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, NoReturn, Protocol, Self

from psycopg import pq

from labkit._internal import files, interrupts
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.system.worker_pool import MULTIPROCESSING_CONTEXT, WorkerPool, start_resource_tracker
from labkit.errors import LoadError
from labkit.loadgen.generator import local_worker
from labkit.loadgen.generator.agreed_time import AgreedTime
from labkit.loadgen.generator.clock_offsets import ClockOffset, find_own_clock_offset, measure_clock_offsets
from labkit.loadgen.generator.engine import run_load
from labkit.loadgen.generator.local_worker import LocalWorker, SharedStall
from labkit.loadgen.generator.records import list_mixed_names
from labkit.loadgen.generator.single_execution import get_start_delay_ns, list_worker_death_errors, submit_once
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.generator.targets import uses_http
from labkit.loadgen.workloads.base import Workload
from labkit.results.schema import LoadStats

_STOP_TIMEOUT_S = 10.0
# A load on remote workers starts this long after it is submitted, so that every worker has received its shard.
_REMOTE_START_DELAY_NS = 800_000_000
# A load on remote workers is also delayed by this much per connection, so that all workers have time to connect.
_DELAY_PER_CONNECTION_NS = 4_000_000
# How long remote workers may take to return their results, on top of twice the load's own time.
_REMOTE_RESULT_GRACE_S = 60.0

_MAX_SPARES_PER_SIZE = 2
"""How many idle pools of one size are kept: one for a background load and one for a foreground load."""
_MAX_SPARE_PROCESSES = 12
"""How many idle processes are kept, unless the latest pool alone has more. Pools of 1, 1, 2, 3 and 4 all fit."""
_spares: list[tuple[GeneratorPool, _WorkerEnvironment]] = []
"""Idle pools, oldest first, kept for reuse because starting a process takes a second. They exit with this process.

Each is stored with the environment that it was started in. It is reused only if the environment is unchanged, because
libpq reads settings such as PGOPTIONS from there.
"""
os.register_at_fork(after_in_child=_spares.clear)


class StoppableSpec(Protocol):
    """The spec of any load that can be stopped through a stop file."""

    @property
    def stop_file(self) -> Path | None: ...


class LoadInterrupted(KeyboardInterrupt):
    """Ctrl-C or SIGTERM during a load. `results` holds the shards' measurements up to that point."""

    def __init__(self, results: Sequence[LoadStats]) -> None:
        self.results = list(results)
        super().__init__()


class GeneratorPool:
    """A pool of worker processes, each of which runs one shard (an equal share) of a load. It is a context manager.

    Only this process handles Ctrl-C and SIGTERM, even if the whole process group gets them. It stops the workers by
    creating the load's stop file, and keeps their measurements. Remote workers cannot see that file, so their results
    are kept only if they finish within ten seconds.

    Once a worker has died, every method that submits a task or waits for one raises LoadError.

    Args:
        processes: the number of shards. Without an `executor`, this many workers are started on this machine.
        executor: runs the shards instead, possibly on other machines. Their records come back as bytes, and their
            timestamps are converted to this machine's clock. No load runs twice, even if the executor repeats the
            task of a dead worker. `close` leaves the executor open.
        run: a function to use instead of labkit's own load generator. It runs the whole load in one local process, with
            an external generator such as k6.
        wait: if false, the constructor returns while the workers are still starting; call `wait_ready` later.
    """

    def __init__(
        self,
        processes: int = 1,
        executor: Executor | None = None,
        *,
        run: Callable[[LoadSpec], LoadStats] = run_load,
        wait: bool = True,
    ) -> None:
        if pq.__impl__ == "python":
            warnings.warn(
                "psycopg's pure Python pq is in use: the load generator will be the bottleneck; "
                "install psycopg[binary]",
                stacklevel=2,
            )
        self.shards = processes
        self.clock_offsets: Mapping[str, ClockOffset] = {}
        self.pids: list[int] = []
        self.is_local = executor is None
        """Whether the workers are local processes that this pool started."""
        self.uses_external_generator = run is not run_load
        """Whether an external load generator such as k6 is used, whose load cannot be split among workers."""
        self._run_load = run
        self._closing = False
        self._starting: list[Future[int]] = []
        self._preloading: list[Future[None]] = []
        self._background_jobs: list[tuple[Future[Any], StoppableSpec]] = []
        self._initialised: list[tuple[Workload, bool]] = []
        start_resource_tracker()
        self._barrier = MULTIPROCESSING_CONTEXT.Barrier(processes, local_worker.set_start_time)
        self._start_ns = MULTIPROCESSING_CONTEXT.Value("q")
        self._warmup_end = AgreedTime(MULTIPROCESSING_CONTEXT, processes)
        self._stall = SharedStall(*(AgreedTime(MULTIPROCESSING_CONTEXT, processes) for _ in range(2)))
        self._executor = executor or WorkerPool(
            processes, local_worker.init_worker, self._barrier, self._start_ns, self._warmup_end, self._stall
        )
        if self.is_local:
            self._start_workers()
            if wait:
                self.wait_ready()
        else:
            with _report_worker_death():
                self.clock_offsets = measure_clock_offsets(self._executor, processes)

    def _start_workers(self) -> None:
        with _block_sigint(), _report_worker_death():
            self._starting = [
                self._executor.submit(local_worker.wait_for_workers_and_get_pid) for _ in range(self.shards)
            ]
            # ProcessPoolExecutor may not watch a new process until the next task is submitted. Without this task, the
            # last worker could die unnoticed, and the others would wait for it until their barrier times out.
            self._executor.submit(os.getpid)

    def wait_ready(self) -> None:
        """Wait until the local workers have started, and set `pids`. Raises LoadError if one dies."""
        with _report_worker_death():
            self.pids = sorted({future.result() for future in self._starting})

    def preload(self, workloads: Sequence[Workload]) -> None:
        """Let the local workers compute the workloads' ids and names in the background, before their first load."""
        if self.is_local:
            with interrupts.defer_interrupts(), _report_worker_death():
                self._preloading = [
                    self._executor.submit(local_worker.preload_workloads, workloads) for _ in range(self.shards)
                ]

    def are_workers_alive(self) -> bool:
        """Return whether the workers can still take a load."""
        try:
            self._executor.submit(os.getpid)
        except BrokenExecutor:
            return False
        return True

    def run_sharded_load(
        self,
        spec: LoadSpec,
        while_waiting: Callable[[], None] = lambda: None,
        on_start: Callable[[int], None] | None = None,
        on_warmup_end: Callable[[int], None] | None = None,
    ) -> list[LoadStats]:
        """Run an equal share of a load on each worker, and return the results. Raises the errors of `run_shards`."""
        if self.shards > 1 or not self.is_local:
            self._initialise_on_workers(spec)
        if not self.is_local:
            # Remote workers cannot wait for each other at a barrier as local ones do, so give them a start time.
            lead_ns = _REMOTE_START_DELAY_NS + _DELAY_PER_CONNECTION_NS * spec.total_connections
            lead_ns += get_start_delay_ns(self._executor)
            spec = replace(spec, start_ns=max(spec.start_ns, time.monotonic_ns() + lead_ns))
        return self.run_shards(spec.split(self.shards), while_waiting, on_start, on_warmup_end)

    def _initialise_on_workers(self, spec: LoadSpec) -> None:
        """Make every worker prepare the workload's data before the load, which takes about 1 s per million users."""
        key = (spec.workload, uses_http(spec.targets))
        if key in self._initialised:
            return
        self._initialised.append(key)
        with _report_worker_death():
            futures = [
                self._executor.submit(local_worker.initialise_workload, *key, time.monotonic_ns())
                for _ in range(self.shards)
            ]
            for future in futures:
                future.result()

    def run_shards(
        self,
        specs: Sequence[LoadSpec],
        while_waiting: Callable[[], None] = lambda: None,
        on_start: Callable[[int], None] | None = None,
        on_warmup_end: Callable[[int], None] | None = None,
    ) -> list[LoadStats]:
        """Run all specs at the same time; `while_waiting` is called about four times a second.

        `on_start` gets the monotonic time at which the load starts, as soon as that is known. It is not called if
        another program generates the load. `on_warmup_end` likewise gets the end of a warm-up that has no fixed length.

        Raises LoadError if a node cannot be reached or a generator dies. On Ctrl-C or SIGTERM, lets the generators stop
        and write their records, and then raises LoadInterrupted.
        """
        uses_barrier = self._should_start_at_barrier(specs, reports_start=on_start is not None)
        with _report_worker_death():
            futures = self._submit_shards(specs, uses_barrier)
        deadline = math.inf if self.is_local else _compute_result_deadline(specs)
        try:
            if on_start and (start_ns := self._find_start_time(specs, futures, uses_barrier)):
                on_start(start_ns)
            if on_warmup_end and uses_barrier and specs[0].max_warmup_s > specs[0].warmup_s:
                self._wait_for_warmup_end(futures, while_waiting, on_warmup_end)
            while concurrent.futures.wait(futures, timeout=0.25).not_done:
                while_waiting()
                if time.monotonic() > deadline:
                    _abandon_overdue_shards(futures)
            _raise_root_cause(futures)
            return [_store_shard_result(future.result(), spec) for future, spec in zip(futures, specs, strict=True)]
        except list_worker_death_errors() as error:
            self.kill()
            raise _build_worker_death_error() from error
        except KeyboardInterrupt as interrupt:
            raise LoadInterrupted(_stop_shards(specs, futures)) from interrupt
        finally:
            if self._barrier.broken:
                self._barrier.reset()

    def _should_start_at_barrier(self, specs: Sequence[LoadSpec], *, reports_start: bool) -> bool:
        """Return whether the shards wait at the pool's barrier, which gives them a common, published start time."""
        if not self.is_local or self.uses_external_generator:
            return False
        if len(specs) != self.shards:  # the barrier waits for every worker
            return False
        return self.shards > 1 or reports_start

    def _submit_shards(self, specs: Sequence[LoadSpec], uses_barrier: bool) -> list[Future[Any]]:
        if not self.is_local:
            return [
                self._submit_load(partial(_run_remote_shard_with_names, _strip_local_paths(spec), self.clock_offsets))
                for spec in specs
            ]
        self._start_ns.value = 0
        self._warmup_end.reset()
        run_shard = local_worker.run_local_shard if uses_barrier else self._run_load
        return [self._executor.submit(run_shard, spec) for spec in specs]

    def _find_start_time(self, specs: Sequence[LoadSpec], futures: Sequence[Future[Any]], uses_barrier: bool) -> int:
        """Return the monotonic time at which the shards start, as soon as it is known; 0 if it stays unknown."""
        if uses_barrier:
            return max(self._wait_for_start_time(futures), specs[0].start_ns)
        if not self.is_local:
            return specs[0].start_ns
        return 0

    def _wait_for_warmup_end(
        self, futures: Sequence[Future[Any]], while_waiting: Callable[[], None], on_warmup_end: Callable[[int], None]
    ) -> None:
        """Wait until the shards have agreed on the end of the warm-up, and report it, unless the load ends first."""
        polls = 0
        while (end_ns := self._warmup_end.agreed_ns) is None:
            if not concurrent.futures.wait(futures, timeout=0.025).not_done:
                return
            if (polls := polls + 1) % 10 == 0:
                while_waiting()
        on_warmup_end(end_ns)

    def submit_job[S: StoppableSpec, T](self, run: Callable[[S], T], spec: S) -> Future[T]:
        """Start `run(spec)` on a worker in the background. The spec's stop file or `close` ends it."""
        with _report_worker_death():
            future = self._executor.submit(run, spec) if self.is_local else self._submit_load(partial(run, spec))
        self._background_jobs.append((future, spec))
        return future

    def forget_finished_loads(self) -> None:
        """Drop the references to earlier loads, which hold their results and the keys of their datasets."""
        self._initialised.clear()
        self._background_jobs = [(future, spec) for future, spec in self._background_jobs if not future.done()]

    def run_on_each_worker[S: StoppableSpec, T](
        self,
        run: Callable[[S, LocalWorker], T | None],
        spec: S,
        while_waiting: Callable[[], None] = lambda: None,
        on_start: Callable[[int], None] | None = None,
    ) -> list[T]:
        """Run `run(spec, worker)` once on each local worker. Return the results that are not None.

        `run` must call `worker.wait_for_others`, so that no worker can take two of the jobs. `on_start` gets the time
        that a worker passes to `publish_start_time`. Raises LoadError, KeyboardInterrupt.
        """
        self._stall.seen.reset()
        self._stall.end.reset()
        try:
            results = dict(self._run_jobs(partial(local_worker.run_as_worker, run), spec, while_waiting, on_start))
        finally:
            if self._barrier.broken:
                self._barrier.reset()
        return [result for index in range(self.shards) if (result := results[index]) is not None]

    def _run_jobs[S: StoppableSpec, T](
        self,
        run: Callable[[S], T],
        spec: S,
        while_waiting: Callable[[], None],
        on_start: Callable[[int], None] | None,
    ) -> list[T]:
        if on_start:
            self._start_ns.value = 0
        futures: list[Future[T]] = []
        try:
            with interrupts.defer_interrupts():  # Jobs would wait at the barrier for one that was never submitted.
                futures += [self.submit_job(run, spec) for _ in range(self.shards)]
            if on_start and (start_ns := self._wait_for_start_time(futures)):
                on_start(start_ns)
            while concurrent.futures.wait(futures, timeout=0.25).not_done:
                while_waiting()
            _raise_root_cause(futures)
            return [future.result() for future in futures]
        except list_worker_death_errors() as error:
            self.kill()
            raise _build_worker_death_error() from error
        except KeyboardInterrupt:
            if spec.stop_file is not None:
                spec.stop_file.touch()
                if not concurrent.futures.wait(futures, timeout=_STOP_TIMEOUT_S).not_done:
                    spec.stop_file.unlink()
            raise

    def _wait_for_start_time(self, futures: Sequence[Future[Any]]) -> int:
        """Return the start time that the local workers publish, or 0 if they end without one."""
        while not self._start_ns.value and concurrent.futures.wait(futures, timeout=0.005).not_done:
            pass
        return int(self._start_ns.value)

    def _submit_load[T](self, task: Callable[[], T]) -> Future[T]:
        return submit_once(self._executor, task, self.clock_offsets)

    def kill(self) -> None:
        """Kill the local workers with SIGKILL. Their loads then raise LoadError."""
        for pid in self.pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def close(self) -> None:
        """Stop the background loads, and shut down the workers if this pool started them."""
        for future, spec in self._background_jobs:
            if not future.done() and spec.stop_file is not None:
                spec.stop_file.touch()
        if self.is_local:
            if not self._closing:
                self._closing = True
                if not all(future.done() for future in self._preloading):
                    with contextlib.suppress(LoadError):
                        self.wait_ready()
                    self.kill()  # No load has run yet, and a large dataset would take minutes.
            self._executor.shutdown(wait=True, cancel_futures=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


@dataclass(frozen=True)
class _WorkerEnvironment:
    """The state that a worker inherits from this process when it starts."""

    variables: dict[str, str]
    working_directory: Path
    import_path: tuple[str, ...]


def _read_worker_environment() -> _WorkerEnvironment:
    variables = dict(os.environ)
    variables.pop("PYTEST_CURRENT_TEST", None)  # pytest changes it for every test, and no load depends on it.
    return _WorkerEnvironment(variables, Path.cwd(), tuple(sys.path))


def start_spare_generators() -> None:
    """Start idle load generator processes in the background, so that later loads need not wait for their start-up."""
    while _count_spares(1) < _MAX_SPARES_PER_SIZE:
        _spares.append((GeneratorPool(wait=False), _read_worker_environment()))


@contextlib.contextmanager
def borrow_generators(processes: int, executor: Executor | None) -> Iterator[GeneratorPool]:
    """Yield a pool of load generator processes, which may still be starting.

    A pool of local processes is kept for reuse afterwards, unless the with-block raises.
    """
    environment = _read_worker_environment()
    spare = _take_spare(processes, environment) if executor is None else None
    generators = spare or GeneratorPool(processes, executor, wait=False)
    with contextlib.ExitStack() as closing:
        yield closing.enter_context(generators)
        if executor is None and _count_spares(processes) < _MAX_SPARES_PER_SIZE:
            generators.forget_finished_loads()
            _spares.append((generators, environment))
            closing.pop_all()
    _close_oldest_spares()


def _count_spares(processes: int) -> int:
    return sum(generators.shards == processes for generators, _ in _spares.copy())


def _take_spare(processes: int, current: _WorkerEnvironment) -> GeneratorPool | None:
    """Return an idle pool of this size, if there is one. Close the idle pools that can no longer be used."""
    taken = None
    for spare in reversed(_spares.copy()):
        generators, environment = spare
        if environment != current or not generators.are_workers_alive():
            if _remove_spare(spare):
                generators.close()
        elif taken is None and generators.shards == processes and _remove_spare(spare):
            taken = generators
    return taken


def _close_oldest_spares() -> None:
    for spare in _spares[:-1]:
        has_too_many = sum(generators.shards for generators, _ in _spares.copy()) > _MAX_SPARE_PROCESSES
        if has_too_many and _remove_spare(spare):
            spare[0].close()


def _remove_spare(spare: tuple[GeneratorPool, _WorkerEnvironment]) -> bool:
    """Remove a pool from the idle ones. Return False if another thread has already taken it."""
    try:
        _spares.remove(spare)
    except ValueError:
        return False
    return True


def _build_worker_death_error() -> LoadError:
    reason = "a load generator process died; its last requests are lost"
    return LoadError(reason, remedy=make_text_remedy("check that there is enough memory"))


@contextlib.contextmanager
def _report_worker_death() -> Iterator[None]:
    """Raise LoadError in place of the executor's error for a dead worker. A local pool kills its other workers."""
    try:
        yield
    except list_worker_death_errors() as error:
        raise _build_worker_death_error() from error


def _stop_shards(specs: Sequence[LoadSpec], futures: Sequence[Future[Any]]) -> list[LoadStats]:
    """Create the shards' stop files, and return the results of the shards that then finish in time."""
    for stop_file in {spec.stop_file for spec in specs}:
        if stop_file is not None:
            stop_file.touch()
    done = concurrent.futures.wait(futures, timeout=_STOP_TIMEOUT_S).done
    return [
        _store_shard_result(future.result(), spec)
        for future, spec in zip(futures, specs, strict=True)
        if future in done and not future.cancelled() and future.exception() is None
    ]


def _raise_root_cause(futures: Sequence[Future[Any]]) -> None:
    """Raise a failed shard's error, preferring the root cause to the errors of shards that only waited for it."""
    errors = [error for future in futures if (error := future.exception()) is not None]
    for error in sorted(errors, key=lambda error: isinstance(error, local_worker.OtherShardFailed)):
        raise error


def _compute_result_deadline(specs: Sequence[LoadSpec]) -> float:
    """Return the monotonic time after which a remote shard counts as lost. Dask waits forever for a new worker."""
    start = max(time.monotonic(), *(spec.start_ns / 1e9 for spec in specs))
    return start + 2 * max(spec.warmup_s + spec.duration_s + spec.timeout_s for spec in specs) + _REMOTE_RESULT_GRACE_S


def _abandon_overdue_shards(futures: Sequence[Future[Any]]) -> NoReturn:
    """Cancel the shards, so that a worker which joins later does not start them, and raise LoadError."""
    for future in futures:
        future.cancel()
    reason = "no result came back long after the end of the load: a worker has died, and none has replaced it"
    raise LoadError(reason, remedy=make_text_remedy("check that the executor's workers are running"))


def run_remote_shard(spec: LoadSpec, clocks: Mapping[str, ClockOffset]) -> tuple[LoadStats, bytes]:
    """Run one shard on a machine without a shared file system. Return its result and its records as Parquet bytes.

    Raises LoadError if the load fails, or if `clocks` has no clock offset for this machine.
    """
    clock = find_own_clock_offset(clocks)
    with tempfile.TemporaryDirectory(prefix="labkit-shard-") as folder:
        part = Path(folder) / spec.part.name
        local_spec = replace(
            spec, part=part, epoch_ns=spec.epoch_ns + clock.offset_ns, start_ns=spec.start_ns + clock.offset_ns
        )
        origin = {"host": platform.node(), "clock_offset_ns": clock.offset_ns, "clock_bound_ns": clock.bound_ns}
        return run_load(local_spec).with_changes(**origin), part.read_bytes()


def _run_remote_shard_with_names(spec: LoadSpec, clocks: Mapping[str, ClockOffset]) -> tuple[LoadStats, bytes, bytes]:
    """Call `run_remote_shard`, and also return the shard's part of the table `scripts`, or b"" if it has none."""
    with tempfile.TemporaryDirectory(prefix="labkit-shard-") as folder:
        names_file = spec.extra_table_file and Path(folder) / spec.extra_table_file
        result, part = run_remote_shard(replace(spec, extra_table_file=names_file), clocks)
        return result, part, names_file.read_bytes() if names_file else b""


def _strip_local_paths(spec: LoadSpec) -> LoadSpec:
    # The other extra table, `timings`, needs the clock of the service's machine.
    names_file = Path(spec.extra_table_file.name) if spec.extra_table_file and list_mixed_names(spec.workload) else None
    return replace(spec, stop_file=None, live_file=None, extra_table_file=names_file, part=Path(spec.part.name))


def _store_shard_result(outcome: LoadStats | tuple[LoadStats, bytes, bytes], spec: LoadSpec) -> LoadStats:
    """Return a shard's result. For a remote shard, first save its request records to the Parquet files of `spec`."""
    if isinstance(outcome, LoadStats):
        return outcome
    result, *parts = outcome
    for path, part in zip((spec.part, spec.extra_table_file), parts, strict=True):
        if path and part:
            path.parent.mkdir(parents=True, exist_ok=True)
            files.write_atomically(path, part, durable=False)
    return result


@contextlib.contextmanager
def _block_sigint() -> Iterator[None]:
    """Block SIGINT during the with-block, so that Ctrl-C cannot kill a worker that is still starting.

    New workers inherit the blocked signal, and unblock it once `init_worker` has set it to be ignored.
    """
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)

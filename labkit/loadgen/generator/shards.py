"""Loads outside of this process, so that drawing, sampling and a notebook's kernel take nothing from them.

A load is divided into shards: picklable specs that run in any `concurrent.futures.Executor`. By default that is a
pool of processes on this machine; an executor of a distributed engine runs them on other machines.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import gc
import multiprocessing
import os
import platform
import signal
import tempfile
import threading
import time
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import BrokenExecutor, Executor, Future
from dataclasses import replace
from multiprocessing.sharedctypes import Synchronized
from multiprocessing.synchronize import Barrier
from pathlib import Path
from typing import Any, Protocol, Self, TypeVar

import numpy as np
from psycopg import pq

from labkit._internal import files
from labkit._internal.remedies import advice
from labkit.clusters.system.workers import CONTEXT, Workers
from labkit.errors import LoadError
from labkit.loadgen.generator.clocks import Clock, exchange, host_id
from labkit.loadgen.generator.engine import run_load
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.generator.targets import over_http
from labkit.loadgen.workloads.base import OverHttp, Workload
from labkit.results.schema import LoadFigures

_STOPPING_S = 10.0
_LEAD_NS = 800_000_000  # for a shard to arrive at its worker
_CONNECT_NS = 4_000_000  # and to open one connection, where several shards do so at once


class Stoppable(Protocol):
    """The spec of any load that runs in the background."""

    @property
    def stop_file(self) -> Path | None: ...


S = TypeVar("S", bound=Stoppable)
T = TypeVar("T")


class LoadInterrupted(KeyboardInterrupt):
    """Ctrl-C or SIGTERM under a load. `results` hold what was measured until then."""

    def __init__(self, results: Sequence[LoadFigures]) -> None:
        self.results = list(results)
        super().__init__()


class Generators:
    """Workers that run loads, a shard of each load on every one; a context manager.

    `processes` are started on this machine. With an `executor`, that many shards go to its workers instead, their
    records come back as bytes, and their times are translated to this machine's clock; the executor stays open.
    `run` drives a whole load on one process here, where another program than labkit's own generates it.
    Without `wait` the caller does something else while the workers start, and then calls `wait_ready`.

    Ctrl-C and SIGTERM are for this process alone, even where every process is sent them: it tells the generators to
    stop through the specs' stop file, and what they had measured is kept. Workers on other machines do not see that
    file: theirs is kept if they end within ten seconds.
    """

    def __init__(
        self,
        processes: int = 1,
        executor: Executor | None = None,
        *,
        run: Callable[[LoadSpec], LoadFigures] = run_load,
        wait: bool = True,
    ) -> None:
        if pq.__impl__ == "python":
            warnings.warn(
                "psycopg's pure Python pq is in use: the load generator will be its own bottleneck; "
                "install psycopg[binary]",
                stacklevel=2,
            )
        self.shards = processes
        self.clocks: Mapping[str, Clock] = {}
        self.pids: list[int] = []
        self.own = executor is None
        self.alone = run is not run_load
        """Whether one process has to generate a whole load."""
        self._run_load = run
        self._closing = False
        self._starting: list[Future[int]] = []
        self._begun: list[tuple[Future[Any], Stoppable]] = []
        self._prepared: list[tuple[Workload, bool]] = []
        self._together = CONTEXT.Barrier(processes, _agree)
        self._start = CONTEXT.Value("q")
        self._executor = executor or Workers(processes, _begin, self._together, self._start)
        if self.own:
            with _interrupts_waiting():
                self._starting = [self._executor.submit(_warm_up) for _ in range(processes)]
            if wait:
                self.wait_ready()
        else:
            self.clocks = exchange(self._executor, processes)

    def wait_ready(self) -> None:
        """Until the workers of this machine have started, and their `pids` are known."""
        self.pids = sorted({future.result() for future in self._starting})

    def are_alive(self) -> bool:
        """Return whether the workers can still take a load."""
        try:
            self._executor.submit(os.getpid)
        except BrokenExecutor:
            return False
        return True

    def load(
        self,
        spec: LoadSpec,
        while_waiting: Callable[[], None] = lambda: None,
        on_start: Callable[[int], None] | None = None,
    ) -> list[LoadFigures]:
        """Run one load, divided among all workers, who begin together. Raises as `run` does."""
        if self.shards > 1 or not self.own:
            self._prepare(spec)
        if not self.own:  # workers here meet when all of them have their connections
            lead_ns = _LEAD_NS + _CONNECT_NS * spec.connections
            spec = replace(spec, start_ns=max(spec.start_ns, time.monotonic_ns() + lead_ns))
        return self.run(spec.split(self.shards), while_waiting, on_start)

    def _prepare(self, spec: LoadSpec) -> None:
        """Let every worker make what a workload makes on first use, a second's work for a million users."""
        use = (spec.workload, over_http(spec.targets))
        if use in self._prepared:
            return
        self._prepared.append(use)
        asked = [self._executor.submit(_first_use, *use, time.monotonic_ns()) for _ in range(self.shards)]
        for future in asked:
            future.result()

    def run(
        self,
        specs: Sequence[LoadSpec],
        while_waiting: Callable[[], None] = lambda: None,
        on_start: Callable[[int], None] | None = None,
    ) -> list[LoadFigures]:
        """Run all specs at the same time; `while_waiting` is called about four times a second.

        `on_start` gets the monotonic time at which the load starts, as soon as that is known. It is not called if
        another program generates the load.

        Raises LoadError if a node cannot be reached or a generator dies, LoadInterrupted on Ctrl-C or
        SIGTERM, after the generators have finished early and written what they have.
        """
        futures: list[Future[Any]]
        meets = self.own and not self.alone and len(specs) == self.shards and (self.shards > 1 or on_start is not None)
        if self.own:
            self._start.value = 0
            futures = [self._executor.submit(_run_together if meets else self._run_load, spec) for spec in specs]
        else:
            futures = [self._executor.submit(run_elsewhere, _portable(spec), self.clocks) for spec in specs]
        try:
            if on_start and (meets or not self.own):
                while meets and not self._start.value and concurrent.futures.wait(futures, timeout=0.005).not_done:
                    pass  # the generators are opening their connections
                if start_ns := max(self._start.value, specs[0].start_ns):
                    on_start(start_ns)
            while concurrent.futures.wait(futures, timeout=0.25).not_done:
                while_waiting()
            _raise_the_reason(futures)
            return [_kept(future.result(), spec) for future, spec in zip(futures, specs, strict=True)]
        except (BrokenExecutor, concurrent.futures.CancelledError) as error:
            raise self._died() from error
        except KeyboardInterrupt as interrupt:
            for stop_file in {spec.stop_file for spec in specs}:
                if stop_file is not None:
                    stop_file.touch()
            done = concurrent.futures.wait(futures, timeout=_STOPPING_S).done
            whole = [
                (future, spec)
                for future, spec in zip(futures, specs, strict=True)
                if future in done and not future.cancelled() and future.exception() is None
            ]
            raise LoadInterrupted([_kept(future.result(), spec) for future, spec in whole]) from interrupt
        finally:
            if self._together.broken:
                self._together.reset()

    def begin(self, spec: LoadSpec) -> Future[LoadFigures]:
        """Run one load in the background; its stop file, or `close`, ends it."""
        return self.begin_other(self._run_load, spec)

    def begin_other(self, run: Callable[[S], T], spec: S) -> Future[T]:
        """The same with a load of any kind, which `run` drives."""
        future = self._executor.submit(run, spec)
        self._begun.append((future, spec))
        return future

    def run_other(self, run: Callable[[S], T], spec: S, while_waiting: Callable[[], None]) -> T:
        """Run a load of any kind on one worker, and return its result. Raises LoadError, KeyboardInterrupt."""
        future = self.begin_other(run, spec)
        try:
            while concurrent.futures.wait([future], timeout=0.25).not_done:
                while_waiting()
            return future.result()
        except BrokenExecutor as error:
            raise self._died() from error
        except KeyboardInterrupt:
            if spec.stop_file is not None:
                spec.stop_file.touch()
                if concurrent.futures.wait([future], timeout=_STOPPING_S).done:
                    spec.stop_file.unlink()
            raise

    def _died(self) -> LoadError:
        """End the remaining workers after one has died, and return the error to raise."""
        self.kill()
        reason = "a load generator process died; its last requests are lost"
        return LoadError(reason, remedy=advice("check that there is enough memory"))

    def kill(self) -> None:
        """End the workers of this object in the middle of what they do; their loads then raise LoadError."""
        for pid in self.pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def close(self) -> None:
        """End what still runs in the background, and the workers that belong to this object."""
        for future, spec in self._begun:
            if not future.done() and spec.stop_file is not None:
                spec.stop_file.touch()
        if self.own:
            if not self._closing:
                self._closing = True
                if not self.are_alive():
                    self.kill()  # where one has died, the executor ends the others by SIGTERM, and they ignore it
            self._executor.shutdown(wait=True, cancel_futures=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _NotTogether(LoadError):
    """Another shard of the load could not begin; that one says why."""


def _run_together(spec: LoadSpec) -> LoadFigures:
    """Run one shard on this machine. All shards begin when the last of them has its connections."""
    assert _together is not None
    try:
        return run_load(spec, _meet)
    except threading.BrokenBarrierError:
        raise _NotTogether("another shard of the load could not begin") from None
    except BaseException:
        _together.abort()  # else the others would wait for this one
        raise


def _raise_the_reason(futures: Sequence[Future[Any]]) -> None:
    """Raise what kept a shard from running, if something did, and not that another waited for it."""
    errors = [error for future in futures if (error := future.exception()) is not None]
    for error in sorted(errors, key=lambda error: isinstance(error, _NotTogether)):
        raise error


def run_elsewhere(spec: LoadSpec, clocks: Mapping[str, Clock]) -> tuple[LoadFigures, bytes]:
    """Run one shard on a machine that shares no files with the driving one; gives its records as a Parquet part.

    Raises LoadError, also if this machine's clock was not compared.
    """
    host = host_id()
    if host not in clocks:
        reason = f"a shard came to a worker whose clock was not compared ({platform.node()})"
        raise LoadError(reason, remedy=advice("run it again"))
    clock = clocks[host]
    with tempfile.TemporaryDirectory(prefix="labkit-shard-") as folder:
        part = Path(folder) / spec.part.name
        here = replace(
            spec, part=part, epoch_ns=spec.epoch_ns + clock.offset_ns, start_ns=spec.start_ns + clock.offset_ns
        )
        where = {"host": platform.node(), "clock_offset_ns": clock.offset_ns, "clock_bound_ns": clock.bound_ns}
        return run_load(here).changed(**where), part.read_bytes()


def _portable(spec: LoadSpec) -> LoadSpec:
    return replace(spec, stop_file=None, live_file=None, beside=None, part=Path(spec.part.name))


def _kept(outcome: LoadFigures | tuple[LoadFigures, bytes], spec: LoadSpec) -> LoadFigures:
    """The result of a shard; records that came as bytes are written where they belong."""
    if isinstance(outcome, LoadFigures):
        return outcome
    result, part = outcome
    spec.part.parent.mkdir(parents=True, exist_ok=True)
    files.replace(spec.part, part, durable=False)
    return result


# Of the processes of one pool on this machine: where they meet, and when what they then do together is to begin.
_together: Barrier | None = None
_start: Synchronized[int] | None = None
_TOGETHER_S = 60.0
_SOON_NS = 20_000_000  # for all of them to wake up


@contextlib.contextmanager
def _interrupts_waiting() -> Iterator[None]:
    """Ctrl-C waits, in processes that are started here too, until `_begin` has told them that it is not for them."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _begin(barrier: Barrier, start: Synchronized[int]) -> None:
    """Interrupts are the parent's, and its end is the end of this process."""
    global _together, _start
    _together, _start = barrier, start
    gc.freeze()  # what was imported stays: no load, and not the end of this process, looks for garbage in it
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
    threading.Thread(target=_end_with_parent, name="labkit-parent", daemon=True).start()


def _end_with_parent() -> None:
    """A parent that was killed cannot say so, and a worker that waits for it would wait without end."""
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os._exit(1)


def _agree() -> None:
    """Set when all begin; the last worker to reach the barrier does this."""
    assert _start is not None
    _start.value = time.monotonic_ns() + _SOON_NS


def _meet() -> int:
    """Wait until every worker has come here, so that none takes two tasks; returns when they are to begin."""
    if _together is None or _start is None:
        time.sleep(0.05)  # workers elsewhere have nothing to meet at
        return 0
    _together.wait(_TOGETHER_S)
    return _start.value


def _first_use(workload: Workload, by_http: bool, nonce: int) -> None:
    del nonce  # it keeps an executor from answering out of a cache
    if by_http and isinstance(workload, OverHttp):
        workload.http_judge()
    next(workload.requests(np.random.default_rng(0)))
    workload.checker()
    _meet()


def _warm_up() -> int:
    """Importing this module in the new process is the warm-up."""
    _meet()
    return os.getpid()

"""Light loads that run in threads: an endless one in the caller's process, or several that start at the same time."""

from __future__ import annotations

import concurrent.futures
import contextlib
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from labkit.errors import LoadError
from labkit.loadgen.generator.engine import LoadEngine, run_load
from labkit.loadgen.generator.records import RequestRecorder
from labkit.loadgen.generator.spec import LoadSpec
from labkit.results.schema import LoadStats

ENDLESS_DURATION_S = 10 * 365 * 24 * 3600.0
_JOIN_TIMEOUT_S = 5.0

_BARRIER_TIMEOUT_S = 60.0


class EndlessLoad:
    """A load that runs in a daemon thread until it is stopped, and is not part of a run.

    The constructor returns once all connections are open, or raises LoadError. It logs its write transactions, but
    keeps no request records. The thread shares the GIL with its caller, so use it only for a light, unmeasured load.
    """

    def __init__(self, spec: LoadSpec) -> None:
        self._stopping, self._started = threading.Event(), threading.Event()
        self._failure: Exception | None = None
        self._thread = threading.Thread(target=self._run_engine, args=(spec,), name="labkit-load", daemon=True)
        self._thread.start()
        try:
            self._started.wait()
            self.raise_if_failed()
        except BaseException:
            self.stop()
            raise

    def raise_if_failed(self) -> None:
        """Raise the error that ended the load, if there is one."""
        if isinstance(self._failure, OSError):
            raise LoadError(f"the load has ended: {self._failure}") from self._failure
        if self._failure is not None:
            raise self._failure

    def stop(self) -> None:
        """Stop the load. A blocked commit gets one second to finish."""
        self._stopping.set()
        self._thread.join(_JOIN_TIMEOUT_S)

    def _run_engine(self, spec: LoadSpec) -> None:
        def signal_start() -> int:
            self._started.set()
            return 0

        try:
            recorder = RequestRecorder(None, spec.block, [target.name for target in spec.targets])
            with contextlib.closing(LoadEngine(spec, recorder)) as engine:
                engine.run(signal_start, self._stopping.is_set)
        except Exception as error:  # `raise_if_failed` raises it in the caller's thread
            self._failure = error
        finally:
            self._started.set()


@dataclass(frozen=True)
class ConcurrentLoadsSpec:
    """Loads that run at the same time. `started_file` is created when they start. Create `stop_file` to end them."""

    specs: Sequence[LoadSpec]
    started_file: Path
    stop_file: Path | None


def run_concurrent_loads(loads: ConcurrentLoadsSpec) -> list[LoadStats]:
    """Run each load in its own thread, and start all of them once the last one has connected.

    The loads connect one after another, because simultaneous logins would exceed the connect timeout. The threads share
    one core, so the combined load must be light. Raises LoadError.
    """
    barrier, connecting = threading.Barrier(len(loads.specs), loads.started_file.touch), threading.Lock()

    def run_one_load(spec: LoadSpec) -> LoadStats:
        with contextlib.ExitStack() as connect_lock:
            connect_lock.enter_context(connecting)

            def wait_for_start() -> int:
                connect_lock.close()
                barrier.wait(_BARRIER_TIMEOUT_S)
                return 0

            try:
                return run_load(spec, wait_for_start)
            except BaseException:
                barrier.abort()  # release the other loads from the barrier
                raise

    with concurrent.futures.ThreadPoolExecutor(len(loads.specs)) as threads:
        futures = [threads.submit(run_one_load, spec) for spec in loads.specs]
    errors = [error for future in futures if (error := future.exception()) is not None]
    for error in sorted(errors, key=lambda error: isinstance(error, threading.BrokenBarrierError)):
        if isinstance(error, threading.BrokenBarrierError):
            raise LoadError(f"{len(futures)} loads could not start together within {_BARRIER_TIMEOUT_S:g} s")
        raise error
    return [future.result() for future in futures]

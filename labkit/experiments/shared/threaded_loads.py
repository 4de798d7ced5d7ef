"""Light background loads in threads: an unrecorded one in the caller's process, or several on one worker."""

import concurrent.futures
import contextlib
import threading
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from labkit.errors import LoadError
from labkit.loadgen.generator.background_job import BackgroundJob
from labkit.loadgen.generator.engine import LoadEngine, run_load
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.generator.records import RequestRecorder
from labkit.loadgen.generator.spec import LoadSpec
from labkit.results import layout
from labkit.results.schema import LoadStats

ENDLESS_DURATION_S = 10 * 365 * 24 * 3600.0
_START_TIMEOUT_S, _STOP_TIMEOUT_S = 60.0, 10.0


def start_unrecorded_load(spec: LoadSpec) -> BackgroundJob[LoadStats]:
    """Start a load in a thread of this process, and return once all connections are open. Raises LoadError.

    The load is not part of a run: it logs its write transactions, but keeps no request records.
    """
    started, stop_file = threading.Event(), layout.make_stop_file_path(spec.part.parent)

    def signal_start() -> int:
        started.set()
        return 0

    def run_engine(spec: LoadSpec) -> LoadStats:
        recorder = RequestRecorder(None, spec.block, [target.name for target in spec.targets])
        try:
            with contextlib.closing(LoadEngine(spec, recorder)) as engine:
                return engine.run(signal_start, stop_file.exists)
        except OSError as error:
            raise LoadError(f"the load has ended: {error}") from error

    job = BackgroundJob(None, run_engine, replace(spec, stop_file=stop_file), _STOP_TIMEOUT_S)
    return job.wait_until_started(started.is_set, _START_TIMEOUT_S, "the load to begin")


def start_concurrent_loads(
    generators: GeneratorPool, specs: Sequence[LoadSpec], folder: Path
) -> BackgroundJob[list[LoadStats]]:
    """Start loads on one worker, and return once all of them run. `folder` gets the stop file. Raises LoadError."""
    stop_file = layout.make_stop_file_path(folder)
    specs = [replace(spec, stop_file=stop_file) for spec in specs]
    loads = ConcurrentLoadsSpec(specs, stop_file.with_suffix(".begun"), stop_file)
    try:
        job = BackgroundJob(generators, run_concurrent_loads, loads, _STOP_TIMEOUT_S)
        return job.wait_until_started(loads.started_file.exists, _START_TIMEOUT_S, "the loads to begin")
    finally:
        loads.started_file.unlink(missing_ok=True)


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
                barrier.wait(_START_TIMEOUT_S)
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
            raise LoadError(f"{len(futures)} loads could not start together within {_START_TIMEOUT_S:g} s")
        raise error
    return [future.result() for future in futures]

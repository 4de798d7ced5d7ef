"""A pool of fresh Python processes that do not re-execute the user's script.

Ordinary `multiprocessing` workers re-execute the script to find its functions and classes. The script then needs
`if __name__ == "__main__":`, and cannot come from standard input. This pool instead pickles those functions and classes
by value with each task, as joblib does.

The processes start with `python -P`, because a user's `signal.py` in the current folder would replace the standard
module. A worker then takes over its parent's `sys.path`, so it finds the user's modules as the parent does.

loky cannot replace this pool: it patches `multiprocessing`, starts workers without `-P`, and leaves them running after
their parent is killed.
"""

import functools
import io
import os
import pickle
import sys
from collections.abc import Callable
from concurrent.futures import Future, ProcessPoolExecutor
from multiprocessing import context, reduction, spawn, util
from multiprocessing.process import BaseProcess
from typing import Any

from labkit._internal import open_files
from labkit._internal.missing_packages import refuse_import_on_windows

refuse_import_on_windows(__name__)

from multiprocessing import popen_spawn_posix, resource_tracker  # noqa: E402  (this import fails on Windows)

import cloudpickle  # noqa: E402


@functools.cache
def start_resource_tracker() -> None:
    """Start multiprocessing's resource tracker as if with `-P`. Call this before creating a shared lock."""
    # The tracker's command line takes no options. `putenv` leaves `os.environ` unchanged, which other threads may copy.
    os.putenv("PYTHONSAFEPATH", "1")
    try:
        resource_tracker.ensure_running()
    finally:
        if "PYTHONSAFEPATH" in os.environ:
            os.putenv("PYTHONSAFEPATH", os.environ["PYTHONSAFEPATH"])
        else:
            os.unsetenv("PYTHONSAFEPATH")


class _SpawnWithoutMain(popen_spawn_posix.Popen):
    """Starts a worker as multiprocessing's `spawn` method does, but without importing __main__ in the worker."""

    _fds: list[int]

    def _launch(self, process: BaseProcess) -> None:
        tracker = resource_tracker.getfd()
        assert tracker is not None
        preparation = spawn.get_preparation_data(process.name)
        payload = io.BytesIO()
        context.set_spawning_popen(self)
        try:
            reduction.dump({key: value for key, value in preparation.items() if "init_main" not in key}, payload)
            reduction.dump(process, payload)
        finally:
            context.set_spawning_popen(None)
        # Both pipes stay open for the worker's lifetime: each process detects the other's exit by a pipe closing.
        self.sentinel, alive = os.pipe()
        reading, writing = os.pipe()
        self.finalizer = util.Finalize(self, _close_descriptors, (self.sentinel, writing))
        try:
            python, *arguments = spawn.get_command_line(tracker_fd=tracker, pipe_handle=reading)
            command = [python, "-P", *arguments]
            self.pid = util.spawnv_passfds(os.fsencode(python), command, [*self._fds, tracker, reading, alive])
        finally:
            _close_descriptors(reading, alive)
        with open(writing, "wb", closefd=False) as pipe:
            pipe.write(payload.getbuffer())


def _close_descriptors(*descriptors: int) -> None:
    for descriptor in descriptors:
        os.close(descriptor)


class _WorkerProcess(context.SpawnProcess):
    _Popen = staticmethod(_SpawnWithoutMain)

    def terminate(self) -> None:
        """Send SIGKILL, because a load generator ignores SIGTERM.

        After one worker has died, the pool terminates the others, and blocks every `submit` until they have exited.
        """
        self.kill()


class _WorkerSpawnContext(context.SpawnContext):
    Process = _WorkerProcess


MULTIPROCESSING_CONTEXT = _WorkerSpawnContext()
"""The multiprocessing context for creating the barriers and values that workers share."""


class WorkerPool(ProcessPoolExecutor):
    """A pool of `processes` workers, each of which first calls `initializer(*arguments)`."""

    def __init__(self, processes: int, initializer: Callable[..., object] | None = None, *arguments: object) -> None:
        open_files.raise_open_file_limit()
        start_resource_tracker()
        super().__init__(processes, MULTIPROCESSING_CONTEXT, initializer, arguments)  # type: ignore[arg-type]

    def submit[**P, R](self, function: Callable[P, R], /, *arguments: P.args, **keywords: P.kwargs) -> Future[R]:
        task: Any = _PickledByValue(functools.partial(function, *arguments, **keywords))
        return super().submit(_run_task, task)


class _PickledByValue:
    """Pickles `content` with cloudpickle, which can also serialize the classes and functions of the user's script.

    Unpickling returns `content` itself, not this wrapper.
    """

    def __init__(self, content: object) -> None:
        self._content = content

    def __reduce__(self) -> tuple[Any, ...]:
        return pickle.loads, (cloudpickle.dumps(self._content),)


def _run_task(task: Callable[[], object]) -> Any:
    try:
        return _PickledByValue(task())
    except Exception as error:
        error_class = type(error)
        # The pool pickles an exception's class by name. If the user's script defines that class, add it to this
        # worker's __main__, so that pickle can find it.
        if error_class.__module__ == "__main__":
            setattr(sys.modules["__main__"], error_class.__name__, error_class)
        raise

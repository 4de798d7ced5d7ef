"""A pool of fresh Python processes that do not execute the user's script again.

Those of `multiprocessing` do, to find what the script defines: it needs `if __name__ == "__main__":` then, and cannot
come from standard input. Here what the script defines travels with each task, by value, as in joblib.
"""

from __future__ import annotations

import functools
import io
import os
import pickle
import sys
from collections.abc import Callable
from concurrent.futures import Future, ProcessPoolExecutor
from multiprocessing import context, popen_spawn_posix, reduction, resource_tracker, spawn, util
from multiprocessing.process import BaseProcess
from typing import Any, ParamSpec, TypeVar

import cloudpickle

P = ParamSpec("P")
R = TypeVar("R")


class _Launch(popen_spawn_posix.Popen):
    """Starts a process by the protocol of `spawn`, and tells it of no main module. There is no option for that."""

    _fds: list[int]

    def _launch(self, process: BaseProcess) -> None:
        tracker = resource_tracker.getfd()
        assert tracker is not None
        preparation = spawn.get_preparation_data(process.name)
        told = io.BytesIO()
        context.set_spawning_popen(self)
        try:
            reduction.dump({key: value for key, value in preparation.items() if "init_main" not in key}, told)
            reduction.dump(process, told)
        finally:
            context.set_spawning_popen(None)
        # Each side learns of the other's end by a pipe that closes, so all four stay open as long as their process.
        self.sentinel, alive = os.pipe()
        reading, writing = os.pipe()
        self.finalizer = util.Finalize(self, _close, (self.sentinel, writing))
        try:
            command = spawn.get_command_line(tracker_fd=tracker, pipe_handle=reading)
            self.pid = util.spawnv_passfds(os.fsencode(command[0]), command, [*self._fds, tracker, reading, alive])
        finally:
            _close(reading, alive)
        with open(writing, "wb", closefd=False) as pipe:
            pipe.write(told.getbuffer())


def _close(*descriptors: int) -> None:
    for descriptor in descriptors:
        os.close(descriptor)


class _Worker(context.SpawnProcess):
    _Popen = staticmethod(_Launch)


class _Context(context.SpawnContext):
    Process = _Worker


CONTEXT = _Context()
"""Makes the barriers and values that workers share."""


class Workers(ProcessPoolExecutor):
    """So many processes, each of which begins with `begin(*arguments)`."""

    def __init__(self, processes: int, begin: Callable[..., object] | None = None, *arguments: object) -> None:
        super().__init__(processes, CONTEXT, begin, arguments)  # type: ignore[arg-type]

    def submit(self, function: Callable[P, R], /, *arguments: P.args, **named: P.kwargs) -> Future[R]:
        task: Any = _ByValue(functools.partial(function, *arguments, **named))
        return super().submit(_perform, task)


class _ByValue:
    """Arrives as its content, with the classes and functions that no module offers."""

    def __init__(self, content: object) -> None:
        self._content = content

    def __reduce__(self) -> tuple[Any, ...]:
        return pickle.loads, (cloudpickle.dumps(self._content),)


def _perform(task: Callable[[], object]) -> Any:
    try:
        return _ByValue(task())
    except Exception as error:
        kind = type(error)
        if kind.__module__ == "__main__":  # the pool sends an error by the name of its class, which it looks up first
            setattr(sys.modules["__main__"], kind.__name__, kind)
        raise

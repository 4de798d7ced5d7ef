"""The start and stop of a run that continues while its caller does something else."""

import contextlib
from types import TracebackType
from typing import ClassVar, Self

from labkit._internal import exit_hooks
from labkit.errors import LabkitError
from labkit.results.store import Run


class BackgroundRun:
    """A run that lasts for a with-block, or from `start()` to `stop()`. Subclasses implement `_open_run`."""

    _noun: ClassVar[str]
    _created_by: ClassVar[str]
    _error_class: ClassVar[type[LabkitError]]

    def __init__(self) -> None:
        self._exit_stack = contextlib.ExitStack()
        self._run: Run | None = None

    @property
    def run(self) -> Run:
        """The recorded run. Its results are available once it has stopped."""
        if self._run is None:
            raise self._error_class(f"the {self._noun} has not started: use it in a with-block, or call its start()")
        return self._run

    def _open_run(self) -> contextlib.AbstractContextManager[Run]:
        raise NotImplementedError

    def start(self) -> Self:
        """Start the run, and return when it is being measured."""
        if self._run is not None:
            raise self._error_class(f"this {self._noun} has already run: call {self._created_by} again")
        self._run = self._exit_stack.enter_context(self._open_run())
        exit_hooks.register(self.stop)
        self._exit_stack.callback(exit_hooks.unregister, self.stop)
        return self

    def stop(self) -> Run:
        """Stop the run, and return it."""
        self._exit_stack.close()
        return self.run

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._exit_stack.__exit__(kind, error, trace)

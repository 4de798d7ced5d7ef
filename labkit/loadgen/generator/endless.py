"""A load without a run, in a thread: it goes on until it is stopped, and cannot outlive this process."""

from __future__ import annotations

import contextlib
import threading

from labkit.errors import LoadError
from labkit.loadgen.generator.engine import LoadEngine
from labkit.loadgen.generator.records import Recorder
from labkit.loadgen.generator.spec import LoadSpec

ENDLESS_S = 10 * 365 * 24 * 3600.0
_ENDING_S = 5.0


class EndlessLoad:
    """Returns when all connections are open. Nothing is kept but the ledger; `spec.part` is not written.

    It shares the interpreter with its caller, so it is for a light load that measures nothing. Raises LoadError.
    """

    def __init__(self, spec: LoadSpec) -> None:
        self._stopping, self._begun = threading.Event(), threading.Event()
        self._failure: Exception | None = None
        self._thread = threading.Thread(target=self._run, args=(spec,), name="labkit-load", daemon=True)
        self._thread.start()
        try:
            self._begun.wait()
            self.check()
        except BaseException:
            self.stop()
            raise

    def check(self) -> None:
        """Raises what has ended the load, if anything has."""
        if isinstance(self._failure, OSError):
            raise LoadError(f"the load has ended: {self._failure}") from self._failure
        if self._failure is not None:
            raise self._failure

    def stop(self) -> None:
        """End it. A commit that hangs is waited for a second."""
        self._stopping.set()
        self._thread.join(_ENDING_S)

    def _run(self, spec: LoadSpec) -> None:
        def begin() -> int:
            self._begun.set()
            return 0

        try:
            recorder = Recorder(None, spec.block, [target.name for target in spec.targets])
            with contextlib.closing(LoadEngine(spec, recorder)) as engine:
                engine.run(begin, self._stopping.is_set)
        except Exception as error:  # `check` raises it in the caller's thread
            self._failure = error
        finally:
            self._begun.set()

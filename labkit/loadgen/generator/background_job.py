"""A load that runs in a worker process while the caller continues, and can be rerouted or stopped."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from concurrent.futures import BrokenExecutor, wait
from pathlib import Path
from typing import Generic, Self

from labkit.clusters.node import Node
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, LoadError
from labkit.loadgen.generator import target_selection
from labkit.loadgen.generator.generator_pool import GeneratorPool, S, T

# How long `abandon` waits for a load to stop. It is short, because Jupyter kills a kernel that is slow to exit.
_ABANDON_TIMEOUT_S = 1.0


class BackgroundJob(Generic[T]):
    """A load that runs in a worker process. It starts at once, and stops on leaving the with-block.

    `drain_timeout_s` is how long `stop` waits for the last responses. If the load can be rerouted, `route` is the file
    from which the worker reads the name of the node to send requests to.
    """

    def __init__(
        self,
        generators: GeneratorPool,
        run: Callable[[S], T],
        spec: S,
        drain_timeout_s: float,
        route: Path | None = None,
    ) -> None:
        assert spec.stop_file is not None
        self.future, self.stop_file, self.route = generators.submit_job(run, spec), spec.stop_file, route
        self._generators, self._drain_timeout_s = generators, drain_timeout_s
        self.result: T | None = None
        """The result of the load, set by `stop`."""

    def route_to(self, node: Node) -> None:
        """Send further requests to `node`. The load generator notices the change within 10 ms."""
        assert self.route is not None
        target_selection.write_route_file(self.route, node.name)

    def wait_until(self, condition: Callable[[], bool], deadline_s: float, what: str) -> None:
        """Wait until `condition` is true.

        Raises LoadError if the load ends first, and WaitTimeout if the wait takes too long.
        """

        def is_condition_met() -> bool:
            if self.future.done():
                self.stop()
                raise LoadError("the load ended unexpectedly")
            return condition()

        wait_until(is_condition_met, deadline_s, what)

    def stop(self) -> T:
        """Stop the load, wait for the last responses and return the result. Raises LoadError."""
        if self.result is None:
            self.stop_file.touch()
            try:
                self.result = self.future.result(self._drain_timeout_s)
            except BrokenExecutor as error:
                raise self._build_crash_error() from error
            finally:
                self.stop_file.unlink(missing_ok=True)
            self._on_stopped()
        return self.result

    def abandon(self) -> None:
        """Stop the load quickly after an error or Ctrl-C. Commits that still wait for a replica get no outcome."""
        if self.result is not None:
            return
        self.stop_file.touch()
        if not wait([self.future], _ABANDON_TIMEOUT_S).done:
            self._generators.kill()
        # An error from stopping the load must not mask the error that the caller is already handling.
        with contextlib.suppress(LoadError, ClusterError):
            self.stop()

    def _build_crash_error(self) -> LoadError:
        return LoadError("the load generator died; its last operations are lost")

    def _on_stopped(self) -> None:
        """Clean up after the generator has written its last record. Subclasses override this."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None:
        # An error from stopping the load must not mask an exception raised in the with-block.
        with contextlib.suppress(*((LoadError, ClusterError, TimeoutError) if failure else ())):
            self.stop()

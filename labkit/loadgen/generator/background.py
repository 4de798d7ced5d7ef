"""A load that goes on while its caller does something else: it is followed to another node, and stopped."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from concurrent.futures import BrokenExecutor, wait
from pathlib import Path
from typing import Generic, Self

from labkit.clusters.node import Node
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, LoadError
from labkit.loadgen.generator import route
from labkit.loadgen.generator.shards import Generators, S, T

_PATIENCE_S = 1.0  # with a load whose trial has ended early; a notebook server waits for little more


class Background(Generic[T]):
    """`run(spec)` on one of the generators, from now on; as a context manager it is always stopped at the end.

    `ending_s`: how long its last answers may take. `route`: the file that names the node that it follows, if any.
    """

    def __init__(
        self, generators: Generators, run: Callable[[S], T], spec: S, ending_s: float, route: Path | None = None
    ) -> None:
        assert spec.stop_file is not None
        self.future, self.stop_file, self.route = generators.begin_other(run, spec), spec.stop_file, route
        self._generators, self._ending_s = generators, ending_s
        self.result: T | None = None
        """Is there after `stop`."""

    def follow(self, node: Node) -> None:
        """Send the load to another node; it notices within 10 ms."""
        assert self.route is not None
        route.point(self.route, node.name)

    def wait_until(self, holds: Callable[[], bool], deadline_s: float, what: str) -> None:
        """Raises LoadError if the load ends instead, WaitTimeout."""

        def there() -> bool:
            if self.future.done():
                self.stop()
                raise LoadError("the load ended before its time")
            return holds()

        wait_until(there, deadline_s, what)

    def stop(self) -> T:
        """End the load and wait for the last answers. Raises LoadError."""
        if self.result is None:
            self.stop_file.touch()
            try:
                self.result = self.future.result(self._ending_s)
            except BrokenExecutor as error:
                raise self._died() from error
            finally:
                self.stop_file.unlink(missing_ok=True)
            self._ended()
        return self.result

    def abandon(self) -> None:
        """End a load whose trial ends early. Commits that wait for a replica then end without an outcome."""
        if self.result is not None:
            return
        self.stop_file.touch()
        if not wait([self.future], _PATIENCE_S).done:
            self._generators.kill()
        # What went wrong before must not be hidden by the load's own trouble, nor by what came of it.
        with contextlib.suppress(LoadError, ClusterError):
            self.stop()

    def _died(self) -> LoadError:
        return LoadError("the load generator died; its last operations are lost")

    def _ended(self) -> None:
        """What is left to do once the generator has written all that it had."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None:
        # The load's own trouble must not hide what went wrong in the with-block.
        with contextlib.suppress(*((LoadError, ClusterError, TimeoutError) if failure else ())):
            self.stop()

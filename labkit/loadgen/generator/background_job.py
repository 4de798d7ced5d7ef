"""The one way to run a load in the background: start it, wait until it runs, stop it and collect its result."""

import contextlib
from collections.abc import Callable
from concurrent.futures import wait
from pathlib import Path
from typing import Self

from labkit._internal.daemon_threads import call_in_daemon_thread
from labkit.clusters.node import Node
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, LoadError
from labkit.loadgen.generator import target_selection
from labkit.loadgen.generator.generator_pool import GeneratorPool, StoppableSpec
from labkit.loadgen.generator.single_execution import list_worker_death_errors

# How long `abandon` waits for a load to stop. It is short, because Jupyter kills a kernel that is slow to exit.
_ABANDON_TIMEOUT_S = 1.0


class BackgroundJob[T]:
    """A load, `run(spec)`, that starts at once and stops on leaving the with-block. The spec's stop file ends it.

    The load runs on a worker of `generators`. If that is None, it runs in a daemon thread, which shares the GIL with
    the caller: use a thread only for a light, unmeasured load, or for code that merely directs the workers.

    `drain_timeout_s` is how long `stop` waits for the last responses. If the load can be rerouted, `route` is the file
    from which the worker reads the name of the node to send requests to.
    """

    def __init__[S: StoppableSpec](
        self,
        generators: GeneratorPool | None,
        run: Callable[[S], T],
        spec: S,
        drain_timeout_s: float | None,
        route: Path | None = None,
    ) -> None:
        assert spec.stop_file is not None
        if generators:
            self.future = generators.submit_job(run, spec)
        else:
            self.future = call_in_daemon_thread(lambda: run(spec), "labkit-background-load")
        self.stop_file, self.route = spec.stop_file, route
        self._generators, self._drain_timeout_s = generators, drain_timeout_s
        self.result: T | None = None
        """The result of the load, set by `stop`."""

    def route_to(self, node: Node) -> None:
        """Send further requests to `node`. The load generator notices the change within 10 ms."""
        assert self.route is not None
        target_selection.write_route_file(self.route, node.name)

    def wait_until_started(self, has_started: Callable[[], bool], deadline_s: float, what: str) -> Self:
        """Wait like `wait_until` for the sign that the load runs. If the wait fails, stop the load."""
        with contextlib.ExitStack() as on_failure:
            on_failure.push(self)
            self.wait_until(has_started, deadline_s, what)
            on_failure.pop_all()
        return self

    def wait_until(self, condition: Callable[[], bool], deadline_s: float, what: str) -> None:
        """Wait until `condition` is true. Raises LoadError if the load ends first, and WaitTimeout."""

        def is_condition_met() -> bool:
            has_ended = self.future.done()
            if self.result is None and condition():  # `stop` may have removed the files that `condition` reads
                return True
            if has_ended:
                self.stop()
                raise LoadError("the load ended unexpectedly")
            return False

        wait_until(is_condition_met, deadline_s, what)

    def raise_if_failed(self) -> None:
        """Raise the error that ended the load, if there is one."""
        if self.future.done():
            self.stop()

    def stop(self) -> T:
        """Stop the load, wait for the last responses and return the result. Raises LoadError."""
        if self.result is None:
            if not self.future.done():
                self.stop_file.touch()
            try:
                self.result = self.future.result(self._drain_timeout_s)
            except list_worker_death_errors() as error:
                raise self._build_crash_error() from error
            finally:
                if self.future.done():  # after Ctrl-C or a timeout, the load may not have seen the file yet
                    self.stop_file.unlink(missing_ok=True)
            self._on_stopped()
        return self.result

    def abandon(self) -> None:
        """Stop the load quickly after an error or Ctrl-C. Commits that still wait for a replica get no outcome."""
        if self._generators and not self.future.done():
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

    def _is_crash_of_generator(self, error: BaseException) -> bool:
        """Return whether `error` is the executor's error for this load's dead worker, as `future.result` raises it."""
        if not isinstance(error, list_worker_death_errors()):
            return False
        return self.future.done() and not self.future.cancelled() and self.future.exception() is error

    def __exit__(self, _type: type[BaseException] | None, failure: BaseException | None, *_: object) -> None:
        if failure is None or self._is_crash_of_generator(failure):
            self.stop()  # raises LoadError for a crash
            return
        # An error from stopping the load must not mask an exception raised in the with-block.
        with contextlib.suppress(Exception):
            self.stop()

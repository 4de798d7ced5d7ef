"""Waits for a load that runs in a thread of the test, so that no test has to guess how long it takes."""

from dataclasses import replace
from unittest import mock

from fix_load import in_background

from labkit.lab.cluster.waiting import wait_until
from labkit.lab.load.engine import LoadEngine


class RunningLoad:
    """Run a load until the with-block ends; `result` and `ops` then hold its figures and its requests."""

    def __init__(self, spec):
        self._spec = replace(spec, duration_s=200, stop_file=spec.part.parents[2] / "stop")

    def __enter__(self):
        with mock.patch.object(LoadEngine, "run", autospec=True, side_effect=LoadEngine.run) as run:
            self._ended = in_background(self._spec)
        self._engine = run.call_args.args[0]
        return self

    def __exit__(self, *_):
        self._spec.stop_file.touch()
        self.result, self.ops = self._ended()

    def wait_for(self, more, sqlstate=None):
        """Wait for `more` further requests that fail with `sqlstate`, or that succeed."""

        def count():
            failed = self._engine._sqlstates.copy()
            return failed[sqlstate] if sqlstate else self._engine._recorder.count - failed.total()

        wanted = count() + more
        wait_until(lambda: count() >= wanted, 60, f"{more} requests with outcome {sqlstate or 'ok'}")

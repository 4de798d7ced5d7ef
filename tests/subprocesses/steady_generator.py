"""Changes to a load generator process that make short blocks cheap, and independent of the machine's speed.

The generator imports this module, so it imports neither pytest nor pandas. Tests use `steady` of loads.py.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.engine import LoadEngine
from labkit.loadgen.generator.spec import merge_shard_results
from labkit.results.schema import LoadStats

_LOOP = LoadEngine._loop
_DEADLINE_NS = 60 * 10**9
_STEP_NS = 50_000_000


@dataclass(frozen=True)
class Terms:
    """Settings that control when a block ends and how fast a load runs.

    Attributes:
        hold: no block ends while this file exists.
        responses: the fewest correct responses in the measured part of a block, counted from the end of a hold.
        saturated_responses: the same for a closed load without think time.
        pause_s: sleep before every poll of a closed load without think time, to limit its rate.
    """

    hold: Path
    responses: int = 5
    saturated_responses: int = 5
    pause_s: float = 0.004


class _PausingPoller:
    def __init__(self, poller: Any, pause_s: float) -> None:
        self._poller, self._pause_s = poller, pause_s

    def wait(self, *arguments: Any) -> Any:
        time.sleep(self._pause_s)
        return self._poller.wait(*arguments)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._poller, name)


def apply(terms: Terms) -> None:
    """Apply these settings to every later load of this process."""

    def loop(engine: LoadEngine, until: int, drain: bool = False, stopped: bool = False) -> None:
        arrivals = engine._spec.arrivals
        saturates = isinstance(arrivals, ClosedLoop) and not arrivals.think_s
        if saturates and terms.pause_s and not isinstance(engine._poller, _PausingPoller):
            engine._poller = _PausingPoller(engine._poller, terms.pause_s)  # type: ignore[assignment]
        if type(engine) is LoadEngine and until == engine._to and not drain:
            _measure(engine, terms.saturated_responses if saturates else terms.responses, terms.hold)
        else:
            _LOOP(engine, until, drain, stopped)

    LoadEngine._loop = loop  # type: ignore[method-assign,assignment]


def _measure(engine: LoadEngine, responses: int, hold: Path) -> None:
    """Run the measured part of a block, and extend it until the hold has ended and the responses have come."""

    def count() -> int:
        return engine._recorder.record_count - engine._sqlstates.total()

    end_ns, wanted = engine._to, count() + responses
    engine._to += _DEADLINE_NS
    _LOOP(engine, end_ns)
    while not engine._stopped and end_ns < engine._to and ((is_held := hold.exists()) or count() < wanted):
        _LOOP(engine, time.monotonic_ns() + _STEP_NS)
        end_ns = time.monotonic_ns()
        if is_held:
            wanted = count() + responses
    engine._to = end_ns
    engine._recorder.window = (engine._recorder.window[0], end_ns - engine._spec.epoch_ns)


def merge_despite_delay(shards: Sequence[LoadStats]) -> LoadStats:
    """Merge shards over the time in which any of them ran: the real merge refuses a shard that started late."""
    warm_until_ns, to_ns = min(shard.warm_until_ns for shard in shards), max(shard.to_ns for shard in shards)
    return merge_shard_results([shard.with_changes(warm_until_ns=warm_until_ns, to_ns=to_ns) for shard in shards])

"""The distinction between a late reading and an unresponsive node.

A probe's timeout counts from the node's last response, which may be one on a new connection. It excludes the time in
which the sampler's own event loop did not run. A frozen node therefore always times out, also after a late reading.
"""

import asyncio
import contextlib
import time
from collections.abc import Iterator

import psycopg

from labkit.metrics.probe import Probe
from labkit.metrics.server_probe import ServerStatisticsProbe

_HEARTBEAT_S = 0.2
_TOLERATED_DELAY_S = 0.15  # of a heartbeat; macOS coalesces timers
_FIRST_PING_AFTER_S = 1.0  # A login costs the server CPU, so a slightly slow reading causes none.
_PING_PAUSE_S = 0.5


class ExcusedTimeout(TimeoutError):
    """A reading timed out, but the server responded or the sampler itself was late."""


class _ResponseTimer:
    """The time since a probe's source last responded, without the delays of the event loop."""

    def __init__(self, probe: Probe) -> None:
        self.has_ping_response = False
        self._probe, self._is_running = probe, True
        self._pings: asyncio.Task[None] | None = None
        self._restart_from(0.0)

    @property
    def waited_s(self) -> float:
        return self._counted_s + min(time.monotonic() - self._counted_at, _HEARTBEAT_S + _TOLERATED_DELAY_S)

    def stop(self) -> None:
        """Stop the timer. A ping in flight finishes, because the server would log a lost connection."""
        self._is_running = False
        self._heartbeat.cancel()

    def _restart_from(self, waited_s: float) -> None:
        self._counted_s, self._counted_at = waited_s, time.monotonic()
        self._heartbeat = asyncio.get_running_loop().call_later(_HEARTBEAT_S, self._on_heartbeat)

    def _on_heartbeat(self) -> None:
        self._restart_from(self.waited_s)
        is_ping_due = self._pings is None and self.waited_s >= _FIRST_PING_AFTER_S
        if is_ping_due and isinstance(self._probe, ServerStatisticsProbe):
            self._pings = asyncio.create_task(self._ping_until_stopped(self._probe))

    async def _ping_until_stopped(self, probe: ServerStatisticsProbe) -> None:
        while self._is_running:
            if await probe.ping():
                self.has_ping_response = True
                self._counted_s, self._counted_at = 0.0, time.monotonic()
            await asyncio.sleep(_PING_PAUSE_S)


class ProbeWatchdog:
    """The timers of the probes that are waiting for a response. Use it only in the sampler's event loop."""

    def __init__(self) -> None:
        self._timers: dict[Probe, _ResponseTimer] = {}

    @contextlib.contextmanager
    def watch(self, probe: Probe, timeout_s: float) -> Iterator[None]:
        """Time one reading of a probe. Raises ExcusedTimeout instead of a timeout that is no sign of an outage."""
        timer = self._timers[probe] = self._timers.get(probe) or _ResponseTimer(probe)
        is_still_waiting = False
        try:
            yield
        except psycopg.errors.QueryCanceled as error:  # Only a running server enforces statement_timeout.
            raise ExcusedTimeout(str(error).strip()) from error
        except psycopg.errors.ConnectionTimeout as error:
            is_still_waiting = True  # The next attempt continues the timer, so that excused timeouts add up.
            if timer.waited_s < timeout_s:
                raise ExcusedTimeout(str(error).strip()) from error
            raise
        finally:
            if not is_still_waiting:
                self._timers.pop(probe).stop()

    def has_timed_out(self, probe: Probe, timeout_s: float) -> bool:
        """Return whether the sampler has waited for `timeout_s` without any response from the probe's source."""
        return probe in self._timers and self._timers[probe].waited_s >= timeout_s

    def has_response(self, probe: Probe) -> bool:
        """Return whether the server of a late probe has responded, to the reading or to a ping."""
        timer = self._timers.get(probe)
        return timer is None or timer.has_ping_response

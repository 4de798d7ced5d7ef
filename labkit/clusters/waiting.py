"""Polling for a condition, with a deadline and a timeout error that says what was awaited."""

import contextlib
import time
from collections.abc import Callable
from typing import Protocol

from labkit._internal.log_entries import clean_log_text
from labkit.clusters.capabilities import NodeControl
from labkit.errors import WaitTimeout

POLL_INTERVAL_S = 0.01


class NodeWithLog(Protocol):
    """The parts of a node that a timeout message needs: its name and its log."""

    @property
    def name(self) -> str: ...

    @property
    def control(self) -> NodeControl: ...


def quote_log(control: NodeControl, lines: int = 20) -> str:
    """Return the last lines of a server's log for an error message, not counting routine replication commands."""
    return "\n".join(clean_log_text(control.log_tail(10 * lines)).splitlines()[-lines:])


def wait_until[T](
    condition: Callable[[], T | None],
    deadline_s: float,
    what: str,
    node: NodeWithLog | None = None,
    interval_s: float = POLL_INTERVAL_S,
) -> T:
    """Poll until `condition` returns a true value, and return that value.

    The pause between polls starts at `interval_s` and grows to a tenth of the time waited so far. This back-off limits
    the cost of polling, which often opens new connections to every node. If `interval_s` is below the default, the
    pause does not grow, so that the caller can time the end of the wait precisely.

    Raises WaitTimeout after `deadline_s`. The error names the awaited event and the node, and includes the time waited
    and the last lines of the node's log.
    """
    started = time.monotonic()
    while True:
        if result := condition():
            return result
        waited_s = time.monotonic() - started
        if waited_s >= deadline_s:
            raise WaitTimeout(
                f"timed out after {waited_s:.1f} s waiting for {what}",
                node=node.name if node else None,
                log_tail=quote_log(node.control) if node else "",
            )
        pause_s = interval_s if interval_s < POLL_INTERVAL_S else max(interval_s, waited_s / 10)
        time.sleep(min(pause_s, max(0.0, deadline_s - waited_s)))


def becomes_true_within(condition: Callable[[], object], within_s: float, interval_s: float = POLL_INTERVAL_S) -> bool:
    """Poll like `wait_until`, but return False instead of raising WaitTimeout."""
    with contextlib.suppress(WaitTimeout):
        return bool(wait_until(condition, within_s, "a condition", interval_s=interval_s))
    return False

"""Waiting: every wait polls a condition, has a deadline, and says on failure what it waited for."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Protocol, TypeVar

from labkit.clusters.powers import NodeControl
from labkit.errors import WaitTimeout

T = TypeVar("T")
POLL_S = 0.01


class Waited(Protocol):
    """What a wait needs of a node: its name, and its log for the message of a timeout."""

    @property
    def name(self) -> str: ...

    @property
    def control(self) -> NodeControl: ...


def wait_until(
    condition: Callable[[], T],
    deadline_s: float,
    what: str,
    node: Waited | None = None,
    interval_s: float = POLL_S,
) -> T:
    """Poll until `condition` returns something true, and return that.

    The pauses between two looks grow to a tenth of the time waited: a look often costs new connections to every node.
    An interval shorter than the default stays as it is, since the end of such a wait is timed.

    Raises WaitTimeout after `deadline_s`, saying what was waited for, on which node and how long, with the tail of
    that node's log.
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
                log_tail=node.control.log_tail() if node else "",
            )
        pause_s = interval_s if interval_s < POLL_S else max(interval_s, waited_s / 10)
        time.sleep(min(pause_s, max(0.0, deadline_s - waited_s)))

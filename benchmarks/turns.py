"""Let client programs take short turns on one server, so that the machine's drift cancels out of their ratios.

The clients know nothing of turns. All run at once with their connections open, and all but one are suspended with
SIGSTOP. A client's rate is its requests divided by the time of its turns within its measured window.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from benchmarks.rounds import Found, Round
from labkit.lab.system import procfs

TURN_S = 0.03
_MAX_DRAIN_S = 0.005
Contender = Callable[[Callable[[int], None]], Found]
"""Runs a client to its end, and passes its pid to the argument. The result has the window `from_s` to `to_s`."""


def measure(contenders: Mapping[str, Contender], start_s: float) -> Round:
    """Run all contenders, with turns from `start_s` on the monotonic clock. Until then they connect and warm up."""
    pids: dict[str, int] = {}
    turns: dict[str, list[tuple[float, float]]] = defaultdict(list)
    with ThreadPoolExecutor(len(contenders)) as threads:
        running = {name: threads.submit(run, partial(pids.__setitem__, name)) for name, run in contenders.items()}

        def send(name: str, number: signal.Signals) -> None:
            if name in pids and not running[name].done():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pids[name], number)

        try:
            time.sleep(max(0.0, start_s - time.monotonic()))
            while names := [name for name, future in running.items() if not future.done()]:
                for name in random.sample(names, len(names)):
                    for other in names:
                        send(other, signal.SIGSTOP)
                    began = time.monotonic()
                    send(name, signal.SIGCONT)
                    time.sleep(TURN_S)
                    send(name, signal.SIGSTOP)
                    _wait_for_idle_server()
                    turns[name].append((began, time.monotonic()))
        finally:
            for name in contenders:
                send(name, signal.SIGCONT)
    results = {name: future.result() for name, future in running.items()}
    return {name: found | {"seconds": _overlap_s(turns[name], found)} for name, found in results.items()}


def _wait_for_idle_server() -> None:
    """The requests in flight belong to the turn that sent them."""
    until = time.monotonic() + _MAX_DRAIN_S
    while procfs.HERE and procfs.runnable_tasks() and time.monotonic() < until:
        time.sleep(0.0002)


def _overlap_s(turns: list[tuple[float, float]], found: Found) -> float:
    return sum(max(0.0, min(end, found["to_s"]) - max(begin, found["from_s"])) for begin, end in turns)

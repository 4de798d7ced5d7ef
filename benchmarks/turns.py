"""Let client programs take short turns on one server, so that the machine's drift cancels out of their ratios.

The clients know nothing of turns. All run at once with their connections open, and all but one are suspended with
SIGSTOP. A client's rate is its requests divided by the time of its turns within its measured window.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import signal
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

import psutil

from benchmarks.rounds import Found, Round
from labkit.clusters.system import procfs

TURN_S = 0.03
_MAX_DRAIN_S = 0.005
Contender = Callable[[Callable[[int], None]], Found]
"""Runs a client to its end, and passes its pid to the argument. The result has the window `from_s` to `to_s`."""


class Turn(NamedTuple):
    began: float
    ended: float
    cpu_s: float
    """All that the client has used until the end of the turn."""


def measure(contenders: Mapping[str, Contender], start_s: float) -> Round:
    """Run all contenders, with turns from `start_s` on the monotonic clock. Until then they connect and warm up."""
    pids: dict[str, int] = {}
    turns: dict[str, list[Turn]] = defaultdict(list)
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
                    ended = time.monotonic()
                    with contextlib.suppress(KeyError, psutil.NoSuchProcess):  # it has not started, or has ended
                        turns[name].append(Turn(began, ended, sum(psutil.Process(pids[name]).cpu_times()[:2])))
        finally:
            for name in contenders:
                send(name, signal.SIGCONT)
    results = {name: future.result() for name, future in running.items()}
    return {name: found | _within_window(turns[name], found) for name, found in results.items()}


def _wait_for_idle_server() -> None:
    """The requests in flight belong to the turn that sent them."""
    until = time.monotonic() + _MAX_DRAIN_S
    while procfs.AVAILABLE and procfs.count_runnable_tasks() and time.monotonic() < until:
        time.sleep(0.0002)


def _within_window(turns: list[Turn], found: Found) -> Found:
    """Return the seconds and the CPU time of the turns, as far as they lie in a client's measured window."""
    seconds = cpu_s = 0.0
    for before, turn in itertools.pairwise(turns[:1] + turns):
        inside_s = max(0.0, min(turn.ended, found["to_s"]) - max(turn.began, found["from_s"]))
        seconds += inside_s
        cpu_s += (turn.cpu_s - before.cpu_s) * inside_s / (turn.ended - turn.began)
    return {"seconds": seconds, "cpu_s": cpu_s}

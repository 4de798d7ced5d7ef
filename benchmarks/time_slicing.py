"""Run client programs in short alternating turns on one server, so that machine drift cancels out of their ratios.

The clients need no support for this. All run at once with their connections open, and all but one are suspended with
SIGSTOP. A client's rate is its requests divided by the time of its turns within its measurement window.
"""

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

from benchmarks.harness import Measurement, Round
from labkit.clusters.system import procfs

TURN_S = 0.03
_MAX_DRAIN_S = 0.005
ClientRunner = Callable[[Callable[[int], None]], Measurement]
"""Runs a client to completion, passing its pid to a callback. The result has the window `from_s` to `to_s`."""


class Turn(NamedTuple):
    began: float
    ended: float
    cpu_s: float
    """The client's cumulative CPU time at the end of the turn."""


def measure_in_time_slices(clients: Mapping[str, ClientRunner], start_s: float) -> Round:
    """Run all clients, alternating them from `start_s` on the monotonic clock. Until then they connect and warm up."""
    pids: dict[str, int] = {}
    turns: dict[str, list[Turn]] = defaultdict(list)
    with ThreadPoolExecutor(len(clients)) as threads:
        running = {name: threads.submit(run, partial(pids.__setitem__, name)) for name, run in clients.items()}

        def send_signal(name: str, number: signal.Signals) -> None:
            if name in pids and not running[name].done():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pids[name], number)

        try:
            time.sleep(max(0.0, start_s - time.monotonic()))
            while names := [name for name, future in running.items() if not future.done()]:
                for name in random.sample(names, len(names)):
                    for other in names:
                        send_signal(other, signal.SIGSTOP)
                    began = time.monotonic()
                    send_signal(name, signal.SIGCONT)
                    time.sleep(TURN_S)
                    send_signal(name, signal.SIGSTOP)
                    _wait_for_idle_server()
                    ended = time.monotonic()
                    with contextlib.suppress(KeyError, psutil.NoSuchProcess):  # it has not started, or has ended
                        turns[name].append(Turn(began, ended, sum(psutil.Process(pids[name]).cpu_times()[:2])))
        finally:
            for name in clients:
                send_signal(name, signal.SIGCONT)
    results = {name: future.result() for name, future in running.items()}
    return {name: measurement | _sum_turns_in_window(turns[name], measurement) for name, measurement in results.items()}


def _wait_for_idle_server() -> None:
    """Wait for the requests in flight, so that they are charged to the turn that sent them."""
    deadline = time.monotonic() + _MAX_DRAIN_S
    while procfs.HAS_PROCFS and procfs.count_runnable_tasks() and time.monotonic() < deadline:
        time.sleep(0.0002)


def _sum_turns_in_window(turns: list[Turn], measurement: Measurement) -> Measurement:
    """Return the duration and CPU time of the parts of a client's turns that fall in its measurement window."""
    seconds = cpu_s = 0.0
    for before, turn in itertools.pairwise(turns[:1] + turns):
        inside_s = max(0.0, min(turn.ended, measurement["to_s"]) - max(turn.began, measurement["from_s"]))
        seconds += inside_s
        cpu_s += (turn.cpu_s - before.cpu_s) * inside_s / (turn.ended - turn.began)
    return {"seconds": seconds, "cpu_s": cpu_s}

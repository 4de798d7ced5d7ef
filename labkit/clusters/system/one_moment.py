"""Signal all processes of a server at one moment, as nearly as privileges allow: a crash is instantaneous.

Between the first signal and the last some processes work on without the others, and what they do would be taken for
the server's: backends without a WAL sender acknowledge rows that no replica gets. A program that signals them in turn
loses its core to each that it wakes. So Linux is made to send all signals within one system call, which every user may
ask for. PostgreSQL's processes have no process group in common, and a cgroup of their own takes privileges.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import repeat

import psutil

from labkit.clusters.powers import Signalled

_SETTLING_S = 0.005
"""The preparations have kept the server from a core: it gets time to catch up."""


def signal_together(processes: Sequence[psutil.Process], number: signal.Signals) -> Signalled:
    """Send SIGKILL or SIGSTOP to each that still exists; a time before the first was sent, and one after the last."""
    pids = [process.pid for process in balanced(processes)]
    with _trigger(pids, number) as send, _undisturbed():
        time.sleep(_SETTLING_S)
        first_ns = time.monotonic_ns()
        send()
        _in_turn(pids, number)  # the trigger tells of no failure, and not every system has one
        return Signalled(first_ns, time.monotonic_ns())


@contextlib.contextmanager
def _trigger(pids: Sequence[int], number: signal.Signals) -> Iterator[Callable[[], object]]:
    """What signals them all in one system call; it does nothing where that cannot be had.

    A pipe is opened once for each process, which is named as the one to be signalled when there is something to read:
    O_ASYNC, F_SETOWN and F_SETSIG of fcntl(2). The kernel begins with the one that was named last.
    """
    with contextlib.ExitStack() as opened:
        try:
            reading, writing = os.pipe()
            opened.callback(os.close, writing)  # last, since its end would send the signals too
            opened.callback(os.close, reading)
            for pid in reversed(pids):
                own = os.open(f"/proc/self/fd/{reading}", os.O_RDONLY)
                opened.callback(os.close, own)
                with contextlib.suppress(ProcessLookupError):
                    fcntl.fcntl(own, fcntl.F_SETOWN, pid)
                    fcntl.fcntl(own, fcntl.F_SETSIG, number)
                    fcntl.fcntl(own, fcntl.F_SETFL, os.O_ASYNC)
        except (AttributeError, OSError):  # no Linux; or too many open files
            opened.close()
            yield lambda: None
        else:
            yield partial(os.write, writing, b"!")


def _in_turn(pids: Sequence[int], number: signal.Signals) -> None:
    left = iter(pids)
    while True:
        # A loop in C: Python looks for other threads, and for garbage, only between its own instructions.
        with contextlib.suppress(ProcessLookupError):  # it has ended meanwhile: go on with those that are left
            deque(map(os.kill, left, repeat(number)), maxlen=0)
            return


def balanced(processes: Sequence[psutil.Process]) -> list[psutil.Process]:
    """The order that favours neither outcome: WAL senders in the middle, the others before and after them in turn.

    What a backend acknowledges after the WAL senders' end is lost. What one acknowledged that ends before them has more
    time to be sent. So half of the backends do the one, and half the other. Commits that wait for a replica are
    acknowledged only once it has them, in any order.
    """
    senders = [process for process in processes if sends_wal(process)]
    others = [process for process in processes if process not in senders]
    return [*others[1::2], *senders, *others[::2]]


def sends_wal(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.Error):
        return "walsender" in " ".join(process.cmdline())
    return False


@contextlib.contextmanager
def _undisturbed() -> Iterator[None]:
    """Let no other process have this thread's core in the with-block, if the user may ask for that."""
    try:
        policy, parameters = os.sched_getscheduler(0), os.sched_getparam(0)
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    except (AttributeError, OSError):  # no Linux; or not root
        policy = None
    try:
        yield
    finally:
        if policy is not None:
            os.sched_setscheduler(0, policy, parameters)

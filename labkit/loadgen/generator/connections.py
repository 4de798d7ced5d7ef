"""Nonblocking connections to one node: opening, losing and opening again, whatever protocol they speak.

A protocol is a kind of `Slot`: postgres.py has libpq's, http.py has HTTP's.
"""

from __future__ import annotations

import contextlib
import random
import resource
import sys
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any, ClassVar, NamedTuple

from psycopg import OperationalError

from labkit._internal.remedies import Remedy, advice
from labkit.errors import LoadError
from labkit.loadgen.generator import records
from labkit.loadgen.generator.polling import IN, OUT, Poller

OPENING, IDLE, BUSY, DOWN = range(4)
CONNECT_TIMEOUT_NS = 5_000_000_000
_BACKOFF_NS = (50_000_000, 1_000_000_000)  # first and longest pause between two attempts at a node that is away
_PROBE_NS = 100_000_000  # longest pause while requests fail at once: they fail until a probe finds the node back
_OPENED_WITHIN_S = 30.0
_OTHER_FILES = 100  # of a process, besides its connections

BROKEN = (OperationalError, OSError)
"""What a connection raises when it is of no more use."""


class Unsent(Exception):
    """The server had ended the connection before the request left, so it goes to another one, and nothing failed."""


class Refusal(NamedTuple):
    """Why an answer is not plainly right."""

    sqlstate: str
    text: str
    rows: int = 0
    outcome: int = records.FAIL
    lost: bool = False
    """Whether the connection is of no more use."""


class Slot(ABC):
    """One place for a connection, and the request that it carries.

    The five calls of a request follow libpq's nonblocking interface, and are kept as attributes: looking up a bound
    method is a measurable part of a request.
    """

    __slots__ = (
        "busy",
        "consume",
        "direct",
        "fd",
        "flush",
        "get",
        "node",
        "parameters",
        "pool",
        "result",
        "script",
        "send",
        "sent_ns",
        "since_ns",
        "start_ns",
        "state",
        "unread",
        "until_ns",
        "warning",
    )

    consume: Callable[[], Any]
    """Reads what has come. It may give the whole answer; if it gives None, `busy` and `get` tell."""
    busy: Callable[[], int]
    get: Callable[[], Any]
    send: Callable[[Any], int]
    """Sends a request; 1 if some of it is left for `flush`."""
    flush: Callable[[], int]
    parameters: Sequence[Any]

    at_once: ClassVar[int]
    """How many connections are opened at the same time to a node that answers."""

    def __init__(self) -> None:
        self.pool: NodePool
        self.state = DOWN
        self.fd = -1
        self.node = 0
        """Number of the target that it is connected to, or was last."""
        self.script = 0
        """Which of a load's scripts the request is, counted from 1; 0: it is none."""
        self.start_ns = self.sent_ns = self.since_ns = 0
        self.until_ns = sys.maxsize
        """When it is to take no more requests, on the monotonic clock."""
        self.direct = False
        """Whether the request under way was sent past libpq (wire.py)."""
        self.unread = b""
        """What has been taken from the socket for such a request, and is still to be judged."""
        self.result: Any = None
        self.warning = ""
        """What the server warned of while it answered the request; writers reset it."""

    @property
    def is_wired(self) -> bool:
        """Whether its requests may go past libpq."""
        return False

    @abstractmethod
    def begin(self) -> None:
        """Begin to open the connection: it is to be continued when the socket can be written. Raises BROKEN."""

    @abstractmethod
    def advance(self) -> int:
        """Take the next step of opening: what to wait for on the socket then; 0: ready for requests. Raises BROKEN."""

    def elsewhere(self, problem: str) -> None:
        """Opening it takes too long: begin with another host, if it may lead to several. Raises BROKEN."""
        raise OperationalError(problem)

    @abstractmethod
    def fileno(self) -> int:
        """The socket, which may be another one after each step of opening."""

    @abstractmethod
    def lives(self) -> bool:
        """Read what came without a request; False if the server has ended the connection."""

    @abstractmethod
    def refusal(self, result: Any, now: int) -> Refusal | None:
        """Look closely at an answer that was read at `now` and is not plainly right. None: it is right after all."""

    @abstractmethod
    def finish(self) -> None:
        """Close the connection, whatever state it is in."""

    def wait_ended(self, until: float) -> None:  # noqa: B027
        """Wait until the server has ended what was given up, at most until then, on the monotonic clock."""


class NodePool:
    """The connections to one node and the requests that wait for one, first come first served."""

    def __init__(self, index: int, name: str, slots: Sequence[Slot], poller: Poller, fails_fast: bool = False) -> None:
        self.index, self.name, self.slots = index, name, slots
        for slot in slots:
            slot.pool, slot.node = self, index
        self.down = list(slots)
        self.idle: list[Slot] = []
        self.waiting: deque[int] = deque()
        """Start times, in ns."""
        self.live = 0
        self.latency_ns = 0.0
        """How long its answers took lately, where a policy has to know."""
        self.problem = ""
        """Why the last attempt to connect failed."""
        self.patience_ns = CONNECT_TIMEOUT_NS
        """How long a host may take to let a connection in."""
        self._poller, self._fails_fast = poller, fails_fast
        self._failures = 0
        self._retry_ns = self._probe_ns = 0

    @property
    def refuses(self) -> bool:
        """Whether its requests fail at once: no connection is open, and the last attempt to open one failed."""
        return not self.live and self._failures > 0 and self._fails_fast

    @property
    def in_flight(self) -> int:
        """Requests that wait for a connection, or for their answer. A node that `refuses` is never the least busy."""
        return sys.maxsize if self.refuses else len(self.waiting) + self.live - len(self.idle)

    @property
    def connecting(self) -> Iterator[Slot]:
        return (slot for slot in self.slots if slot.state == OPENING)

    def open_some(self, now: int, by_fd: dict[int, Slot]) -> bool:
        """Begin to open connections that are down, if it is time. True if an attempt failed at once.

        A node that is away is probed by one connection at a time, with exponential backoff and jitter.
        """
        if not self.down or now < (self._probe_ns if self.refuses else self._retry_ns):
            return False
        under_way = sum(1 for _ in self.connecting)
        allowed = (self.down[0].at_once if self.live or not self._failures else 1) - under_way
        failed = False
        for _ in range(min(allowed, len(self.down))):
            failed |= not self._begin(self.down.pop(), now, by_fd)
        return failed

    def advance(self, slot: Slot, by_fd: dict[int, Slot]) -> bool | None:
        """Activity on a connection that carries no request. True: ready for requests, False: opening it failed.

        None: it is not there yet; or it was open, and is down now if the server has closed it.
        """
        if slot.state == IDLE:
            if not slot.lives():
                self.close(slot, by_fd)
            return None
        try:
            mask = slot.advance()
        except BROKEN as error:
            return self._failed(slot, str(error), by_fd)
        self._watch(slot, by_fd, mask or IN)
        if mask:
            return None
        slot.state = IDLE
        self.idle.append(slot)
        self.live += 1
        self._failures = 0
        return True

    def renew(self, slot: Slot, now: int, by_fd: dict[int, Slot]) -> None:
        """Open a connection again that the server closed legitimately, between two requests."""
        self.close(slot, by_fd)
        if not self._failures:
            self._begin(self.down.pop(), now, by_fd)

    def expire(self, now: int, by_fd: dict[int, Slot]) -> bool:
        """Give up on hosts that take too long to let a connection in. True if it could not be opened elsewhere."""
        if self.live + len(self.down) == len(self.slots):
            return False
        failed = False
        for slot in [slot for slot in self.connecting if now - slot.since_ns > self.patience_ns]:
            self._forget(slot, by_fd)  # its socket may stay open for a while
            try:
                slot.elsewhere(f"no answer within {self.patience_ns / 1e9:g} s")
                self._watch(slot, by_fd, OUT)
            except BROKEN as error:
                failed |= not self._failed(slot, str(error), by_fd)
        return failed

    def close(self, slot: Slot, by_fd: dict[int, Slot]) -> None:
        """Close a connection and put its place among those that are down."""
        if slot.state in (IDLE, BUSY):
            self.live -= 1
        self._forget(slot, by_fd)
        slot.finish()
        if slot.state == IDLE:
            self.idle.remove(slot)
        slot.result = None
        slot.fd, slot.state = -1, DOWN
        self.down.append(slot)

    def watch_writes(self, slot: Slot, wanted: bool) -> None:
        """Whether to be told when the socket takes more: only while a request did not fit into its buffer."""
        self._poller.modify(slot.fd, IN | OUT if wanted else IN)

    def _begin(self, slot: Slot, now: int, by_fd: dict[int, Slot]) -> bool:
        slot.since_ns, slot.state = now, OPENING
        try:
            slot.begin()
        except BROKEN as error:
            return self._failed(slot, str(error), by_fd)
        self._watch(slot, by_fd, OUT)
        return True

    def _failed(self, slot: Slot, problem: str, by_fd: dict[int, Slot]) -> bool:
        self.problem = problem.strip() or records.CANNOT_CONNECT
        first, longest = _BACKOFF_NS
        pause = min(first << min(self._failures, 10), longest)
        self._failures += 1
        self._retry_ns = slot.since_ns + int(pause * random.uniform(0.5, 1.0))
        self._probe_ns = min(self._retry_ns, slot.since_ns + _PROBE_NS)
        self.close(slot, by_fd)
        return False

    def _watch(self, slot: Slot, by_fd: dict[int, Slot], mask: int) -> None:
        """Follow the connection's socket, which libpq may have replaced."""
        fd = slot.fileno()
        if fd == slot.fd:
            # A new socket may have the old one's number: it is not registered then.
            with contextlib.suppress(FileNotFoundError):
                self._poller.modify(fd, mask)
                return
        self._forget(slot, by_fd)
        slot.fd = fd
        by_fd[fd] = slot
        self._poller.register(fd, mask)

    def _forget(self, slot: Slot, by_fd: dict[int, Slot]) -> None:
        if by_fd.get(slot.fd) is slot:
            del by_fd[slot.fd]
            # Where libpq has closed the socket itself, epoll has forgotten it already; poll has not.
            with contextlib.suppress(OSError, KeyError):
                self._poller.unregister(slot.fd)


def open_all(pools: Sequence[NodePool], poller: Poller, by_fd: dict[int, Slot]) -> None:
    """Open every connection of every pool. Raises LoadError naming each node that cannot be reached, and why."""
    _allow_files(sum(len(pool.slots) for pool in pools))
    deadline = time.monotonic_ns() + int(_OPENED_WITHIN_S * 1e9)
    while any(pool.down or pool.live < len(pool.slots) for pool in pools):
        now = time.monotonic_ns()
        for pool in pools:
            pool.open_some(now, by_fd)
        for fd, _ in poller.wait(0.01):
            if fd in by_fd:
                by_fd[fd].pool.advance(by_fd[fd], by_fd)
        for pool in pools:
            pool.expire(now, by_fd)
        refused = [pool for pool in pools if pool.problem]
        if refused or now > deadline:
            named = refused or pools
            raise LoadError("\n".join(map(_refusal, named)), remedy=_remedies(named))


def _allow_files(connections: int) -> None:
    """Let this process have so many connections, as far as the system's hard limit goes. Raises LoadError."""
    needed = connections + _OTHER_FILES
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if resource.RLIM_INFINITY not in (soft, hard) and needed > hard:
        reason = f"{connections:,} connections are more than a process may open here ({hard:,} files)"
        raise LoadError(reason, remedy=[Remedy("open_files", number=needed), advice("use more load generators")])
    wanted = needed + 3 * connections  # for those that are given up, and their cancel requests
    if soft != resource.RLIM_INFINITY and wanted > soft:
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(needed, min(wanted, hard)), hard))


def _refusal(pool: NodePool) -> str:
    why = pool.problem or f"no answer within {_OPENED_WITHIN_S:g} s"
    name = f"{pool.name} is down" if "Connection refused" in why and pool.name != "service" else pool.name
    return f"{name}: connection {pool.live + 1} of {len(pool.slots)} could not be opened: {why}"


def _remedies(pools: Sequence[NodePool]) -> list[Remedy]:
    if any("too many connections for" in pool.problem for pool in pools):
        return [advice("use fewer connections"), advice("have the server's owner raise that CONNECTION LIMIT")]
    full = [p for p in pools if "too many clients" in p.problem or "connection slots are reserved" in p.problem]
    if not full:
        return []
    most = max(len(pool.slots) for pool in full) + 20
    return [advice(f"set max_connections to at least {most} there"), advice("use fewer connections")]

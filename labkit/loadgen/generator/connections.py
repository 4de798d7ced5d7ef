"""Pools of nonblocking connections to a node: connecting, detecting failures and reconnecting, for any protocol.

Each protocol subclasses `ConnectionSlot`: see postgres.py for libpq and http.py for HTTP.
"""

import contextlib
import random
import resource
import sys
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any, ClassVar, NamedTuple

from labkit._internal import open_files
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.errors import LoadError
from labkit.loadgen.generator import records
from labkit.loadgen.generator.socket_polling import IN, OUT, Poller

try:
    from psycopg import OperationalError
except ImportError:  # The slim distribution sends single HTTP requests without psycopg.
    OperationalError = ConnectionError  # type: ignore[assignment,misc]

OPENING, IDLE, BUSY, DOWN = range(4)
CONNECT_TIMEOUT_NS = 5_000_000_000
_BACKOFF_NS = (50_000_000, 1_000_000_000)  # The initial and the maximum delay between attempts to reach a node.
# A node that refuses connections is probed at least this often, because its requests fail until a probe succeeds.
_MAX_PROBE_INTERVAL_NS = 100_000_000
_OPEN_ALL_TIMEOUT_S = 30.0
_OTHER_FILES = 100  # A process needs this many file descriptors besides its connections.

CONNECTION_ERRORS = (OperationalError, OSError)
"""The exceptions that indicate a broken connection."""


class RequestNotSent(Exception):
    """The server closed the connection before the request was sent. The request is retried and is not a failure."""


class RequestFailure(NamedTuple):
    """The reason why a request did not succeed. The run stores `text`, so it must hold no users' data."""

    sqlstate: str
    text: str
    rows: int = 0
    outcome: int = records.FAIL
    connection_lost: bool = False
    """Whether the connection is broken."""
    live_text: str = ""
    """The message in full, if `text` omits a response or the text of RAISE. It is printed, and never stored."""

    def with_location(self, location: str) -> RequestFailure:
        """Return a copy whose messages begin with a position in a script."""
        live_text = self.live_text and f"{location}: {self.live_text}"
        return self._replace(text=f"{location}: {self.text}", live_text=live_text)


class ConnectionSlot(ABC):
    """A reconnectable connection in a pool, together with its current request.

    `send`, `flush`, `consume`, `busy` and `get` mirror libpq's nonblocking interface. They are stored as attributes,
    because looking up a bound method is a measurable part of a request's cost.
    """

    __slots__ = (
        "busy",
        "closing_responses",
        "connect_started_ns",
        "consume",
        "earlier_rows",
        "expires_ns",
        "fd",
        "flush",
        "get",
        "is_bypassing_libpq",
        "node",
        "parameters",
        "pool",
        "port_errors",
        "result",
        "script",
        "send",
        "sent_ns",
        "start_ns",
        "state",
        "unread",
        "warning",
    )

    consume: Callable[[], Any]
    """Read from the socket, like PQconsumeInput.

    Return the response if it was parsed without libpq. Otherwise return None, and the caller uses `busy` and `get`.
    """
    busy: Callable[[], int]
    get: Callable[[], Any]
    send: Callable[[Any], int]
    """Send a request. Return 0 if all of it was sent, or 1 if `flush` must be called to send the rest."""
    flush: Callable[[], int]
    parameters: Sequence[Any]

    max_parallel_connects: ClassVar[int]
    """How many connections may be opening at the same time to a reachable node."""

    def __init__(self) -> None:
        self.pool: NodeConnectionPool
        self.state = DOWN
        self.fd = -1
        self.node = 0
        """The node that this connection is or was last connected to, as an index into the load's targets."""
        self.script = 0
        """The 1-based number of the script that the request runs, or 0 if the request is not a script."""
        self.start_ns = self.sent_ns = self.connect_started_ns = 0
        self.expires_ns = sys.maxsize
        """The monotonic time after which the connection accepts no more requests."""
        self.is_bypassing_libpq = False
        """Whether the request in flight bypassed libpq (see wire_protocol.py)."""
        self.unread = b""
        """Response bytes that were read from the socket without libpq and have not been processed yet."""
        self.earlier_rows = 0
        """The rows that the finished statements of the running script have returned."""
        self.port_errors = self.closing_responses = 0
        """This connection's part of the counts in `LoadStats`."""
        self.result: Any = None
        self.warning = ""
        """The WARNING that the server sent, if any. Loads that log their writes reset this before each request."""

    @property
    def is_reading_only(self) -> bool:
        """Whether the request in flight is known not to write, although other requests of the load may."""
        return False

    def encode_next_request(self, request: Any) -> bytes:  # noqa: ARG002
        """Begin a request right after a response, and return the bytes that the caller must write to the socket.

        Return b"" if the request must go through `send`.
        """
        return b""

    @abstractmethod
    def handle_incomplete_send(self, attempt: tuple[bytes, int]) -> int:
        """Handle a failed or partial write, given as (message, bytes written). Return and raise as `send` does."""

    @abstractmethod
    def start_connect(self) -> None:
        """Start connecting. Call `poll_connect` once the socket is writable. Raises CONNECTION_ERRORS."""

    @abstractmethod
    def poll_connect(self) -> int:
        """Continue connecting. Return the events to wait for next, or 0 once ready. Raises CONNECTION_ERRORS."""

    def try_next_host(self, problem: str) -> None:
        """Abandon the current host and start connecting to the next one, if any. Raises CONNECTION_ERRORS."""
        raise OperationalError(problem)

    @abstractmethod
    def fileno(self) -> int:
        """Return the socket's file descriptor, which may change after each step of connecting."""

    @abstractmethod
    def is_alive(self) -> bool:
        """Read any input on an idle connection, and return False if the server has closed it."""

    @abstractmethod
    def classify_failure(self, result: Any, now: int) -> RequestFailure | None:
        """Examine a response that the event loop could not accept at once. Return the failure, or None if it is OK."""

    @abstractmethod
    def disconnect(self) -> None:
        """Close the connection, whatever state it is in."""

    def wait_for_cancellation(self, until: float) -> None:  # noqa: B027
        """Wait until the server has cancelled the abandoned queries, at most until the monotonic time `until`."""


class NodeConnectionPool:
    """The connections to one node, and the FIFO queue of requests that wait for a connection."""

    opens_on_demand: ClassVar[bool] = False
    """Whether a queued request opens a connection. Otherwise all connections are kept open."""

    def __init__(
        self, index: int, name: str, slots: Sequence[ConnectionSlot], poller: Poller, fails_fast: bool = False
    ) -> None:
        self.index, self.name, self.slots = index, name, slots
        for slot in slots:
            slot.pool, slot.node = self, index
        self.down = list(slots)
        self.idle: list[ConnectionSlot] = []
        self.waiting: deque[int] = deque()
        """The start times of the queued requests, in ns."""
        self.open_count = 0
        """The number of open connections, idle or busy."""
        self.finished_count = 0
        """The busy connections whose request has just finished: 1 while the event loop routes that user's next one."""
        self.is_returning_errors = False
        """Whether the node's latest response was an error, on a connection that stayed open."""
        self.latency_ns = 0.0
        """A moving average of the node's latency. Maintained only if the routing policy needs it."""
        self.connect_error = ""
        """Why the last attempt to connect failed."""
        self.connect_timeout_ns = CONNECT_TIMEOUT_NS
        """The connect timeout for each host."""
        self._poller, self._fails_fast = poller, fails_fast
        self._failures = 0
        self._retry_ns = self._probe_ns = 0
        self._connect_limit = slots[0].max_parallel_connects if slots else 0
        self._by_fd: dict[int, ConnectionSlot] = {}

    @property
    def is_node_unreachable(self) -> bool:
        """Whether requests fail immediately, because no connection is open and the last connection attempt failed."""
        return not self.open_count and self._failures > 0 and self._fails_fast

    @property
    def in_flight(self) -> int:
        """The number of queued and running requests, or sys.maxsize to make routing avoid an unreachable node."""
        if not self.open_count and self.is_node_unreachable:  # The first test saves a call for every request.
            return sys.maxsize
        return len(self.waiting) + self.open_count - len(self.idle) - self.finished_count

    @property
    def connecting_slots(self) -> Iterator[ConnectionSlot]:
        return (slot for slot in self.slots if slot.state == OPENING)

    @property
    def connecting_count(self) -> int:
        return len(self.slots) - self.open_count - len(self.down)

    def is_ready_for_load(self, now: int) -> bool:  # noqa: ARG002
        """Return whether enough connections are open for the load to start."""
        return self.open_count == len(self.slots)

    def finish_opening(self, by_fd: dict[int, ConnectionSlot]) -> None:
        """Prepare for the load, once every pool is ready for it."""

    def has_failed_to_open(self, is_overdue: bool) -> bool:
        """Return whether the load cannot start. `is_overdue` means that the time for opening connections is over."""
        return bool(self.connect_error) or (is_overdue and self.open_count < len(self.slots))

    def open_due_connections(self, now: int, by_fd: dict[int, ConnectionSlot]) -> bool:
        """Maintain the connections, at every tick of the event loop. Return True if an attempt failed immediately."""
        return self.open_missing_connections(now, by_fd)

    def open_missing_connections(self, now: int, by_fd: dict[int, ConnectionSlot]) -> bool:
        """Start opening closed connections once the backoff has passed. Return True if one failed immediately.

        An unreachable node is probed with one connection at a time, with exponential backoff and jitter.
        """
        if not self.down or now < (self._probe_ns if self.is_node_unreachable else self._retry_ns):
            return False
        allowed = (self._connect_limit if self.open_count or not self._failures else 1) - self.connecting_count
        failed = False
        for _ in range(min(allowed, self._count_missing_connections())):
            failed |= not self._start_connect(self.down.pop(), now, by_fd)
        return failed

    def _count_missing_connections(self) -> int:
        return len(self.down)

    def handle_event(self, slot: ConnectionSlot, by_fd: dict[int, ConnectionSlot]) -> bool | None:
        """Handle a socket event on a connection that is opening or idle.

        Return True if the connection has become ready, False if connecting failed, and None if it is still opening or
        was idle. An idle connection that the server has closed is marked as down.
        """
        if slot.state == IDLE:
            if not slot.is_alive():
                self.close_connection(slot, by_fd)
            return None
        try:
            mask = slot.poll_connect()
        except CONNECTION_ERRORS as error:
            return self._on_connect_failure(slot, str(error), by_fd)
        self._register_socket(slot, by_fd, mask or IN)
        if mask:
            return None
        slot.state = IDLE
        self.idle.append(slot)
        self.open_count += 1
        self._failures = 0
        return True

    def reconnect(self, slot: ConnectionSlot, now: int, by_fd: dict[int, ConnectionSlot]) -> None:
        """Reopen a connection that ended normally between two requests."""
        self.close_connection(slot, by_fd)
        if not self._failures:
            self._start_connect(self.down.pop(), now, by_fd)

    def replace_socket(self, slot: ConnectionSlot) -> None:
        """Start reopening a busy connection, which keeps its request and its deadline. Raises CONNECTION_ERRORS."""
        self._unregister_socket(slot, self._by_fd)
        slot.disconnect()
        slot.fd, slot.connect_started_ns = -1, time.monotonic_ns()
        slot.start_connect()
        self._register_socket(slot, self._by_fd, OUT)

    def expire_connect_attempts(self, now: int, by_fd: dict[int, ConnectionSlot]) -> bool:
        """Abandon the connection attempts that have timed out, and try the next host for each.

        Return True if one of the connections has no host left to try.
        """
        if not self.connecting_count:
            return False
        failed = False
        for slot in [slot for slot in self.connecting_slots if now - slot.connect_started_ns > self.connect_timeout_ns]:
            self._unregister_socket(slot, by_fd)  # Unregister the old socket now, because it may stay open for a while.
            try:
                slot.try_next_host(f"no answer within {self.connect_timeout_ns / 1e9:g} s")
                self._register_socket(slot, by_fd, OUT)
            except CONNECTION_ERRORS as error:
                failed |= not self._on_connect_failure(slot, str(error), by_fd)
        return failed

    def close_connection(self, slot: ConnectionSlot, by_fd: dict[int, ConnectionSlot]) -> None:
        """Close a connection and mark it as down, so that the pool reopens it later."""
        if slot.state in (IDLE, BUSY):
            self.open_count -= 1
            self.is_returning_errors = False
        self._unregister_socket(slot, by_fd)
        slot.disconnect()
        if slot.state == IDLE:
            self.idle.remove(slot)
        slot.result = None
        slot.fd, slot.state = -1, DOWN
        self.down.append(slot)

    def set_write_polling(self, slot: ConnectionSlot, enabled: bool) -> None:
        """Turn polling for writability on or off. It is needed only while a request is partly sent."""
        self._poller.modify(slot.fd, IN | OUT if enabled else IN)

    def _start_connect(self, slot: ConnectionSlot, now: int, by_fd: dict[int, ConnectionSlot]) -> bool:
        slot.connect_started_ns, slot.state = now, OPENING
        try:
            slot.start_connect()
        except CONNECTION_ERRORS as error:
            return self._on_connect_failure(slot, str(error), by_fd)
        self._register_socket(slot, by_fd, OUT)
        return True

    def _on_connect_failure(self, slot: ConnectionSlot, problem: str, by_fd: dict[int, ConnectionSlot]) -> bool:
        self.connect_error = problem.strip() or records.CANNOT_CONNECT
        min_backoff_ns, max_backoff_ns = _BACKOFF_NS
        backoff_ns = min(min_backoff_ns << min(self._failures, 10), max_backoff_ns)
        self._failures += 1
        self._retry_ns = slot.connect_started_ns + int(backoff_ns * random.uniform(0.5, 1.0))
        self._probe_ns = min(self._retry_ns, slot.connect_started_ns + _MAX_PROBE_INTERVAL_NS)
        self.close_connection(slot, by_fd)
        return False

    def _register_socket(self, slot: ConnectionSlot, by_fd: dict[int, ConnectionSlot], mask: int) -> None:
        """Register the connection's current socket with the poller; libpq may have replaced the socket."""
        fd = slot.fileno()
        if fd == slot.fd:
            # `modify` fails if a new socket has reused the old descriptor number. In that case, register it below.
            with contextlib.suppress(FileNotFoundError):
                self._poller.modify(fd, mask)
                return
        self._unregister_socket(slot, by_fd)
        slot.fd, self._by_fd = fd, by_fd
        by_fd[fd] = slot
        self._poller.register(fd, mask)

    def _unregister_socket(self, slot: ConnectionSlot, by_fd: dict[int, ConnectionSlot]) -> None:
        if by_fd.get(slot.fd) is slot:
            del by_fd[slot.fd]
            # If libpq has closed the socket, unregistering it fails with epoll, but is still needed with poll.
            with contextlib.suppress(OSError, KeyError):
                self._poller.unregister(slot.fd)


def open_all_connections(pools: Sequence[NodeConnectionPool], poller: Poller, by_fd: dict[int, ConnectionSlot]) -> None:
    """Open the connections of every pool. Raises LoadError naming each node that cannot be reached, and why."""
    _raise_open_file_limit(sum(len(pool.slots) for pool in pools))
    deadline = time.monotonic_ns() + int(_OPEN_ALL_TIMEOUT_S * 1e9)
    now = time.monotonic_ns()
    while now <= deadline and not all(pool.is_ready_for_load(now) for pool in pools):
        now = time.monotonic_ns()
        for pool in pools:
            pool.open_due_connections(now, by_fd)
        for fd, _ in poller.wait(0.01):
            if fd in by_fd:
                by_fd[fd].pool.handle_event(by_fd[fd], by_fd)
        for pool in pools:
            pool.expire_connect_attempts(now, by_fd)
        if failed_pools := [pool for pool in pools if pool.has_failed_to_open(now > deadline)]:
            raise LoadError(
                "\n".join(map(_describe_connect_failure, failed_pools)),
                remedy=_suggest_connection_limit_remedies(failed_pools),
            )
    for pool in pools:
        pool.finish_opening(by_fd)


def _raise_open_file_limit(connections: int) -> None:
    """Raise RLIMIT_NOFILE, up to the hard limit, to fit this many connections. Raises LoadError if they do not fit."""
    needed = connections + _OTHER_FILES
    open_files.raise_open_file_limit()
    if needed > (limit := resource.getrlimit(resource.RLIMIT_NOFILE)[0]):
        reason = f"{connections:,} connections exceed this machine's limit of {limit:,} open files per process"
        raise LoadError(
            reason, remedy=[Remedy("open_files", number=needed), make_text_remedy("use more load generators")]
        )


def _describe_connect_failure(pool: NodeConnectionPool) -> str:
    reason = pool.connect_error or f"no answer within {_OPEN_ALL_TIMEOUT_S:g} s"
    if any(slot.port_errors for slot in pool.slots):
        reason = f"the load generator's machine ran out of local ports ({reason})"
    name = f"{pool.name} is down" if "Connection refused" in reason and pool.name != "service" else pool.name
    return f"{name}: connection {pool.open_count + 1} of {len(pool.slots)} could not be opened: {reason}"


def _suggest_connection_limit_remedies(pools: Sequence[NodeConnectionPool]) -> list[Remedy]:
    use_fewer = make_text_remedy("use fewer connections")
    if any("too many connections for" in pool.connect_error for pool in pools):
        return [use_fewer, make_text_remedy("have the server's owner raise that CONNECTION LIMIT")]
    full_pools = [
        p for p in pools if "too many clients" in p.connect_error or "connection slots are reserved" in p.connect_error
    ]
    if not full_pools:
        return []
    needed = max(len(pool.slots) for pool in full_pools) + 20
    return [make_text_remedy(f"set max_connections to at least {needed} on that server"), use_fewer]

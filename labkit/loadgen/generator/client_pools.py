"""Connection pools for a load, including multi-host clients that find a suitable node as applications do.

libpq accepts several hosts in one connection string and tries them in sequence. But it ignores connect_timeout for
nonblocking connections, so an unresponsive host would block the search forever. Like psycopg, this module therefore
makes a separate attempt with its own deadline for each host.
"""

from __future__ import annotations

import random
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, SupportsIndex, cast

from psycopg import OperationalError, pq
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit.loadgen.generator.arrivals import ClosedLoop, OpenLoop
from labkit.loadgen.generator.connections import IDLE, OPENING, ConnectionSlot, NodeConnectionPool
from labkit.loadgen.generator.http import MIN_KEEP_ALIVE_NS, BaseHttpConnection
from labkit.loadgen.generator.postgres import HostSelector
from labkit.loadgen.generator.proxied_writers import ProxiedConnection, ServerIdentifier
from labkit.loadgen.generator.socket_polling import Poller
from labkit.loadgen.generator.spec import LoadSpec, MultiHostClientSpec
from labkit.loadgen.generator.targets import Target
from labkit.loadgen.http_api.workload import ApiWorkload
from labkit.loadgen.workloads.script.workload import ScriptWorkload

if TYPE_CHECKING:
    from labkit.loadgen.generator.transports import Transport

_RETRY_DELAY_NS = (100_000_000, 900_000_000)
"""The minimum and maximum of the random delay before a client that found no node tries again.

Ten clients together then retry about every 50 ms, so their logins do not saturate the replicas.
"""

_WARMUP_EXECUTIONS = 8
"""The executions that warm up a connection. PostgreSQL replans a prepared statement in its first six executions."""

_SESSION_ATTRS_BY_PASS = {"read-write": ("read-write",), "prefer-standby": ("standby", "any"), "primary": ("primary",)}
"""The target_session_attrs to use in each pass over the hosts. As in libpq, prefer-standby takes two passes."""

_SYN_TIMEOUT_NS = (5_000_000, 1_000_000_000)
"""The initial and the maximum wait for a TCP handshake with an API, in addition to four round trips."""
_MIN_PARALLEL_CONNECTS = 8
_OPENING_STALL_NS = 1_000_000_000  # A load on an API starts once the server has taken no further connection this long.
_MAX_UNUSED_NS = 5_000_000  # A new connection whose request has taken another one waits this long for the next request.
_MAX_IDLE_NS = 1_500_000_000  # This is below the default keep-alive timeouts of gunicorn (2 s) and uvicorn (5 s).


def build_connection_pools(spec: LoadSpec, transport: Transport, poller: Poller) -> list[NodeConnectionPool]:
    """Build one connection pool per target node.

    If `spec.clients` is set, build a single pool whose connections choose their own node. Raises BadInput.
    """
    if isinstance(spec.workload, ApiWorkload):
        return [ApiConnectionPool(spec, transport.create_connections(spec.targets[0]), poller)]
    if spec.clients is None:
        node_pools = [
            NodeConnectionPool(i, t.name, transport.create_connections(t), poller, spec.fails_fast_if_node_down)
            for i, t in enumerate(spec.targets)
        ]
        if isinstance(spec.workload, ScriptWorkload) and isinstance(spec.arrivals, OpenLoop):
            warmup_requests = spec.arrivals.rate * spec.warmup_s / len(node_pools) / len(spec.workload.scripts)
            for pool in node_pools:
                pool.idle = _RotatingIdleList(max(1, int(warmup_requests / _WARMUP_EXECUTIONS)))
        return node_pools
    hosts: HostSelector
    if spec.clients.balancer_conninfo and spec.write_log is not None:
        hosts = MultiHostSelector([[spec.clients.balancer_conninfo]], spec.clients.lifetime_s)
        servers = ServerIdentifier(spec.targets)
        writers = [ProxiedConnection(hosts, spec.workload, servers) for _ in range(spec.clients.connections)]
        return [MultiHostClientPool(spec.clients, writers, poller)]
    if spec.clients.balancer_conninfo:
        hosts = BalancerHostSelector(spec.clients.balancer_conninfo, spec.targets)
    else:
        passes = [
            [make_conninfo(target.conninfo, target_session_attrs=session_attrs) for target in spec.targets]
            for session_attrs in _SESSION_ATTRS_BY_PASS[spec.clients.target_session_attrs]
        ]
        hosts = MultiHostSelector(
            passes, spec.clients.lifetime_s, in_order=spec.clients.target_session_attrs == "primary"
        )
    slots = transport.create_connections(Target(spec.clients.name, "", spec.clients.connections), hosts)
    if spec.clients.target_session_attrs != "prefer-standby" and not spec.clients.balancer_conninfo:
        return [PrimaryClientPool(spec.clients, slots, poller, [target.name for target in spec.targets])]
    return [MultiHostClientPool(spec.clients, slots, poller)]


class MultiHostSelector(HostSelector):
    """Tries the hosts until one matches target_session_attrs. The order is random unless `in_order` is set.

    `passes` has one list of connection strings for each pass over the hosts. With prefer-standby, for example, the
    first pass accepts only standbys. If it finds none, a second pass accepts any server.
    """

    def __init__(self, passes: Sequence[Sequence[str]], lifetime_s: float, *, in_order: bool = False) -> None:
        self._passes, self._lifetime_ns, self._in_order = passes, int(lifetime_s * 1e9), in_order

    def list_candidate_hosts(self) -> list[tuple[int | None, str]]:
        if self._in_order:
            return [host for hosts in self._passes[::-1] for host in reversed([*enumerate(hosts)])]
        return [host for hosts in self._passes[::-1] for host in random.sample([*enumerate(hosts)], len(hosts))]

    def compute_expiry_ns(self) -> int:
        return time.monotonic_ns() + int(self._lifetime_ns * random.uniform(0.9, 1.0))


class BalancerHostSelector(HostSelector):
    """Connects through a load balancer. Each new connection queries which node it has reached."""

    identity_query = b"SHOW port"
    """The port is enough to identify the node, because all servers behind a balancer run on one machine."""

    def __init__(self, conninfo: str, targets: Sequence[Target]) -> None:
        super().__init__(conninfo)
        self._ports = [conninfo_to_dict(target.conninfo)["port"] for target in targets]

    def identify_node(self, result: pq.abc.PGresult) -> int:
        port = (result.get_value(0, 0) or b"").decode()
        if port not in self._ports:
            raise OperationalError(f"the balancer chose the server at port {port}, which is not a target")
        return self._ports.index(port)


class _FifoIdleList(list[ConnectionSlot]):
    """A list of idle connections that hands out the longest-idle one first, like psycopg's pool.

    In LIFO order, a light load would use only one connection, and so only one node.
    """

    def pop(self, index: SupportsIndex = 0) -> ConnectionSlot:
        return super().pop(index)


class _RotatingIdleList(list[ConnectionSlot]):
    """A list of idle connections.

    `pop` rotates through the `active` most recently used ones, and takes an older one only if all of these are busy.

    Reusing a single connection would be faster, but round-robin keeps the results comparable with pgbench's.

    The rotation is limited to `active` connections, because the warm-up phase has too few requests to warm up more of
    them. On a cold connection, PostgreSQL would still replan the prepared statement, which would add to the measured
    latency.
    """

    def __init__(self, active: int) -> None:
        super().__init__()
        self._active = active

    def pop(self, index: SupportsIndex | None = None) -> ConnectionSlot:
        return super().pop(max(len(self) - self._active, 0) if index is None else index)


class _TimedIdleList(_FifoIdleList):
    """A list of idle connections that records when each became idle."""

    def __init__(self, since_ns: dict[ConnectionSlot, int]) -> None:
        super().__init__()
        self._since_ns = since_ns

    def append(self, slot: ConnectionSlot) -> None:
        self._since_ns[slot] = time.monotonic_ns()
        list.append(self, slot)


class ApiConnectionPool(NodeConnectionPool):
    """The connections to a user's HTTP API, which may accept fewer of them than the load has users.

    A connection is opened only for a request that waits for one. Some servers, such as gunicorn with `--threads`, give
    a new connection a thread until its first request, so connections that were opened ahead would delay the others.
    The exception is users without pauses, who all send as soon as the load starts.

    A server whose listen backlog is full drops a SYN, and the kernel repeats it only after a second or more. That is
    not a failure: the pool soon makes a new attempt, and requests meanwhile queue for the connections that are open.

    A write is lost if it coincides with the server's keep-alive timeout. If the load writes, the pool therefore
    closes an idle connection before that timeout.
    """

    opens_on_demand = True

    def __init__(self, spec: LoadSpec, slots: Sequence[ConnectionSlot], poller: Poller) -> None:
        super().__init__(0, spec.list_target_labels()[0], slots, poller, spec.fails_fast_if_node_down)
        self._idle_since_ns: dict[ConnectionSlot, int] = {}
        # A backend without keep-alive may serve its connections only in the order in which it accepted them.
        self.idle = _TimedIdleList(self._idle_since_ns) if spec.workload.writes else _FifoIdleList()
        self._max_idle_ns = _MAX_IDLE_NS
        self._syn_timeout_ns, self._round_trip_ns = _SYN_TIMEOUT_NS[0], 0
        self._most_open, self._last_growth_ns = -1, 0
        users = spec.arrivals if isinstance(spec.arrivals, ClosedLoop) else None
        self._starting_users = users.users if users and not users.think_s and not users.stages else 0
        # Without such users, one connection shows that the server can be reached.
        self._initial_connections = min(max(self._starting_users, 1), len(slots))
        uses_tls = isinstance(spec.workload, ApiWorkload) and spec.workload.origin.url.startswith("https:")
        self._keeps_new_connections = uses_tls and not spec.is_shard  # A shard cannot see the others' requests.
        self._opened_ns: dict[BaseHttpConnection, int] = {}  # the new connections that may still lack a request
        # A TLS handshake waits in the backlog as a request would, so it gets as much time.
        self.connect_timeout_ns = max(self.connect_timeout_ns, int(spec.timeout_s * 1e9))

    def is_ready_for_load(self, now: int) -> bool:
        if self.open_count > self._most_open:
            self._most_open, self._last_growth_ns = self.open_count, now
        return self.open_count >= self._initial_connections or now - self._last_growth_ns > _OPENING_STALL_NS

    def finish_opening(self, by_fd: dict[int, ConnectionSlot]) -> None:
        self._initial_connections = 0
        if not self._starting_users:
            self.close_unused_connections(by_fd)

    def close_unused_connections(self, by_fd: dict[int, ConnectionSlot]) -> None:
        """Close the connections for which a server's worker may wait: new ones, and those that it has ended."""
        for slot in cast(list[BaseHttpConnection], self.slots):
            has_ended = slot.state == IDLE and not slot.is_alive()
            if slot.state == OPENING or _is_unused(slot) or has_ended:
                self.close_connection(slot, by_fd)

    def _count_missing_connections(self) -> int:
        probes = 1 if self._failures else 0  # Only a successful attempt shows that the server is reachable again.
        wanted = max(len(self.waiting), self._initial_connections - self.open_count, probes)
        return min(wanted - self.connecting_count, len(self.down))

    def has_failed_to_open(self, is_overdue: bool) -> bool:  # noqa: ARG002
        return bool(self.connect_error) and not self._round_trip_ns and not any(self.connecting_slots)

    def open_due_connections(self, now: int, by_fd: dict[int, ConnectionSlot]) -> bool:
        if self._idle_since_ns:
            self._close_idle_connections(now, by_fd)
        if self._opened_ns and not self._initial_connections:
            self._close_surplus_connections(now, by_fd)
        if self.connecting_count or self._connect_limit < BaseHttpConnection.max_parallel_connects:
            self._abandon_dropped_syns(now, by_fd)
        return super().open_due_connections(now, by_fd)

    def handle_event(self, slot: ConnectionSlot, by_fd: dict[int, ConnectionSlot]) -> bool | None:
        was_idle, is_ready, now = slot.state == IDLE, super().handle_event(slot, by_fd), time.monotonic_ns()
        if is_ready:
            connect_ns = now - slot.connect_started_ns
            self._round_trip_ns = min(self._round_trip_ns or connect_ns, connect_ns)
            self._syn_timeout_ns = _SYN_TIMEOUT_NS[0]
            self._retry_ns = 0  # End the backoff: this connection may be closed again before a request needs one.
            self._opened_ns[cast(BaseHttpConnection, slot)] = now
            self.idle.insert(0, self.idle.pop(-1))  # The new connection gets the next request.
        elif was_idle and slot.state != IDLE and cast(BaseHttpConnection, slot).last_status:
            idle_ns = now - self._idle_since_ns.get(slot, now)
            if idle_ns >= MIN_KEEP_ALIVE_NS:
                self._max_idle_ns = min(self._max_idle_ns, idle_ns * 3 // 4)
        return is_ready

    def _on_connect_failure(self, slot: ConnectionSlot, problem: str, by_fd: dict[int, ConnectionSlot]) -> bool:
        self._max_idle_ns = _MAX_IDLE_NS  # The server has stopped, so it was no timeout that closed the connections.
        return super()._on_connect_failure(slot, problem, by_fd)

    def _close_surplus_connections(self, now: int, by_fd: dict[int, ConnectionSlot]) -> None:
        """Close the new connections that have got no request, as when another connection became free first.

        A TLS handshake can outlast a request, and then the pool would never grow. Such a connection therefore waits
        longer for the next request, but only while none is in flight that could need the server's thread.
        """
        may_wait = self._keeps_new_connections and len(self.idle) == self.open_count
        max_unused_ns = self._max_idle_ns if may_wait else _MAX_UNUSED_NS
        for slot, opened_ns in list(self._opened_ns.items()):
            if now - opened_ns >= max_unused_ns:
                del self._opened_ns[slot]
                if _is_unused(slot):
                    self.close_connection(slot, by_fd)

    def _close_idle_connections(self, now: int, by_fd: dict[int, ConnectionSlot]) -> None:
        """Close the connections that have been idle for too long since a response."""
        for slot in filter(_has_served, cast(list[BaseHttpConnection], self.idle[:])):
            if now - self._idle_since_ns[slot] < self._max_idle_ns:
                break
            self.close_connection(slot, by_fd)

    def _abandon_dropped_syns(self, now: int, by_fd: dict[int, ConnectionSlot]) -> None:
        """Close the sockets whose TCP handshake is overdue, and adapt the pace of new attempts to the server."""
        connecting = cast(list[BaseHttpConnection], list(self.connecting_slots))
        oldest_ns = now - self._syn_timeout_ns - 4 * self._round_trip_ns
        dropped = [slot for slot in connecting if slot.connect_started_ns < oldest_ns and slot.is_syn_unanswered()]
        for slot in dropped:
            self.close_connection(slot, by_fd)
        if dropped:
            self._connect_limit = max(self._connect_limit // 2, _MIN_PARALLEL_CONNECTS)
            self._syn_timeout_ns = min(2 * self._syn_timeout_ns, _SYN_TIMEOUT_NS[1])
        elif not connecting:
            self._connect_limit = min(2 * self._connect_limit, BaseHttpConnection.max_parallel_connects)


def _has_served(slot: BaseHttpConnection) -> bool:
    return bool(slot.last_status)


def _is_unused(slot: BaseHttpConnection) -> bool:
    return slot.state == IDLE and not _has_served(slot)


class MultiHostClientPool(NodeConnectionPool):
    """The connections of independent clients. Each searches for a node, backs off and retries separately."""

    def __init__(self, clients: MultiHostClientSpec, slots: Sequence[ConnectionSlot], poller: Poller) -> None:
        super().__init__(0, clients.name, slots, poller)
        self.idle = _FifoIdleList()
        # Clients that search for the primary may all connect at once. Other clients connect a few at a time.
        searches_for_primary = clients.target_session_attrs == "read-write" and not clients.balancer_conninfo
        self._max_parallel_connects = len(slots) if searches_for_primary else slots[0].max_parallel_connects
        self.connect_timeout_ns = int((clients.initial_connect_timeout_s or clients.connect_timeout_s) * 1e9)
        self._reconnect_timeout_ns = int(clients.connect_timeout_s * 1e9)
        self._retry_at_ns: dict[ConnectionSlot, int] = {}

    def handle_event(self, slot: ConnectionSlot, by_fd: dict[int, ConnectionSlot]) -> bool | None:
        is_ready = super().handle_event(slot, by_fd)
        if self.open_count == len(self.slots):  # The load can start, so every further attempt is a reconnection.
            self.connect_timeout_ns = self._reconnect_timeout_ns
        return is_ready

    def open_due_connections(self, now: int, by_fd: dict[int, ConnectionSlot]) -> bool:
        """Reconnect the clients whose retry delay has passed. Return True if an attempt failed immediately."""
        failed = False
        allowed = self._max_parallel_connects - sum(1 for _ in self.connecting_slots)
        for slot in [slot for slot in self.down if self._retry_at_ns.get(slot, 0) <= now][: max(0, allowed)]:
            self.down.remove(slot)
            failed |= not self._start_connect(slot, now, by_fd)
        return failed

    def _on_connect_failure(self, slot: ConnectionSlot, problem: str, by_fd: dict[int, ConnectionSlot]) -> bool:
        self.connect_error, self.index = problem, slot.node
        self._retry_at_ns[slot] = time.monotonic_ns() + random.randint(*_RETRY_DELAY_NS)
        self.close_connection(slot, by_fd)
        return False


class PrimaryClientPool(MultiHostClientPool):
    """Clients that search for the primary.

    A request that gets no connection is recorded for the last node that was primary, not for the replica that a client
    happened to try last.
    """

    def __init__(
        self, clients: MultiHostClientSpec, slots: Sequence[ConnectionSlot], poller: Poller, nodes: Sequence[str]
    ) -> None:
        super().__init__(clients, slots, poller)
        self._nodes, self._primary_index = nodes, self.index

    def handle_event(self, slot: ConnectionSlot, by_fd: dict[int, ConnectionSlot]) -> bool | None:
        if is_ready := super().handle_event(slot, by_fd):
            self.index = self._primary_index = slot.node
            if self.name in self._nodes:
                self.name = self._nodes[slot.node]
        return is_ready

    def _on_connect_failure(self, slot: ConnectionSlot, problem: str, by_fd: dict[int, ConnectionSlot]) -> bool:
        result = super()._on_connect_failure(slot, problem, by_fd)
        self.index = self._primary_index
        return result

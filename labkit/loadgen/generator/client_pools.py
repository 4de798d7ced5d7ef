"""Connection pools for a load, including multi-host clients that find a suitable node as applications do.

libpq accepts several hosts in one connection string and tries them in sequence. But it ignores connect_timeout for
nonblocking connections, so an unresponsive host would block the search forever. Like psycopg, this module therefore
makes a separate attempt with its own deadline for each host.
"""

from __future__ import annotations

import random
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, SupportsIndex

from psycopg import OperationalError, pq
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit.loadgen.generator.arrivals import OpenLoop
from labkit.loadgen.generator.connections import ConnectionSlot, NodeConnectionPool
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


def build_connection_pools(spec: LoadSpec, transport: Transport, poller: Poller) -> list[NodeConnectionPool]:
    """Build one connection pool per target node.

    If `spec.clients` is set, build a single pool whose connections choose their own node. Raises BadInput.
    """
    if spec.clients is None:
        node_pools = [
            NodeConnectionPool(i, t.name, transport.create_connections(t), poller, spec.fails_fast_if_node_down)
            for i, t in enumerate(spec.targets)
        ]
        if isinstance(spec.workload, ScriptWorkload) and isinstance(spec.arrivals, OpenLoop):
            warmup_requests = spec.arrivals.rate * spec.warmup_s / len(node_pools) / len(spec.workload.scripts)
            for pool in node_pools:
                pool.idle = _RotatingIdleList(max(1, int(warmup_requests / _WARMUP_EXECUTIONS)))
        if isinstance(spec.workload, ApiWorkload):
            # A backend without keep-alive may serve its connections only in the order in which it accepted them.
            node_pools[0].idle = _FifoIdleList()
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


class MultiHostClientPool(NodeConnectionPool):
    """The connections of independent clients. Each searches for a node, backs off and retries separately."""

    def __init__(self, clients: MultiHostClientSpec, slots: Sequence[ConnectionSlot], poller: Poller) -> None:
        super().__init__(0, clients.name, slots, poller)
        self.idle = _FifoIdleList()
        # Clients that search for the primary may all connect at once. Other clients connect a few at a time.
        searches_for_primary = clients.target_session_attrs == "read-write" and not clients.balancer_conninfo
        self._max_parallel_connects = len(slots) if searches_for_primary else slots[0].max_parallel_connects
        self.connect_timeout_ns = int(clients.connect_timeout_s * 1e9)
        self._retry_at_ns: dict[ConnectionSlot, int] = {}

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

"""The sessions of a backend, as pg_stat_activity shows them."""

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence

from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError
from labkit.kit.backend.discovery.rejected_requests import announce_long_wait
from labkit.kit.backend.probe import run_probe
from labkit.kit.http_api import ApiRequest

CLIENT = "(usename, client_addr, application_name)::text"
"""The expression by which sessions in pg_stat_activity count as those of one client."""
ClientsByNode = dict[str, list[str]]

_OTHER_SESSIONS = "backend_type = 'client backend' AND datname = current_database() AND pid <> pg_backend_pid()"
_ACTIVE = f"SELECT query FROM pg_stat_activity WHERE state = 'active' AND {_OTHER_SESSIONS}"
# These tools may poll while the backend is busy, as psql does with \watch. Their sessions may hold temporary tables.
IS_NO_TOOL = "application_name !~* '^(psql|pgcli|pgAdmin|DBeaver|DataGrip|Patroni)'"
IDLE_IN_TRANSACTION = "idle in transaction"
_BUSY_CLIENTS = f"""
SELECT DISTINCT {CLIENT} FROM pg_stat_activity WHERE {_OTHER_SESSIONS} AND state_change > %s AND {IS_NO_TOOL}"""
END_READERS = "SELECT pg_terminate_backend(pid, 1000) FROM pg_stat_activity WHERE backend_xid IS NULL"
"""The start of a statement that ends sessions without an uncommitted write. Append further conditions with AND.

A transaction gets a transaction ID at its first write. That is checked in the statement that acts on it.
"""
_END_IDLE_SESSIONS = f"{END_READERS} AND {_OTHER_SESSIONS} AND state = ANY(%s) AND {CLIENT} = ANY(%s)"
POOL_USERS, _POOL_S = 16, 1.0
_IDLE_SAMPLES, _IDLE_INTERVAL_S = 50, 0.02
_IDLE_DEADLINE_S = 60.0


def list_running_nodes(stack: Cluster) -> list[Node]:
    return [stack.primary(), *stack.replicas()]


@contextlib.contextmanager
def open_sessions(stack: Cluster) -> Iterator[dict[str, sql.Connection]]:
    """Yield a connection to each running node, by the node's name."""
    with contextlib.ExitStack() as sessions:
        yield {node.name: sessions.enter_context(node._own_session()) for node in list_running_nodes(stack)}


@contextlib.contextmanager
def watch_activity(nodes: Sequence[Node]) -> Iterator[Callable[[], list[str]]]:
    """Yield a function that lists the active statements of other clients on `nodes`."""
    with contextlib.ExitStack() as sessions:
        connections = [sessions.enter_context(node._own_session()) for node in nodes]
        yield lambda: [query for connection in connections for (query,) in connection.execute(_ACTIVE)]


def wait_for_idle_nodes(stack: Cluster, deadline_s: float) -> None:
    """Wait until no node has had an active statement for a second. Raises WaitTimeout."""
    awaited = "the database to become idle"
    advice = "The backend may still be serving abandoned requests, which a restart of the backend discards."
    nodes = [node for node in stack.nodes if node.control.running() and not node.is_frozen()]
    with announce_long_wait(awaited, deadline_s, advice):
        wait_until(lambda: _stay_idle(nodes), deadline_s, f"{awaited}, as pg_stat_activity shows it", interval_s=0.2)


def _stay_idle(nodes: Sequence[Node]) -> bool:
    """Watch the nodes for a second. One that refuses labkit is busy: a backend without a pool can take every slot."""
    with contextlib.suppress(ClusterError), watch_activity(nodes) as list_active:
        for _ in range(_IDLE_SAMPLES):
            if list_active():
                return False
            time.sleep(_IDLE_INTERVAL_S)
        return True
    return False


def find_backend_clients(stack: Cluster, send_requests: Callable[[], object]) -> ClientsByNode:
    """Return the clients, by role, address and application_name, that are busy during `send_requests`."""
    with open_sessions(stack) as connections:
        starts = {name: sql.fetch_row(each, "SELECT clock_timestamp()") for name, each in connections.items()}
        send_requests()
        return {
            name: [client for (client,) in connection.execute(_BUSY_CLIENTS, starts[name])]
            for name, connection in connections.items()
        }


def end_pooled_sessions(stack: Cluster, request: ApiRequest) -> int:
    """End the idle sessions of each client that is busy during a request, and return their number."""
    clients = find_backend_clients(stack, lambda: run_probe(request, POOL_USERS, _POOL_S))
    wait_for_idle_nodes(stack, _IDLE_DEADLINE_S)
    ended = end_idle_sessions(stack, clients, states=["idle", IDLE_IN_TRANSACTION])
    recover_pool(request)
    return ended


def end_idle_sessions(stack: Cluster, clients: ClientsByNode, states: list[str]) -> int:
    """End the sessions of `clients` that are in one of `states` and have no uncommitted write. Return their number."""
    ended = 0
    with open_sessions(stack) as connections:
        for name, connection in connections.items():
            ended += connection.execute(_END_IDLE_SESSIONS, [states, clients.get(name, [])]).rowcount
    return ended


def recover_pool(request: ApiRequest) -> None:
    """Send a request for a second. A pool may notice each ended session only when a request fails."""
    run_probe(request, POOL_USERS, _POOL_S)

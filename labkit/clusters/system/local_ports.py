"""TCP ports on the loopback address: finding free ones, and naming the process that holds a busy one."""

import contextlib
import itertools
import os
import random
import re
import socket
from collections.abc import Iterator, Sequence
from contextvars import ContextVar

import psutil

from labkit._internal.optional_readings import OptionalReading
from labkit._internal.remedies import DEFAULT_PROVIDER, Remedy, make_text_remedy
from labkit.clusters.system.socket_holders import iter_tcp_sockets
from labkit.errors import BadInput, ClusterError

HOST = "127.0.0.1"
# Stay below the ephemeral ports (from 32768 on Linux, 49152 on macOS). The kernel could give an ephemeral port to an
# outgoing connection while the server that uses that port is stopped.
DEFAULT_PORT_RANGE = range(20_000, 32_000)
_held_claims: ContextVar[contextlib.ExitStack | None] = ContextVar("held_claims", default=None)


def check_port_free(node: str, port: int, cluster: str = "", provider: str = DEFAULT_PROVIDER) -> None:
    """Raise ClusterError if `port` is in use, naming the listening process if the system reports it.

    If the port belongs to a `cluster`, the error also suggests recreating that cluster.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        # Set SO_REUSEADDR as PostgreSQL does, so that old connections in TIME_WAIT do not block the port.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((HOST, port))
        except OSError as error:
            remedies = [make_text_remedy("stop that process, or wait for it to exit, and try again: no data is lost")]
            if cluster:
                remedies.append(Remedy("recreate", "on other ports", name=cluster, provider=provider, base_port=0))
            reason = f"port {port} is taken{_describe_listener(port)} ({error.strerror})"
            raise ClusterError(reason, node=node, remedy=remedies) from error


def _describe_listener(port: int) -> str:
    with OptionalReading():
        for pid, connection in iter_tcp_sockets():
            if connection.laddr and connection.laddr.port == port and connection.status == psutil.CONN_LISTEN:
                process = psutil.Process(pid) if pid else None
                return f" by process {process.pid} ({process.name()})" if process else ""
    return ""


def read_port_range() -> range:
    """Return the range to search for free ports: $LABKIT_PORTS (FIRST-LAST), or the default. Raises BadInput."""
    value = os.environ.get("LABKIT_PORTS")
    if not value:
        return DEFAULT_PORT_RANGE
    match = re.fullmatch(r"(\d+)-(\d+)", value)
    first, last = (int(text) for text in match.groups()) if match else (0, 0)
    if not 1024 <= first <= last <= 65535:
        raise BadInput([f"LABKIT_PORTS: {value!r} is not a range of ports; write FIRST-LAST, such as 20000-20999"])
    return range(first, last + 1)


@contextlib.contextmanager
def hold_chosen_ports() -> Iterator[None]:
    """Keep other labkit processes and threads from choosing the ports that `find_free_ports` returns in a with-block.

    A port is chosen seconds before its server listens on it. The block should last until the servers have started.
    """
    with contextlib.ExitStack() as claims:
        token = _held_claims.set(claims)
        try:
            yield
        finally:
            _held_claims.reset(token)


def claim_port(port: int, claims: contextlib.ExitStack | None = None) -> bool:
    """Claim a TCP port until `claims` or the enclosing `hold_chosen_ports` ends; False if it is already claimed.

    A claim is a socket bound to the UDP port of the same number. The kernel grants that to one process only, of any
    user, and releases it if the process dies. The TCP port stays free for the server.
    """
    with contextlib.ExitStack() as attempt:
        try:
            attempt.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM)).bind((HOST, port))
        except OSError:
            return False
        if holder := claims or _held_claims.get():
            holder.enter_context(attempt.pop_all())
    return True


def find_free_ports(
    count: int, base_port: int, nodes: Sequence[str], taken: Sequence[int] = (), cluster: str = ""
) -> list[int]:
    """Return `count` free ports on 127.0.0.1, consecutive from `base_port`.

    If `base_port` is 0, choose them from `read_port_range()` instead. `nodes` and `cluster` name the ports' owners in
    an error. Raises ClusterError, BadInput.
    """
    if base_port:
        wanted = list(range(base_port, base_port + count))
        for node, port in zip(nodes, wanted, strict=True):
            check_port_free(node, port, cluster)
            claim_port(port)
        return wanted
    chosen: list[int] = []
    allowed = read_port_range()
    candidates = [port for port in random.SystemRandom().sample(allowed, len(allowed)) if port not in taken]
    # Prefer unused ports, but accept ones that still have connections in TIME_WAIT. That state lasts a minute, in which
    # repeated experiments could exhaust a small range.
    for reuse in (False, True):
        free = (port for port in candidates if port not in chosen and _claim_if_free(port, reuse=reuse))
        chosen += itertools.islice(free, count - len(chosen))
    if len(chosen) < count:
        remedy = make_text_remedy("choose a base port outside that range")
        raise ClusterError(f"cannot find {count} free ports between {allowed[0]} and {allowed[-1]}", remedy=remedy)
    return chosen


def _claim_if_free(port: int, *, reuse: bool) -> bool:
    # Probe again with the claim in hand: its previous holder may just have started a server and released it.
    return _is_port_free(port, reuse=reuse) and claim_port(port) and _is_port_free(port, reuse=reuse)


def _is_port_free(port: int, *, reuse: bool) -> bool:
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, reuse)
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
    return True

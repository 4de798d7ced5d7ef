"""Ports on this machine's loopback address: which are free, and who holds one that is not."""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import re
import socket
from collections.abc import Sequence

import psutil

from labkit._internal.remedies import Remedy, advice
from labkit.errors import BadInput, ClusterError

HOST = "127.0.0.1"
# Below the ports that systems lend to outgoing connections (32768 on Linux, 49152 on macOS): a port from there may
# be lent out while its server is stopped.
PORTS = range(20_000, 32_000)


def check_port(node: str, port: int) -> None:
    """Raises ClusterError if something already listens on the port, naming it if the system reports it."""
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        # As PostgreSQL does: connections of an earlier server that linger in TIME_WAIT do not count.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((HOST, port))
        except OSError as error:
            raise ClusterError(
                f"port {port} is taken{_holder(port)} ({error.strerror})",
                node=node,
                remedy=[
                    advice("end that process, or wait for its end, and try again: no row is lost"),
                    Remedy("recreate", "on other ports", name="NAME", base_port=0),
                ],
            ) from error


def _holder(port: int) -> str:
    with contextlib.suppress(psutil.Error):  # macOS tells root only
        for connection in psutil.net_connections("tcp"):
            if connection.laddr and connection.laddr.port == port and connection.status == psutil.CONN_LISTEN:
                process = psutil.Process(connection.pid) if connection.pid else None
                return f" by process {process.pid} ({process.name()})" if process else ""
    return ""


def ports() -> range:
    """Where free ports are looked for: PORTS, or what $LABKIT_PORTS names as FIRST-LAST. Raises BadInput.

    A free port is found before its server listens there, so two labs that start at the same time may find the same one.
    Where many share a machine, a range for each keeps them apart.
    """
    asked = os.environ.get("LABKIT_PORTS")
    if not asked:
        return PORTS
    match = re.fullmatch(r"(\d+)-(\d+)", asked)
    first, last = (int(text) for text in match.groups()) if match else (0, 0)
    if not 1024 <= first <= last <= 65535:
        raise BadInput([f"LABKIT_PORTS: {asked!r} is not a range of ports; write FIRST-LAST, such as 20000-20999"])
    return range(first, last + 1)


def free_ports(count: int, base_port: int, nodes: Sequence[str], taken: Sequence[int] = ()) -> list[int]:
    """Ports on 127.0.0.1 that nothing listens on now: from `base_port` on, or any of `ports` if it is 0.

    Raises ClusterError, BadInput.
    """
    if base_port:
        wanted = list(range(base_port, base_port + count))
        for node, port in zip(nodes, wanted, strict=True):
            check_port(node, port)
        return wanted
    found: list[int] = []
    among = ports()
    others = [port for port in random.sample(among, len(among)) if port not in taken]
    # A port whose last connections linger comes second: a small range would run out within a minute of trials.
    for reuse in (False, True):
        free = (port for port in others if port not in found and _is_free(port, reuse=reuse))
        found += itertools.islice(free, count - len(found))
    if len(found) < count:
        helps = advice("choose a base port outside of them")
        raise ClusterError(f"no {count} free ports between {among[0]} and {among[-1]}", remedy=helps)
    return found


def _is_free(port: int, *, reuse: bool) -> bool:
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, reuse)
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
    return True

"""The processes that hold this machine's TCP sockets, and the programs that only forward connections."""

import contextlib
import ipaddress
import re
import socket
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import psutil

from labkit._internal.optional_readings import OptionalReading

_FORWARDER = re.compile(
    # Container engines and their virtual machines, as in "com.docker.backend" or "OrbStack Helper":
    r"(docker-proxy|dockerd|com\.docker\..*|vpnkit.*|rootlesskit|rootlessport.*|slirp4netns|pasta(\..*)?|conmon|gvproxy"
    r"|orbstack.*|limactl|qemu-.*|vbox.*|wslrelay"
    # Tunnels, and the service managers that listen for another program:
    r"|ssh|sshd.*|socat\d?|nc|ncat|stunnel\d?|kubectl|cloudflared|code|code helper.*|systemd.*|launchd"
    # Reverse proxies:
    r"|nginx|haproxy|traefik|caddy|envoy)",
    re.IGNORECASE,
)


def is_forwarder(program: str) -> bool:
    """Return whether a program or image, named without its path, passes connections on to another server."""
    return bool(_FORWARDER.fullmatch(program))


def iter_tcp_sockets() -> Iterator[tuple[int | None, Any]]:
    """Yield each visible TCP socket as psutil describes it, after the pid of one process that holds it."""
    try:
        yield from ((connection.pid, connection) for connection in psutil.net_connections("tcp"))
    except psutil.AccessDenied:  # on macOS, a user may list only the connections of their own processes
        for process in psutil.process_iter():
            with OptionalReading():
                yield from ((process.pid, connection) for connection in process.net_connections("tcp"))


def resolve_addresses(host: str) -> list[str]:
    """Return a host's IP addresses in the order in which a client tries them; empty if it has none."""
    try:
        addresses = [str(info[4][0]) for info in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]
    except OSError:
        return []
    return [{"0.0.0.0": "127.0.0.1", "::": "::1"}.get(address, address) for address in addresses]


def list_accepting_addresses(addresses: Sequence[str]) -> list[str]:
    """List the bound addresses that accept a connection to one of these local ones, the best match first."""
    accepting = []
    for address in addresses:
        is_ipv4 = ipaddress.ip_address(address).version == 4
        # The JVM binds IPv4 addresses in their IPv6 form.
        accepting += [address, f"::ffff:{address}", "0.0.0.0", "::"] if is_ipv4 else [address, "::"]
    return accepting


def find_listeners(addresses: Sequence[str], port: int) -> list[psutil.Process]:
    """Return the processes that accept connections to a local port, without workers that inherited the socket.

    Only root can see the listeners of other users.
    """

    def is_listening(connection: Any) -> bool:
        return bool(connection.status == psutil.CONN_LISTEN and connection.laddr.port == port)

    listening = [(pid, connection.laddr.ip) for pid, connection in iter_tcp_sockets() if is_listening(connection)]
    for address in list_accepting_addresses(addresses):
        if pids := [pid for pid, bound in listening if bound == address]:
            holders = (_find_oldest_holder(pid, is_listening) for pid in pids if pid)
            return list(dict.fromkeys(filter(None, holders)))
    return []


def _find_oldest_holder(pid: int, is_wanted: Callable[[Any], bool]) -> psutil.Process | None:
    """Follow a shared socket up to the workers' parent. On Linux, psutil names only one of a socket's holders."""
    holder = None
    with contextlib.suppress(psutil.Error):
        holder = psutil.Process(pid)
        while (parent := holder.parent()) and any(map(is_wanted, parent.net_connections("tcp"))):
            if is_forwarder(parent.name()):  # such as systemd, with socket activation
                break
            holder = parent
    return holder

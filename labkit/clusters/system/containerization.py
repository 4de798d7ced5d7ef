"""Detection of the container around this process. It needs neither a Docker engine nor the package `docker`."""

import contextlib
import functools
import ipaddress
import re
import socket
import sys
from pathlib import Path

from labkit._internal.daemon_threads import call_in_daemon_thread
from labkit._internal.optional_readings import OptionalReading

_MOUNT_TABLE = Path("/proc/self/mountinfo")
_ROUTING_TABLE = Path("/proc/net/route")
_DNS_DEADLINE_S = 1.0
_NETWORK_FILE_MOUNT = re.compile(r"/([0-9a-f]{64})/(?:userdata/)?(hostname|hosts|resolv\.conf) /etc/\2 ")


def read_container_id() -> str | None:
    """Return the ID of the container whose network files this process sees in /etc; None outside a container.

    Docker and Podman mount these files from a folder that is named after the container. The host name would not do,
    because users set it, and neither would the cgroup's path, which cgroup v2 hides.
    """
    with OptionalReading():
        if match := _NETWORK_FILE_MOUNT.search(_MOUNT_TABLE.read_text(encoding="utf-8", errors="replace")):
            return match[1]
    return None


def read_default_gateway() -> str | None:
    """Return the IPv4 gateway, which in a container is the engine's machine; None in an internal network."""
    with OptionalReading():
        for line in _ROUTING_TABLE.read_text(encoding="utf-8").splitlines()[1:]:
            _, destination, gateway, *_ = line.split()
            if int(destination, 16) == 0 and int(gateway, 16):
                return socket.inet_ntoa(int(gateway, 16).to_bytes(4, sys.byteorder))
    return None


def find_host_address() -> str | None:
    """Return the address of the user's machine. Under Docker Desktop, the gateway is only its virtual machine."""
    return _resolve_rancher_host() or _resolve_host("host.docker.internal") or read_default_gateway()


@functools.cache
def _resolve_rancher_host() -> str | None:
    """Return the host's address on Rancher Desktop, where `host-gateway` maps host.docker.internal to the bridge.

    Other engines forward the query to the network's DNS server, which may be unreachable, or resolve every name,
    as with a wildcard in a search domain.
    """
    address = _resolve_host_with_deadline("host.rancher-desktop.internal")
    if address is None or not ipaddress.ip_address(address).is_private:
        return None
    is_wildcard = address == _resolve_host_with_deadline("no-such-host.rancher-desktop.internal")
    return None if is_wildcard else address


def _resolve_host_with_deadline(name: str) -> str | None:
    lookup = call_in_daemon_thread(lambda: _resolve_host(name), "labkit-dns")
    with contextlib.suppress(TimeoutError):
        return lookup.result(_DNS_DEADLINE_S)
    return None


@functools.cache
def _resolve_host(name: str) -> str | None:
    with contextlib.suppress(OSError):
        return socket.gethostbyname(name)
    return None

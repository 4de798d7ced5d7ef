"""Blackholing of TCP sockets: incoming packets are dropped without an ACK, as if the cable were cut.

The peer sees a real partition: it retransmits with backoff, and gives up when its own timeouts expire (tcp(7):
keepalives, TCP_USER_TIMEOUT). This uses a socket filter that accepts no packet (socket(7)). It works only on Linux, and
recent kernels require CAP_NET_ADMIN, which root has, for a filter on a TCP socket.

Without the filter the kernel keeps sending ACKs, so only application-level timeouts expire. The difference can decide
which node is primary: a pg_auto_failover agent that is partitioned from its monitor steps down after half a minute if
its keepalives fail, and never otherwise.
"""

from __future__ import annotations

import contextlib
import ctypes
import socket
import struct
import sys

# asm-generic/socket.h; Python has no names for them.
_ATTACH_FILTER, _DETACH_FILTER = 26, 27
_BPF_RETURN = 0x06  # BPF_RET | BPF_K: accept k bytes of the packet
_DROP_ALL_PROGRAM = ctypes.create_string_buffer(struct.pack("HBBI", _BPF_RETURN, 0, 0, 0))
_FILTER = struct.pack("HL", 1, ctypes.addressof(_DROP_ALL_PROGRAM))
_FAST_KEEPALIVE = ((socket.TCP_KEEPINTVL, 1), (socket.TCP_KEEPCNT, 5))


def is_supported() -> bool:
    """Return whether this process may blackhole sockets."""
    with socket.socket() as probe:
        return enable(probe)


def enable(connection: socket.socket) -> bool:
    """Drop all incoming packets of a socket. Return False if the system does not allow it."""
    if sys.platform != "linux":
        return False
    try:
        connection.setsockopt(socket.SOL_SOCKET, _ATTACH_FILTER, _FILTER)
    except PermissionError:
        return False
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 0)  # the replies to keepalives would be dropped too
    return True


def disable(connection: socket.socket) -> None:
    """Receive packets again after `enable`. Keepalives detect within seconds whether the peer gave up meanwhile."""
    if sys.platform == "linux":
        with contextlib.suppress(FileNotFoundError):
            connection.setsockopt(socket.SOL_SOCKET, _DETACH_FILTER, 0)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
        for option, value in _FAST_KEEPALIVE:
            connection.setsockopt(socket.IPPROTO_TCP, option, value)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)

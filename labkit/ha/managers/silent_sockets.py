"""Connections on which nothing is heard, as on a cable that is cut: not even the system acknowledges what arrives.

The other end then sees what a partition looks like to TCP: it sends again, more and more seldom, and gives up when its
own timeouts say so (tcp(7): keepalives, TCP_USER_TIMEOUT). A socket filter that accepts no packet does it (socket(7)),
on Linux alone; recent kernels want CAP_NET_ADMIN for one on TCP, as root has it. Elsewhere the system goes on to
acknowledge, and only the timeouts of the programs themselves pass. That can decide who is primary: pg_auto_failover's
agent, cut off from its monitor, steps down after half a minute where its keepalives fail, and never where they do not.
"""

from __future__ import annotations

import contextlib
import ctypes
import socket
import struct
import sys

# asm-generic/socket.h; Python has no names for them.
_ATTACH_FILTER, _DETACH_FILTER = 26, 27
_RETURN = 0x06  # BPF_RET | BPF_K: so many bytes of the packet are accepted
_NOTHING = ctypes.create_string_buffer(struct.pack("HBBI", _RETURN, 0, 0, 0))
_FILTER = struct.pack("HL", 1, ctypes.addressof(_NOTHING))
_GONE_AFTER = ((socket.TCP_KEEPINTVL, 1), (socket.TCP_KEEPCNT, 5))


def possible() -> bool:
    """Whether the system lets this program do so."""
    with socket.socket() as tried:
        return begin(tried)


def begin(connection: socket.socket) -> bool:
    """Hear nothing more on it; whether the system allows that."""
    if sys.platform != "linux":
        return False
    try:
        connection.setsockopt(socket.SOL_SOCKET, _ATTACH_FILTER, _FILTER)
    except PermissionError:
        return False
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 0)  # nobody would answer
    return True


def end(connection: socket.socket) -> None:
    """Hear again, after `begin`. A peer that gave up meanwhile could not say so: it is probed within seconds."""
    if sys.platform == "linux":
        with contextlib.suppress(FileNotFoundError):
            connection.setsockopt(socket.SOL_SOCKET, _DETACH_FILTER, 0)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
        for option, value in _GONE_AFTER:
            connection.setsockopt(socket.IPPROTO_TCP, option, value)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)

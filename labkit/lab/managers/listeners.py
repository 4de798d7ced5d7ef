"""Whose a port of this machine is. Any user may listen on that of a dead server, and ask its callers for passwords."""

from __future__ import annotations

import contextlib
import os
import socket
import struct

_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _LISTENING = 4, 20, 1 << 10
_USER_AT = 16 + 4 + 48 + 12  # behind headers, ends and three counters


def is_foreign(address: tuple[str, int], uid: int) -> bool:
    """Whether another user listens there than that one, or than the lab's own.

    False where the kernel does not tell (sock_diag(7)), as on other systems than Linux.
    """
    if not hasattr(socket, "AF_NETLINK"):
        return False
    # With no caller's address the kernel finds the listener that a new connection would reach.
    ends = struct.pack("!HH4s12x16x", address[1], 0, socket.inet_aton(address[0]))
    wanted = struct.pack("=BBBxI", socket.AF_INET, socket.IPPROTO_TCP, 0, _LISTENING) + ends + bytes(4) + b"\xff" * 8
    with (
        contextlib.suppress(OSError),
        socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel,
    ):
        kernel.settimeout(1.0)
        kernel.send(struct.pack("=IHHII", 16 + len(wanted), _SOCK_DIAG_BY_FAMILY, 1, 0, 0) + wanted)
        answer = kernel.recv(4096)
        if struct.unpack_from("=H", answer, 4)[0] == _SOCK_DIAG_BY_FAMILY:
            return struct.unpack_from("=I", answer, _USER_AT)[0] not in (uid, os.geteuid())
    return False

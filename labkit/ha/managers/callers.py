"""Who opened a connection on this machine: the node in whose folder the program works."""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import sys
from collections.abc import Collection, Iterator
from pathlib import Path

import psutil

Address = tuple[str, int]
Ends = tuple[Address, Address]
"""A connection as its caller sees it: where it comes from, and where it was made to."""

_TCP = Path("/proc/net/tcp")
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY = 4, 20
_USER_AT = 16 + 4 + 48 + 12  # behind headers, ends and three counters; the inode follows


def find(folder: Path, connections: Collection[Ends]) -> dict[Ends, str]:
    """Connection -> the folder below `folder` that its caller works in, such as `pg1`; empty for `folder` itself.

    What comes from elsewhere, or is over already, is left out. Linux tells which open file a connection is, and which
    programs in `folder` have it open; elsewhere psutil asks each program.
    """
    return _by_open_files(folder, connections) if sys.platform == "linux" else _by_asking(folder, connections)


def _by_open_files(folder: Path, connections: Collection[Ends]) -> dict[Ends, str]:
    """As psutil does, at a hundredth of its cost: while a link is cut, every new connection waits for this."""
    inodes = {ends: ask_kernel(*ends)[1] or _listed_inode(*ends) for ends in connections}
    sockets = {f"socket:[{inode}]": ends for ends, inode in inodes.items() if inode}
    found: dict[Ends, str] = {}
    pids = sorted((int(name) for name in os.listdir("/proc") if name.isdigit()), reverse=True)  # noqa: PTH208
    for pid in pids:  # the newest first: as a rule one that has just started has just connected
        if len(found) == len(sockets):
            break
        with contextlib.suppress(OSError):  # it has ended, or is another user's
            name = _within(folder, os.readlink(f"/proc/{pid}/cwd"))  # noqa: PTH115
            if name is None:
                continue
            for file in os.listdir(f"/proc/{pid}/fd"):  # noqa: PTH208
                with contextlib.suppress(OSError):
                    opened = os.readlink(f"/proc/{pid}/fd/{file}")  # noqa: PTH115
                    if opened in sockets:
                        found[sockets[opened]] = name
    return found


def ask_kernel(here: Address, there: Address = ("0.0.0.0", 0)) -> tuple[int | None, int]:
    """The user and the number of the open file of the socket at `here`, by sock_diag(7); None and 0: unknown.

    Without `there` the kernel finds the listener that a new connection would reach.
    """
    if not hasattr(socket, "AF_NETLINK"):
        return None, 0
    ends = struct.pack("!HH4s12x4s12x", here[1], there[1], socket.inet_aton(here[0]), socket.inet_aton(there[0]))
    any_device, any_cookie = struct.pack("=I", 0), b"\xff" * 8
    wanted = struct.pack("=BBBxI", socket.AF_INET, socket.IPPROTO_TCP, 0, 0xFFFFFFFF) + ends + any_device + any_cookie
    answer = b""
    with (
        contextlib.suppress(OSError),  # some sandboxes have no such thing
        socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel,
    ):
        kernel.settimeout(1.0)
        kernel.send(struct.pack("=IHHII", 16 + len(wanted), _SOCK_DIAG_BY_FAMILY, 1, 0, 0) + wanted)
        answer = kernel.recv(4096)
    if len(answer) < _USER_AT + 8 or struct.unpack_from("=H", answer, 4)[0] != _SOCK_DIAG_BY_FAMILY:
        return None, 0
    user, inode = struct.unpack_from("=II", answer, _USER_AT)
    return user, inode


def _listed_inode(here: Address, there: Address) -> int:
    """The same number, read from the table in proc(5), for kernels that cannot be asked: 12 ms where there are
    thousands.
    """
    table = _TCP.read_text(encoding="ascii")
    at = table.find(f" {_listed(here)} {_listed(there)} ")
    # After these two: state, queues, timer, retransmissions, user, timeout, inode.
    return int(table[at : at + 200].split()[8]) if at >= 0 else 0


def _listed(address: Address) -> str:
    """An address as the table writes it: the host as the machine keeps it in memory, the port as one reads it."""
    return f"{struct.unpack('=I', socket.inet_aton(address[0]))[0]:08X}:{address[1]:04X}"


def _by_asking(folder: Path, connections: Collection[Ends]) -> dict[Ends, str]:
    found = {}
    for process, name in _working_in(folder):
        with contextlib.suppress(psutil.Error):
            for each in process.net_connections("tcp4"):
                if each.laddr and each.raddr:
                    ends = (each.laddr.ip, each.laddr.port), (each.raddr.ip, each.raddr.port)
                    if ends in connections:
                        found[ends] = name
    return found


def _working_in(folder: Path) -> Iterator[tuple[psutil.Process, str]]:
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):
            if (name := _within(folder, process.cwd())) is not None:
                yield process, name


def _within(folder: Path, place: str) -> str | None:
    """The first part of a path below `folder`, empty for `folder` itself; None if it lies elsewhere."""
    above, root = f"{place}/", f"{folder}/"
    return above[len(root) :].partition("/")[0] if above.startswith(root) else None

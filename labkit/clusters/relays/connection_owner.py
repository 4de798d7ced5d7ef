"""Identification of the node that opened a local TCP connection, by the working directory of the client process."""

import contextlib
import os
import socket
import struct
import sys
from collections.abc import Collection, Iterator
from functools import partial
from pathlib import Path

import psutil

from labkit.clusters.system import procfs
from labkit.clusters.system.owner_access import retry_as_owner

Address = tuple[str, int]
ConnectionEnds = tuple[Address, Address]
"""The source and destination addresses of a connection, as its client sees them."""

_PROC_NET_TCP = Path("/proc/net/tcp")
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY = 4, 20
# The offset of the uid in a sock_diag response, after the netlink header, four status bytes, the socket id and three
# counters. The inode follows the uid.
_UID_OFFSET = 16 + 4 + 48 + 12


def find_client_nodes(folder: Path, connections: Collection[ConnectionEnds]) -> dict[ConnectionEnds, str]:
    """Map each connection to the name of the node that opened it, such as `pg1`.

    That name is the subfolder of `folder` in which the client process runs; it is empty for a process in `folder`
    itself. Closed connections are omitted, and so are those from processes outside `folder`. On Linux the socket's
    inode is looked up in /proc/PID/fd; elsewhere psutil lists each process's connections.
    """
    return _find_via_proc(folder, connections) if sys.platform == "linux" else _find_via_psutil(folder, connections)


def _find_via_proc(folder: Path, connections: Collection[ConnectionEnds]) -> dict[ConnectionEnds, str]:
    """Find the clients through /proc, which is 100 times faster than psutil.

    Speed matters: during a partition, the relay holds back each new connection until its client is identified.
    """
    inodes = {ends: query_sock_diag(*ends)[1] or _read_inode_from_proc(*ends) for ends in connections}
    sockets = {f"socket:[{inode}]": ends for ends, inode in inodes.items() if inode}
    clients: dict[ConnectionEnds, str] = {}
    pids = sorted((int(name) for name in os.listdir("/proc") if name.isdigit()), reverse=True)  # noqa: PTH208
    for pid in pids:  # newest first: a new connection usually belongs to a new process
        if len(clients) == len(sockets):
            break
        with contextlib.suppress(OSError):  # the process has exited, or belongs to another user
            if (name := _extract_subfolder_name(folder, procfs.read_cwd(pid))) is not None:
                links = retry_as_owner(pid, partial(_read_descriptor_links, pid))
                clients |= {sockets[link]: name for link in links if link in sockets}
    return clients


def _read_descriptor_links(pid: int) -> list[str]:
    """Return the targets of the links in /proc/PID/fd, such as `socket:[1234]`. Raises OSError."""
    links = []
    for fd in os.listdir(f"/proc/{pid}/fd"):  # noqa: PTH208
        with contextlib.suppress(FileNotFoundError):  # the descriptor has just been closed
            links.append(os.readlink(f"/proc/{pid}/fd/{fd}"))  # noqa: PTH115
    return links


def query_sock_diag(local: Address, remote: Address = ("0.0.0.0", 0)) -> tuple[int | None, int]:
    """Return the uid and inode of the socket at `local`, from sock_diag(7); (None, 0) if unknown.

    Without `remote`, the kernel finds the listening socket that a new connection would reach.
    """
    if not hasattr(socket, "AF_NETLINK"):
        return None, 0
    ends = struct.pack("!HH4s12x4s12x", local[1], remote[1], socket.inet_aton(local[0]), socket.inet_aton(remote[0]))
    any_device, any_cookie = struct.pack("=I", 0), b"\xff" * 8
    request = struct.pack("=BBBxI", socket.AF_INET, socket.IPPROTO_TCP, 0, 0xFFFFFFFF) + ends + any_device + any_cookie
    response = b""
    with (
        contextlib.suppress(OSError),  # some sandboxes have no netlink
        socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel,
    ):
        kernel.settimeout(1.0)
        kernel.send(struct.pack("=IHHII", 16 + len(request), _SOCK_DIAG_BY_FAMILY, 1, 0, 0) + request)
        response = kernel.recv(4096)
    if len(response) < _UID_OFFSET + 8 or struct.unpack_from("=H", response, 4)[0] != _SOCK_DIAG_BY_FAMILY:
        return None, 0
    uid, inode = struct.unpack_from("=II", response, _UID_OFFSET)
    return uid, inode


def _read_inode_from_proc(local: Address, remote: Address) -> int:
    """Return a socket's inode from /proc/net/tcp; 0 if it is not listed.

    This is the fallback for kernels without sock_diag(7). It takes 12 ms on a machine with thousands of sockets.
    """
    table = _PROC_NET_TCP.read_text(encoding="ascii")
    offset = table.find(f" {_format_proc_address(local)} {_format_proc_address(remote)} ")
    # The columns after the two addresses are: state, queues, timer, retransmissions, user, timeout, inode.
    return int(table[offset : offset + 200].split()[8]) if offset >= 0 else 0


def _format_proc_address(address: Address) -> str:
    """Format an address as /proc/net/tcp does: in hexadecimal, with the host in the machine's byte order."""
    return f"{struct.unpack('=I', socket.inet_aton(address[0]))[0]:08X}:{address[1]:04X}"


def _find_via_psutil(folder: Path, connections: Collection[ConnectionEnds]) -> dict[ConnectionEnds, str]:
    clients = {}
    for process, name in _iter_processes_in_folder(folder):
        with contextlib.suppress(psutil.Error):
            for connection in process.net_connections("tcp4"):
                if connection.laddr and connection.raddr:
                    ends = (connection.laddr.ip, connection.laddr.port), (connection.raddr.ip, connection.raddr.port)
                    if ends in connections:
                        clients[ends] = name
    return clients


def _iter_processes_in_folder(folder: Path) -> Iterator[tuple[psutil.Process, str]]:
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):
            if (name := _extract_subfolder_name(folder, process.cwd())) is not None:
                yield process, name


def _extract_subfolder_name(folder: Path, path: str) -> str | None:
    """Return the first component of `path` below `folder`; empty for `folder` itself, None if it is outside."""
    directory, root = f"{path}/", f"{folder}/"
    return directory[len(root) :].partition("/")[0] if directory.startswith(root) else None

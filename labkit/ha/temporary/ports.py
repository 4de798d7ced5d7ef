"""Ports that stay a cluster's own while its servers are down: tests beside it look for free ones all the time."""

from __future__ import annotations

import contextlib
import random
import socket
import sys
from collections.abc import Iterator

from labkit._internal.remedies import setting
from labkit.clusters.system import local_ports
from labkit.errors import ClusterError


@contextlib.contextmanager
def held(count: int) -> Iterator[range]:
    """So many free ports in a row. Raises ClusterError, BadInput.

    On Linux a socket that is bound and does not listen keeps a port from those who look for a free one, and still lets
    a server listen there once both have SO_REUSEADDR (socket(7)). Elsewhere the ports are only found free.
    """
    among = local_ports.ports()
    firsts = range(among.start, among.stop - count + 1)
    for first in random.SystemRandom().sample(firsts, len(firsts)):  # tests seed `random`, alike in every worker
        with contextlib.ExitStack() as holding:
            ports = range(first, first + count)
            if all(_hold(holding.enter_context(socket.socket()), port) for port in ports):
                if sys.platform != "linux":
                    holding.close()
                yield ports
                return
    reason = f"no {count} free ports in a row between {among[0]} and {among[-1]}"
    raise ClusterError(reason, remedy=setting("LABKIT_PORTS", "a wider range, such as 20000-20999"))


def _hold(holder: socket.socket, port: int) -> bool:
    try:
        holder.bind((local_ports.HOST, port))
    except OSError:
        return False
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return True

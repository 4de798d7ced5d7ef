"""A node of a temporary cluster: no time is spent on waiting for one that is known to be frozen."""

from __future__ import annotations

import contextlib
from typing import Any

import psutil

from labkit.errors import ClusterError
from labkit.lab.cluster.node import Node, User
from labkit.lab.cluster.sql import Connection
from labkit.lab.providers.embedded.server import server_of
from labkit.lab.system import processes
from labkit.remedies import advice


class TemporaryNode(Node):
    """The same node as `found`, which the others reach at `peer`."""

    def __init__(self, found: Node, peer: tuple[str, int]) -> None:
        super().__init__(
            found.name, found.host, found.port, found.control, found._passwords, found._options, peer, found.passfile
        )

    def connect(self, user: User = "admin", **kwargs: Any) -> Connection:
        """As `Node.connect`; raises ClusterError at once if the node is frozen."""
        if is_frozen(self):
            raise ClusterError("it is frozen", node=self.name, remedy=advice("its `resume()` lets it go on"))
        return super().connect(user, **kwargs)


def is_frozen(node: Node) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        process = processes.postmaster(server_of(node).data_directory)
        return process is not None and process.status() == psutil.STATUS_STOPPED
    return False

"""A node of a temporary cluster: no time is spent on waiting for one that is known to be frozen."""

from __future__ import annotations

from typing import Any

from psycopg.conninfo import conninfo_to_dict

from labkit._internal import frozen_time
from labkit._internal.remedies import advice
from labkit.clusters.node import Node, User
from labkit.clusters.sql import Connection
from labkit.clusters.url import Url
from labkit.errors import ClusterError


class TemporaryNode(Node):
    """The same node as `found`, which the others reach at `peer`."""

    def __init__(self, found: Node, peer: tuple[str, int]) -> None:
        super().__init__(
            found.name, found.host, found.port, found.control, found._passwords, found._options, peer, found.passfile
        )

    def url_for(self, user: User) -> Url:
        """As `Node.url_for`, through the node's relay: that keeps its port while the server is down, when another user
        could listen on the server's and ask for passwords."""
        host, port = self.peer
        return Url.of(conninfo_to_dict(super().url_for(user)) | {"host": host, "port": port})

    def kill(self) -> None:
        frozen_time.exempt()
        super().kill()

    def stop(self) -> None:
        frozen_time.exempt()
        super().stop()

    def start(self, deadline_s: float = 60.0) -> None:
        frozen_time.exempt()
        super().start(deadline_s)

    def connect(self, user: User = "admin", **kwargs: Any) -> Connection:
        """As `Node.connect`; raises ClusterError at once if the node is frozen."""
        frozen_time.exempt()
        if self.is_frozen():
            raise ClusterError("it is frozen", node=self.name, remedy=advice("its `resume()` lets it go on"))
        return super().connect(user, **kwargs)

"""TemporaryCluster: what a test can do to the cluster that `labkit.cluster()` gives it."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from psycopg.conninfo import conninfo_to_dict

from labkit._internal import frozen_time, paths
from labkit._internal.progress import log
from labkit._internal.remedies import Argument, Remedy, Verb, advice
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node, User, why_detached
from labkit.clusters.stalls import SOON_S
from labkit.clusters.url import Url
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, WaitTimeout
from labkit.ha.failover.operations import check_all_reachable, rejoin_remedy
from labkit.ha.managers import links
from labkit.ha.temporary import servers
from labkit.ha.temporary.node import TemporaryNode
from labkit.ha.temporary.snapshot import Snapshots
from labkit.ha.temporary.trash import Trash

_CALLS = {"up": "node.start()", "failover": "cluster.failover()", "rejoin": "cluster.rejoin({node})"}
"""A command -> what a test calls in its place."""


class TemporaryCluster(Cluster):
    """A primary and its replicas for tests, from `labkit.cluster()` or the fixture `postgres_cluster`.

    Nothing happens by itself: the test kills, freezes or cuts off a node, and the test calls `failover` and `rejoin`.
    """

    def __init__(self, made: Cluster, folder: Path, port: int, trash: Trash) -> None:
        self._folder, self._port, self._trash, self._data = folder, port, trash, paths.data()
        self._ports = {node.name: node.port for node in made.nodes}
        self._links = links.up(folder, self._ports, primary=port)
        self._snapshots = Snapshots(folder / "snapshots", trash)
        nodes: list[Node] = [TemporaryNode(node, self._links.peer(node.name)) for node in made.nodes]
        super().__init__(
            made.name, made.provider, nodes, binaries=made.binaries, version=made.version, network=self._links
        )

    def __repr__(self) -> str:
        return f"TemporaryCluster({self.name!r}, {self.nodes!r})"

    @property
    def relays(self) -> links.Relays:
        """The network between the nodes."""
        return self._links

    @property
    def url(self) -> Url:
        """The application's URL for the whole cluster: each new connection goes to the node that is primary then."""
        return self._url("app")

    @property
    def admin_url(self) -> Url:
        """As `url`, for a superuser."""
        return self._url("admin")

    def wait_for_catchup(self, deadline_s: float = 60.0) -> None:
        """As `Cluster.wait_for_catchup`; also raises ClusterError if a failover has left a replica behind."""
        with self._in_use():
            super().wait_for_catchup(deadline_s)

    def _check_catches_up(self, node: Node, connection: sql.Connection, target: int, deadline_s: float) -> None:
        if reason := why_detached(node, self.without(self.primary().name).nodes):
            # It may stream from another replica. Its own word does not tell: it notices a lost sender only later.
            try:
                wait_until(
                    lambda: (sql.wal_position(connection).replayed or 0) >= target, min(deadline_s, SOON_S), "replay"
                )
            except WaitTimeout:
                raise ClusterError(reason, node=node.name, remedy=rejoin_remedy(self, node)) from None

    # --- back to the beginning --------------------------------------------------------------------------------------

    def snapshot(self) -> None:
        """Keep the cluster as it is now, with its tables, roles and settings, for `reset`. The servers are restarted.

        Raises ClusterError, with nothing changed, unless every node runs and follows the primary.
        """
        primary = self.primary()
        check_all_reachable(self, "there is no snapshot")
        with primary.session() as connection:
            following = sql.followers(connection, 0)
        for node in self.nodes:
            if node is not primary and node.name not in following:
                reason = f"it does not follow {primary.name}, so there is no snapshot"
                raise ClusterError(reason, node=node.name, remedy=rejoin_remedy(self, node))
        log.info("taking a snapshot of cluster %s", self.name)
        try:
            servers.copy(self, self._snapshots)
        finally:
            servers.start(self)

    def reset(self) -> None:
        """Put the cluster back as it was at the last `snapshot`, whatever was done. URLs stay; connections end."""
        if (snapshot := self._snapshots.last) is None:
            raise ClusterError("there is no snapshot to go back to", remedy=advice("`cluster.snapshot()` takes one"))
        with self._in_use():
            servers.end(self, self._folder)
            self.network = self._links = links.up(self._folder, self._ports, primary=self._port)
            servers.restore(self, snapshot, self._trash)
        self.lost_commits = 0

    # --- parts ------------------------------------------------------------------------------------------------------

    def remedy(self, verb: Verb, effect: str = "", **arguments: Argument) -> Remedy:
        """A remedy as a call that a test can make: labkit's commands would find this cluster in use."""
        call = _CALLS.get(verb, "cluster.reset()").format(node=repr(arguments.get("node")))
        return advice(f"`{call}` {effect}".strip())

    def _url(self, user: User) -> Url:
        return Url.of(conninfo_to_dict(self.nodes[0].url_for(user)) | {"host": self.nodes[0].host, "port": self._port})

    @contextlib.contextmanager
    def _in_use(self) -> Iterator[None]:
        """Work in the cluster's data folder: the test may have changed its own folder, or its environment."""
        if not self._folder.exists():
            raise ClusterError(f"cluster {self.name} is gone: its with-block has ended")
        frozen_time.exempt()
        with paths.data_in(self._data):
            yield

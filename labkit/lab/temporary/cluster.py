"""TemporaryCluster: what a test can do to the cluster that `labkit.cluster()` gives it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path

from psycopg.conninfo import conninfo_to_dict

from labkit import frozen_time, paths
from labkit.errors import BadInput, ClusterError, WaitTimeout
from labkit.lab.cluster import sql, synchronize
from labkit.lab.cluster.cluster import Cluster
from labkit.lab.cluster.node import Node, User, role_or_none, why_detached
from labkit.lab.cluster.stalls import SOON_S
from labkit.lab.cluster.url import Url
from labkit.lab.cluster.waiting import wait_until
from labkit.lab.failover import FailoverSteps, Policy, Refused, note, rejoining, switchover
from labkit.lab.failover.rules import commits_in_words
from labkit.lab.managers import links
from labkit.lab.managers.own_steps.returning import bring_back
from labkit.lab.temporary import servers
from labkit.lab.temporary.node import TemporaryNode, is_frozen
from labkit.lab.temporary.snapshot import Snapshots
from labkit.lab.temporary.trash import Trash
from labkit.progress import log
from labkit.remedies import Argument, Remedy, Verb, advice
from labkit.replication import Level, Mode
from labkit.run.event_types import event
from labkit.units import count

_CALLS = {"up": "node.start()", "failover": "cluster.failover()", "rejoin": "cluster.rejoin({node})"}
"""A command -> what a test calls in its place."""


class TemporaryCluster(Cluster):
    """A primary and its replicas for tests, from `labkit.cluster()` or the fixture `postgres_cluster`.

    Nothing happens by itself: the test kills, freezes or cuts off a node, and the test calls `failover` and `rejoin`.
    Methods take a node or its name. They return when the change is in force, and raise ClusterError if it is not.

    Attributes:
        lost_commits: how many commits the last failover has lost; None if they could not be counted.
    """

    def __init__(self, made: Cluster, folder: Path, port: int, trash: Trash) -> None:
        self._folder, self._port, self._trash, self._data = folder, port, trash, paths.data()
        self._ports = {node.name: node.port for node in made.nodes}
        self._links = links.up(folder, self._ports, primary=port)
        self._snapshots = Snapshots(folder / "snapshots", trash)
        self.lost_commits: int | None = 0
        nodes: list[Node] = [TemporaryNode(node, self._links.peer(node.name)) for node in made.nodes]
        super().__init__(made.name, made.provider, nodes, binaries=made.binaries, version=made.version)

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

    def synchronous(
        self, mode: Mode = "ANY", k: int = 1, level: Level = "on", deadline_s: float = 15.0, *, wait: bool = True
    ) -> dict[str, str]:
        """Have commits wait for `FIRST k` or `ANY k` replicas, or for none (`off`); `level` is synchronous_commit.

        Returns once earlier commits are on k replicas too: replica -> sync_state. Raises BadInput if fewer than k run
        and are not cut off; WaitTimeout, and the previous settings are then restored.

        Without `wait` it returns nothing and at once, and stays in force if too few replicas are there: commits hang.
        """
        with self._here():
            return super().synchronous(mode, k, level, deadline_s, wait=wait)

    # --- the network between the nodes ------------------------------------------------------------------------------

    def cut(self, node: Node | str) -> None:
        """Let nothing pass between this node and the others. The application still reaches it."""
        with self._doing("cut", node) as found:
            self._links.cut_off(found.name)

    def delay(self, node: Node | str, delay_ms: float) -> None:
        """Delay what passes between this node and the others, in each direction: a replica lags by so much."""
        with self._doing("delay", node) as found:
            self._links.slow(found.name, delay_ms)

    def mend(self, node: Node | str) -> None:
        """End the cut and the delay of this node; what is on its way still comes late. Those of other nodes stay."""
        with self._doing("mend", node) as found:
            self._links.mend(found.name)

    def cut_from(self, primary: Node) -> set[str]:
        """The names of the nodes that a `cut` separates from `primary`."""
        cut = self._links.are_cut()
        return {node.name for node in self.nodes if node is not primary and (node.name in cut or primary.name in cut)}

    def wait_for_catchup(self, deadline_s: float = 60.0) -> None:
        """Until the replicas have replayed all that is committed now; not those that are down, frozen or cut off.

        Raises WaitTimeout; ClusterError if the primary is cut off, or a replica was left behind by a failover.
        """
        with self._here():
            if (primary := self.primary()).name in self._links.are_cut():
                raise self._is_cut(primary, "no replica catches up")
            super().wait_for_catchup(deadline_s)

    def _catching_up(self) -> list[Node]:
        return [node for node in self.replicas() if node.name not in self._links.are_cut()]

    def _check_catches_up(self, node: Node, connection: sql.Connection, target: int, deadline_s: float) -> None:
        if reason := why_detached(node, self.without(self.primary().name).nodes):
            # It may stream from another replica. Its own word does not tell: it notices a lost sender only later.
            try:
                wait_until(
                    lambda: (sql.wal_position(connection).replayed or 0) >= target, min(deadline_s, SOON_S), "replay"
                )
            except WaitTimeout:
                raise ClusterError(reason, node=node.name, remedy=self._rejoins(node)) from None

    # --- who is primary ---------------------------------------------------------------------------------------------

    def failover(
        self,
        to: Node | str | None = None,
        *,
        accept_data_loss: bool = False,
        old: Node | str | None = None,
        fence: bool = True,
        on_promoted: Callable[[Node], None] | None = None,
    ) -> Node:
        """Replace a primary that is down, frozen or cut off; returns the new one, which the other replicas follow.

        The replica with the most WAL is promoted, or `to`. The old primary is fenced first: it is killed, and would
        start as a replica. A replica that is down, frozen or cut off is left behind until its `rejoin`. `old` names the
        old primary where a replica was promoted by hand.

        Commits that waited for no replica may be lost, as in production: `lost_commits` counts them. Raises Refused,
        with nothing changed, if synchronous commits may be lost, another replica has more than `to`, or more than
        16 MiB of WAL are missing; `accept_data_loss` promotes all the same.

        Afterwards commits wait for no more replicas than follow, with a warning if that is fewer, until `rejoin`.

        Without `fence` the old primary is left as it is: once it answers there are two primaries, until the `rejoin` of
        one. `on_promoted` is called with the new primary as soon as it takes writes, before the replicas follow it.
        """
        successor, failed = self._name(to), self._name(old)
        policy = Policy(accept_data_loss=accept_data_loss, priorities=switchover.only(self, successor), fences=fence)
        with self._here(), contextlib.ExitStack() as silence:
            silence.enter_context(self._cut_ones_silent())

            def promoted(new: Node) -> None:
                silence.close()  # the later steps ask only those that have answered
                if on_promoted is not None:
                    on_promoted(new)

            if not failed and note.read(self) is None and "primary" in self.roles().values():
                helps = [advice("kill it, freeze it or cut it off first"), advice("`cluster.switchover()` replaces it")]
                serving = next(name for name, role in self.roles().items() if role == "primary")
                raise ClusterError(
                    "it is primary and answers: there is nothing to fail over", node=serving, remedy=helps
                )
            if successor in self._links.are_cut():
                raise self._is_cut(self.node(successor), "no replica could follow it")
            if successor:
                self.node(successor).role()  # raises if it does not answer
            with contextlib.closing(FailoverSteps(self, failed or None, policy, log=_say)) as steps:
                if steps.serves_again():
                    steps.give_up()
                    raise ClusterError("it answers as primary again: the failover is given up", node=steps.old.name)
                new = steps.run(promoted)
        assert steps.decision is not None
        loss, unproven = steps.decision.loss, bool(steps.decision.refusals)
        self.lost_commits = loss.commits if loss else None if unproven else 0
        if self.lost_commits != 0:
            log.warning("the failover to %s has lost %s", new.name, commits_in_words(self.lost_commits))
        for reason in steps.left_behind.values():
            log.warning("%s", reason)
        if steps.weakened:
            log.warning("%s", steps.weakened)
        return new

    def switchover(self, to: Node | str | None = None) -> Node:
        """Make `to`, or any replica, the primary without losing a commit; returns it. The old primary follows it.

        Connections to the old primary end. Synchronous commits stay so throughout. Raises ClusterError, with nothing
        changed, if a node is frozen or cut off, or if fewer replicas stream than commits wait for.
        """
        successor, old = self._name(to), self.primary()
        self._check_reached("there is no switchover")
        switchover.check_successor(self, old, successor)
        self._check_promise_stays(old)
        with self._here():
            try:
                new = switchover.switch_over(self, old, successor, Policy.deadline_s, _say)
            except Refused:
                old.start()
                raise
        self.rejoin(old)
        return new

    def rejoin(self, node: Node | str) -> str:
        """Make a node a replica of the primary again, whatever was done to it, and wait until it streams.

        It is mended, resumed and started as needed. Commits that only it has are thrown away. Returns what was done, in
        words, with the number of those commits.
        """
        with self._doing("rejoin", node) as found, note.alone_on(self):
            primary = rejoining.source(self, found)
            if primary.name in self._links.are_cut():
                raise self._is_cut(primary, f"{found.name} cannot follow it")
            self._links.mend(found.name)
            if found.control.running():
                found.resume()
                if role_or_none(found) is None:  # it refuses connections, and would be waited for
                    found.kill()
            done = bring_back(self, found, primary) or "it follows again"
            with found.session() as connection:
                found.wait_following(primary, connection)
            rejoining.raise_promise(self, found, primary)
        log.info("%s: %s", found.name, done)
        return done

    # --- back to the beginning --------------------------------------------------------------------------------------

    def snapshot(self) -> None:
        """Keep the cluster as it is now, with its tables, roles and settings, for `reset`. The servers are restarted.

        Raises ClusterError, with nothing changed, unless every node runs and follows the primary.
        """
        primary = self.primary()
        self._check_reached("there is no snapshot")
        with primary.session() as connection:
            following = sql.followers(connection, 0)
        for node in self.nodes:
            if node is not primary and node.name not in following:
                reason = f"it does not follow {primary.name}, so there is no snapshot"
                raise ClusterError(reason, node=node.name, remedy=self._rejoins(node))
        log.info("taking a snapshot of cluster %s", self.name)
        try:
            servers.copy(self, self._snapshots)
        finally:
            servers.start(self)

    def reset(self) -> None:
        """Put the cluster back as it was at the last `snapshot`, whatever was done. URLs stay; connections end."""
        if (snapshot := self._snapshots.last) is None:
            raise ClusterError("there is no snapshot to go back to", remedy=advice("`cluster.snapshot()` takes one"))
        with self._here():
            servers.end(self, self._folder)
            self._links = links.up(self._folder, self._ports, primary=self._port)
            servers.restore(self, snapshot, self._trash)
        self.lost_commits = 0

    # --- parts ------------------------------------------------------------------------------------------------------

    def remedy(self, verb: Verb, effect: str = "", **arguments: Argument) -> Remedy:
        """A remedy as a call that a test can make: labkit's commands would find this cluster in use."""
        call = _CALLS.get(verb, "cluster.reset()").format(node=repr(arguments.get("node")))
        return advice(f"`{call}` {effect}".strip())

    def _rejoins(self, node: Node) -> Remedy:
        return self.remedy("rejoin", "brings it back", node=node.name)

    def _url(self, user: User) -> Url:
        return Url.of(conninfo_to_dict(self.nodes[0].url_for(user)) | {"host": self.nodes[0].host, "port": self._port})

    def _name(self, node: Node | str | None) -> str:
        """Empty for None. Raises BadInput for a node of another cluster, ClusterError for an unknown name."""
        if node is None or isinstance(node, str):
            return "" if node is None else self.node(node).name
        if node not in self.nodes:
            raise BadInput(f"node: {node!r} is not a node of cluster {self.name}")
        return node.name

    @contextlib.contextmanager
    def _here(self) -> Iterator[None]:
        """Work in the cluster's data folder: the test may have changed its own folder, or its environment."""
        if not self._folder.exists():
            raise ClusterError(f"cluster {self.name} is gone: its with-block has ended")
        frozen_time.exempt()
        with paths.data_in(self._data):
            yield

    @contextlib.contextmanager
    def _doing(self, what: str, node: Node | str) -> Iterator[Node]:
        found = self.node(self._name(node))
        log.info("%s: %s", found.name, what)
        with self._here():
            yield found

    def _is_cut(self, node: Node, so: str) -> ClusterError:
        helps = advice(f"`cluster.mend({node.name!r})` ends that")
        return ClusterError(f"it is cut off, so {so}", node=node.name, remedy=helps)

    def _check_reached(self, so: str) -> None:
        """Raises ClusterError if a node is cut off or frozen: a primary that stops would wait for it."""
        for node in self.nodes:
            if node.name in self._links.are_cut():
                raise self._is_cut(node, so)
            if is_frozen(node):
                raise ClusterError(f"it is frozen, so {so}", node=node.name, remedy=advice("its `resume()` ends that"))

    def _check_promise_stays(self, primary: Node) -> None:
        """Raises ClusterError if a switchover would have commits wait for fewer replicas."""
        with primary.session() as connection:
            promise, streaming = synchronize.current(connection), sql.followers(connection, 0)
        away = [n for n in self.nodes if n is not primary and not (n.name in streaming and n.control.running())]
        if (left := len(self.nodes) - 1 - len(away)) < promise.promises:
            reason = f"a switchover would lower {promise}: {count(left, 'replica')} would follow the new primary"
            helps = [*map(self._rejoins, away), advice("`cluster.synchronous()` asks for fewer")]
            raise ClusterError(reason, remedy=helps)

    @contextlib.contextmanager
    def _cut_ones_silent(self) -> Iterator[None]:
        """Freeze the nodes that are cut off: the steps reach each directly, and must hear no more than its peers."""
        cut = self._links.are_cut()
        frozen = [node for node in self.nodes if node.name in cut and node.control.running() and not is_frozen(node)]
        try:
            for node in frozen:
                node.control.pause()
            yield
        finally:
            for node in frozen:
                with contextlib.suppress(ClusterError):  # it is fenced
                    node.control.resume()


def _say(kind: str, **details: object) -> None:
    if "took_ms" in details:
        log.info("%s: %s", kind, event(kind, **details).says())

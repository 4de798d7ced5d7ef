"""Cluster: its nodes, which of them is primary, and what applies to all of them."""

from __future__ import annotations

import contextlib
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from labkit import renamed
from labkit.errors import ClusterError, WaitTimeout
from labkit.lab.cluster import logins, missed, sql, stalls, standstill, synchronize
from labkit.lab.cluster.node import Node, replay_is_paused, role_or_none, why_detached, why_never
from labkit.lab.cluster.sql import Connection, Role
from labkit.lab.cluster.waiting import wait_until
from labkit.lsn import lsn_text
from labkit.remedies import Argument, Remedy, Verb, advice
from labkit.replication import Level, Mode, Replication

if TYPE_CHECKING:
    from labkit.lab.providers.declared import ProviderName


@dataclass(frozen=True)
class ReplicaLag:
    """How far a replica's replay is behind the primary; None where it is unknown.

    lag_s is the primary's replay_lag; it is 0 for a replica that has replayed everything. A replica that is not
    connected to the primary has state `disconnected`; an attached one that does not tell has `unknown`.
    """

    name: str
    lag_bytes: int | None
    lag_s: float | None
    state: str
    sync_state: str | None


class Cluster(renamed.Members):
    """A primary and its replicas, from `labkit.up()`. The servers are asked for their roles each time.

    Attributes:
        name: what `labkit.up` and `labkit.down` know it by.
        provider: where its servers come from.
        nodes: all servers in order, pg1 first, whichever role they have now.
        version: that of their PostgreSQL; `binaries` says where that comes from.
    """

    def __init__(self, name: str, provider: ProviderName, nodes: list[Node], *, binaries: str, version: str) -> None:
        self.name, self.provider, self.nodes = name, provider, nodes
        self.binaries, self.version = binaries, version

    when_stopped = renamed.member("when_stopped")

    @property
    def stopped(self) -> ClusterError:
        """The error to report when none of its servers runs; returned, not raised."""
        return ClusterError("stopped", remedy=self.remedy("up", "starts it"))

    def remedy(self, verb: Verb, effect: str = "", **arguments: Argument) -> Remedy:
        """A remedy for an error: one of labkit's commands, for this cluster."""
        return Remedy(verb, effect, **arguments, name=self.name, provider=self.provider)

    def check_owned(self, verb: str) -> None:
        """Raises ClusterError if labkit may not change the roles of these servers; `verb` is what was asked for."""

    def __repr__(self) -> str:
        return f"Cluster({self.name!r}, {self.provider!r}, {self.nodes!r})"

    def node(self, name: str) -> Node:
        """The node of that name. Raises ClusterError naming those that exist."""
        for node in self.nodes:
            if node.name == name:
                return node
        raise ClusterError(f"cluster {self.name} has no node {name}; there are {', '.join(n.name for n in self.nodes)}")

    def without(self, name: str) -> Cluster:
        """The same cluster, one node left out."""
        others = [node for node in self.nodes if node.name != name]
        return Cluster(self.name, self.provider, others, binaries=self.binaries, version=self.version)

    def source_for(self, name: str) -> Node:
        """The primary that a node's data can be copied from. Raises ClusterError if no other node is one."""
        target, others = self.node(name), self.without(name)
        primaries = [node for node, role in others.roles().items() if role == "primary"]
        if not primaries:
            if role_or_none(target) == "primary":
                helps = advice("promote another node first")
                raise ClusterError("it cannot become a replica: it is the primary itself", node=name, remedy=helps)
            helps = self.remedy("failover", "promotes one", old="NODE")
            raise ClusterError("it cannot become a replica: no other node is primary", node=name, remedy=helps)
        return self.node(primaries[0]) if len(primaries) == 1 else others.primary()

    def roles(self) -> dict[str, Role | None]:
        """Node name -> role as the server says; None if it does not answer."""
        return {node.name: role_or_none(node) for node in self.nodes}

    def primary(self) -> Node:
        """The one node that is not in recovery. Raises ClusterError if there is none, or more than one."""
        roles = self.roles()
        primaries = [node for node in self.nodes if roles[node.name] == "primary"]
        if len(primaries) == 1:
            return primaries[0]
        said = ", ".join(f"{name} {role or 'does not answer'}" for name, role in roles.items())
        if not primaries:
            old = {"old": "NODE"} if list(roles.values()).count(None) > 1 else {}
            helps = [self.remedy("up", "starts what is stopped")] if None in roles.values() else []
            helps.append(self.remedy("failover", "promotes a replica", **old))
            raise ClusterError(f"cluster {self.name} has no primary ({said})", remedy=helps)
        raise ClusterError(
            f"cluster {self.name} has more than one primary ({said}): the old one came back after a failover",
            remedy=self.remedy("rejoin", "makes NODE, the old one, a replica", node="NODE"),
        )

    def replicas(self) -> list[Node]:
        """The nodes that answer and are in recovery, in order."""
        roles = self.roles()
        return [node for node in self.nodes if roles[node.name] == "replica"]

    @logins.shared()
    def replication(self) -> list[dict[str, Any]]:
        """The primary's pg_stat_replication, one plain dict per connected replica. Raises ClusterError."""
        with self.primary().session() as connection:
            return sql.replication(connection)

    @logins.shared()
    def lag(self) -> list[ReplicaLag]:
        """How far every other node's replay is behind the primary, in node order. Raises ClusterError."""
        primary = self.primary()
        with primary.session() as connection:
            connected = {row["application_name"]: row for row in sql.replication(connection)}
        found = []
        for node in self.nodes:
            row = connected.get(node.application_name)
            if node is primary:
                continue
            if row is None:
                found.append(ReplicaLag(node.name, None, None, "disconnected", None))
                continue
            lag_bytes, lag_s = row["replay_lag_bytes"], row["replay_lag_s"]
            if lag_s is None and lag_bytes is not None and lag_bytes <= 0:
                lag_s = 0.0  # the primary forgets replay_lag of a replica that idles, caught up
            found.append(ReplicaLag(node.name, lag_bytes, lag_s, row["state"], row["sync_state"]))
        return found

    @logins.shared()
    def synchronous(
        self, mode: Mode = "ANY", k: int = 1, level: Level = "on", deadline_s: float = 15.0, *, wait: bool = True
    ) -> dict[str, str]:
        """Have commits wait for `FIRST k` or `ANY k` replicas, or for none (`off`); `level` is synchronous_commit.

        Applied by reload, on every node that runs; a node that was down does not bring its old setting back when it
        rejoins. Returns once earlier commits are on k replicas too: replica -> sync_state as the primary shows it.
        Raises BadInput (k greater than the replicas that run), ClusterError, WaitTimeout if that takes too long; the
        previous settings are then restored.

        Without `wait` it returns nothing and at once, and stays in force if too few replicas are there: commits hang.
        """
        wanted = Replication(mode, k, level)
        if not wait:
            missed.record(self, wanted, told=synchronize.tell_at_once(self.nodes, wanted))
            return {}
        primary = self.primary()
        states = synchronize.apply(self.nodes, primary, wanted, deadline_s, self.cut_from(primary))
        missed.record(self, wanted, told={primary.name, *states})
        return states

    def cut_from(self, primary: Node) -> set[str]:  # noqa: ARG002
        """The nodes that may answer, but are known not to reach `primary`. It lists them as streaming for a while."""
        return set()

    @logins.shared()
    def wait_streaming(self, deadline_s: float = 60.0) -> None:
        """Until every other node streams from the primary for good.

        Raises WaitTimeout; ClusterError if one never will.
        """
        primary = self.primary()
        with primary.session() as connection:
            since = sql.wal_position(connection).flushed or 0
            for node in [other for other in self.nodes if other is not primary]:

                def streams(name: str | None = node.application_name) -> bool:
                    return name in sql.followers(connection, since)

                what = f"streaming from {primary.name}"
                soon_s = min(deadline_s, 2.0)  # within this a server acts on a setting that it was told to reload
                with contextlib.suppress(WaitTimeout):
                    wait_until(streams, soon_s, what, node)
                    continue
                if detached := self.detached_replicas().get(node.name):
                    raise detached
                try:
                    wait_until(streams, deadline_s - soon_s, what, node)
                except WaitTimeout as error:
                    if node.control.running() and replay_is_paused(node):
                        with node.session() as replica:
                            lacks = standstill.too_low(node.control, replica)
                        error.reason += f": {standstill.why(lacks)}"
                        error.remedies = (standstill.ends_with(lacks, "lets it follow"), *error.remedies)
                    raise

    @logins.shared()
    def detached_replicas(self) -> dict[str, ClusterError]:
        """Nodes that do not follow the primary, or would not if `up` started them, such as an old primary.

        Node -> what is wrong and what helps, an error that is not raised. Empty without one primary to be followed.
        """
        roles = self.roles()
        if list(roles.values()).count("primary") != 1:
            return {}
        primary = next(node for node in self.nodes if roles[node.name] == "primary")
        others = [node for node in self.nodes if node is not primary]
        reasons = {node.name: why_detached(node, others) for node in others}
        told = [node for node in others if roles[node.name] == "replica" and reasons[node.name] is None]
        with contextlib.suppress(ClusterError):  # the primary has failed meanwhile
            reasons |= why_never(primary, told)
        return {
            name: ClusterError(reason, node=name, remedy=self.remedy("rejoin", "makes it a replica", node=name))
            for name, reason in reasons.items()
            if reason
        }

    @logins.shared()
    def wait_for_catchup(self, deadline_s: float = 60.0) -> None:
        """Until every replica has replayed all that is committed on the primary now. Raises WaitTimeout."""
        with self.primary().session() as connection:
            target = sql.flush_wal(connection)
        give_up = time.monotonic() + deadline_s
        for node in self._catching_up():
            with node.session() as connection:

                def caught_up(connection: Connection = connection) -> bool:
                    return (sql.wal_position(connection).replayed or 0) >= target

                self._check_catches_up(node, connection, target, deadline_s)
                try:
                    wait_until(
                        caught_up, max(0.0, give_up - time.monotonic()), f"replay up to {lsn_text(target)}", node
                    )
                except WaitTimeout as error:
                    if why := stalls.why_behind(connection, target, 0.0):
                        error.reason += f": {why}"
                    raise

    def _catching_up(self) -> list[Node]:
        """The replicas that `wait_for_catchup` waits for."""
        return self.replicas()

    def _check_catches_up(self, node: Node, connection: Connection, target: int, deadline_s: float) -> None:
        """Subclasses raise ClusterError if waiting is of no use. Here labkit or a manager may yet mend the node."""

"""A cluster that a manager watches: what the manager says, what it can be asked for, and faults that it must handle."""

from __future__ import annotations

import contextlib
import re
import time
from abc import abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from labkit._internal import names
from labkit._internal.remedies import Argument, Remedy, Verb, advice
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.powers import Killable, Network, Signalled
from labkit.clusters.system.agents import Agent
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, WaitTimeout
from labkit.ha.failover import logical_slots
from labkit.ha.managers.declared import DECLARED
from labkit.ha.managers.fault import ManagedFault

if TYPE_CHECKING:
    from labkit.ha.managers.links import Relays


@dataclass(frozen=True)
class ManagedSpec:
    """What a managed cluster should be.

    `preset` is one of the manager's in declared.py; `timings` are single settings of it that differ from the preset.
    `stores` is how many members the manager's store has (etcd: 1 or 3). `links`: put relays in front of the addresses
    that nodes and the store reach each other by, so that they can be cut.
    """

    name: str = "lab"
    replicas: int = 2
    preset: str = "default"
    timings: Mapping[str, int] = field(default_factory=dict)
    stores: int = 1
    links: bool = False
    settings: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Member:
    """A node as its manager reports it. `state` is the manager's own term; None where it does not say."""

    node: str
    role: str
    state: str
    timeline: int | None = None
    lag_bytes: int | None = None


@dataclass(frozen=True)
class Said:
    """A line of a manager's log that reports a failover. `at_s` is wall-clock time, seconds since 1970 (UTC)."""

    at_s: float
    node: str
    phase: names.Phase
    text: str


_DATED = re.compile(r"\[?(\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\d(?:[.,]\d+)?)[]Z]? (.*)")
_OF_SERVER = re.compile(r"UTC \[\d+\] .*?LOG:  (.*)")
_LOOK_S = 0.5
"""The interval between checks whether a cluster is whole. Each takes new connections to every node: more often, and
clusters side by side take the CPU from the failover that is measured."""


class ManagedCluster(Cluster):
    """Servers that a manager watches. Its nodes are asked and loaded like any others.

    Attributes:
        manager: which one.
        agents: node -> the program that watches it there. Empty where one program watches all.
        stores: the programs that hold what the manager knows: etcd's members, a monitor, a watcher of all.
        links: the network between nodes and store, which can be cut; None without relays. Clients do not use it.
    """

    manager: names.Manager

    def __init__(
        self, cluster: Cluster, agents: Mapping[str, Agent], stores: Sequence[Agent], links: Relays | None
    ) -> None:
        super().__init__(
            cluster.name,
            cluster.provider,
            cluster.nodes,
            binaries=cluster.binaries,
            version=cluster.version,
            network=links,
        )
        self.agents, self.stores, self.links = agents, stores, links
        if links is not None:
            for node in self.nodes:
                node.peer = links.peer(node.name)

    @property
    def title(self) -> str:
        """The manager's name as people write it."""
        return DECLARED[self.manager].title

    def check_owned(self, verb: str) -> None:
        """Always refused: raises ClusterError. Two promoters would make two primaries."""
        raise self.refusal(verb)

    def refusal(self, verb: str) -> ClusterError:
        """Why only its manager may change the roles of these servers, and what helps; not raised."""
        return ClusterError(
            f"cluster {self.name} cannot be {verb} by hand: who is primary there is up to {self.title}",
            remedy=self.remedy("switchover", "makes another node primary"),
        )

    def remedy(self, verb: Verb, effect: str = "", **arguments: Argument) -> Remedy:
        if verb == "failover":
            return advice(f"wait until {self.title} promotes a replica")
        return super().remedy(verb, effect, **arguments)

    @abstractmethod
    def members(self) -> list[Member]:
        """The nodes as the manager reports them, in node order. Raises ClusterError if no part of it answers."""

    def leader(self) -> str | None:
        """The node that the manager calls primary; None if it names none. Raises ClusterError."""
        return next((member.node for member in self.members() if member.role == "primary"), None)

    def said(self, since_s: float) -> list[Said]:
        """What the manager's logs say about failovers since a wall-clock time, in order of time."""
        return [said for said in self._logged() if said.at_s >= since_s]

    @abstractmethod
    def _logged(self) -> Iterable[Said]:
        """All that they say about failovers, in order of time."""

    def failover(self, *_: object, **__: object) -> NoReturn:
        """Always refused: the manager promotes a replica when the primary fails."""
        raise self.refusal("failed over")

    def switchover(self, to: Node | str | None = "", deadline_s: float = 60.0) -> str:  # type: ignore[override]
        """Have the manager make another node primary, `to` or one that it chooses; returns that node's name.

        Raises ClusterError with the manager's message if it refuses, WaitTimeout.
        """
        with self._operation("switchover"):
            primaries = [self.node(name) for name, role in self.roles().items() if role == "primary"]
            slots = {old: logical_slots.of_node(old) for old in primaries}  # the manager may delete them
            new = self._switch_over(self.node(to).name if isinstance(to, Node) else to or "", deadline_s)
        for old, its_slots in slots.items():
            logical_slots.warn_if_lost(its_slots, old, self.node(new))
        return new

    @abstractmethod
    def _switch_over(self, to: str, deadline_s: float) -> str: ...

    def _network(self, verb: str) -> Network:
        if self.links is None:
            reason = f"cluster {self.name} cannot be {verb}: its nodes and {self.title} connect without relays"
            raise ClusterError(reason, remedy=advice("the experiment managed-failover injects network faults"))
        return self.links

    def wait_whole(self, deadline_s: float = 120.0) -> None:
        """Until one node is primary, all others stream from it, and the manager says the same.

        Raises WaitTimeout saying what is still missing; ClusterError at once where it is of no use to wait.
        """
        lacks, began = "", [name for name, agent in self.agents.items() if agent.running()]

        def whole() -> bool:
            nonlocal lacks
            self._check_agents(began)
            lacks = self._lacks()
            return not lacks

        try:
            wait_until(whole, deadline_s, f"cluster {self.name} to be whole", interval_s=_LOOK_S)
        except WaitTimeout as error:
            error.reason += f": {lacks}"
            error.log_tail = self._log_tail()
            raise

    @abstractmethod
    def _lacks(self) -> str:
        """What keeps the cluster from being whole, the end of a sentence; empty if nothing does."""

    def _check_agents(self, began: Sequence[str]) -> None:
        """Raises ClusterError if the cluster cannot become whole, because the agent of one of these nodes has ended."""

    def _log_tail(self) -> str:
        """The end of the logs that may say why it is not whole."""
        return ""

    def rejoin(self, node: Node | str, deadline_s: float = 120.0) -> None:  # type: ignore[override]
        """Make a node that a failover left behind a replica again. Nothing to do where the manager does it by itself.

        Raises ClusterError with the manager's message if it refuses, WaitTimeout.
        """
        name = self.node(node).name
        with self._operation(f"rejoin {name}"):
            self._rejoin(name, deadline_s)

    def _rejoin(self, node: str, deadline_s: float) -> None:
        """Run the manager's own command for a rejoin, if it needs one."""

    @abstractmethod
    def start_agent(self, node: str) -> None:
        """Start the program that watches a node again, after it was killed. It does with its server as it sees fit."""

    def start_stores(self) -> None:
        """Start what holds the manager's knowledge again, after it was killed."""
        for store in self.stores:
            store.start_again()

    # --- faults: nothing here starts or promotes a server, that is the manager's part ------------------------------

    def concerned(self, fault: ManagedFault) -> Node:
        """The node that a fault is done to: the primary, or the first replica. Raises ClusterError."""
        if fault.kind.to == "primary":
            return self.primary()
        if not (replicas := self.replicas()):
            raise ClusterError(f"cluster {self.name} has no replica that answers")
        return replicas[0]

    def inject(self, fault: ManagedFault, node: Node) -> Signalled:
        """Inject a fault into a node; returns when that happened.

        Raises BadInput if the cluster, or its manager, lacks what the fault needs; ClusterError.
        """
        kind, links = fault.kind, self.links
        if reason := fault.why_not(self.manager):
            raise BadInput(f"fault: {fault} is not possible: {reason}")
        if kind.links and links is None:
            reason = f"fault: {fault} needs relays between the nodes, and cluster {self.name} has none"
            raise BadInput(reason, remedy=advice("bring the cluster up with links"))
        assert isinstance(node.control, Killable)
        agent = self.agents.get(node.name) if kind.agent else None
        done = Signalled(time.monotonic_ns())
        if agent and (kind.server or kind.agent == "pause"):
            agent.pause()  # first: it must not see what happens to its server
        if kind.server:
            done = node.control.kill() if kind.server == "kill" else node.control.pause()
        if agent and kind.agent == "kill":
            agent.kill()
        if kind.store:
            for store in self.stores:
                store.pause()
            for store in self.stores:
                store.kill()
        if links and kind.links == "cut":
            links.cut_off(node.name)
        elif links and kind.links == "slow":
            links.slow(node.name, fault.amount)
        elif links and kind.links == "lossy":
            links.lossy(node.name, fault.amount / 100)
        return done

    def heal(self, fault: ManagedFault | Node | str | None = None, node: Node | str | None = None) -> None:  # type: ignore[override]
        """Undo a fault of `inject` on `node`: resume, heal the network, or restart the manager's programs.

        Without a fault this is `Cluster.heal`. Raises ClusterError.
        """
        if not isinstance(fault, ManagedFault):
            super().heal(fault or node)
            return
        node = self.node(node or "")
        kind = fault.kind
        agent = self.agents.get(node.name) if kind.agent else None
        if kind.server == "pause":  # a host that comes back has none of its programs
            if isinstance(node.control, Killable) and node.control.running():
                node.control.kill()
            if agent:
                agent.kill()
        if self.links and kind.links:
            self.links.mend()
        if kind.store:
            self.start_stores()
        if agent and kind.agent == "pause" and not kind.server:
            agent.resume()
        elif agent:
            self.start_agent(node.name)


def streaming_from(primary: Node) -> set[str]:
    """The application names of the replicas that stream from it. Raises ClusterError."""
    with primary.session() as connection:
        return {row["application_name"] for row in sql.replication(connection) if row["state"] == "streaming"}


def log_lines(file: Path) -> Iterator[str]:
    """The lines of a log; none if it is not there."""
    with contextlib.suppress(FileNotFoundError), file.open(encoding="utf-8", errors="replace") as opened:
        yield from opened


def dated(lines: Iterable[str]) -> Iterator[tuple[float, str]]:
    """Time and text of those lines of a log in UTC that begin with a time: others belong to the one before."""
    for found in filter(None, map(_DATED.match, lines)):
        yield datetime.fromisoformat(found[1]).replace(tzinfo=UTC).timestamp(), found[2]


def messages(lines: Iterable[str]) -> Iterator[tuple[float, str]]:
    """The same for PostgreSQL's log: its messages of level LOG, without their prefix."""
    return ((at_s, found[1]) for at_s, text in dated(lines) if (found := _OF_SERVER.match(text)))

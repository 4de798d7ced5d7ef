"""The base class of clusters under an HA manager: status, switchover, rejoin, fault injection and log parsing."""

from __future__ import annotations

import contextlib
import re
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn, overload

from labkit._internal import names
from labkit._internal.remedies import Remedy, RemedyArgument, RemedyVerb, make_text_remedy
from labkit.clusters import fault_injection, sql
from labkit.clusters.capabilities import Killable, SignalTiming, SupportsNetworkFaults
from labkit.clusters.cluster import Cluster
from labkit.clusters.logs.server_log import parse_log_entries
from labkit.clusters.node import Node
from labkit.clusters.operation_events import time_effect
from labkit.clusters.operations import Operation
from labkit.clusters.system.background_agents import BackgroundAgent
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, WaitTimeout
from labkit.failover import logical_slots
from labkit.managers.fault_types import ManagedFault
from labkit.managers.manager_metadata import MANAGER_DECLARATIONS

if TYPE_CHECKING:
    from labkit.clusters.relays.control import Relays


@dataclass(frozen=True)
class ManagedClusterSpec:
    """The requested configuration of a managed cluster.

    `preset` names one of the manager's sets of timings, and `timings` overrides single values in that set. `stores` is
    the number of DCS members (etcd: 1 or 3). `links` routes the traffic between the nodes and the DCS through labkit's
    TCP relays, so that the network can be partitioned.
    """

    name: str = "lab"
    replicas: int = 2
    preset: str = "default"
    timings: Mapping[str, int] = field(default_factory=dict)
    stores: int = 1
    links: bool = False
    settings: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class ClusterMember:
    """A node as its manager reports it. `state` is the manager's own term; values that it does not report are None."""

    node: str
    role: str
    state: str
    timeline: int | None = None
    lag_bytes: int | None = None


@dataclass(frozen=True)
class FailoverLogEntry:
    """An entry of a manager's log that reports a failover phase. `at_s` is Unix time in seconds."""

    at_s: float
    node: str
    phase: names.FailoverPhase
    text: str


_TIMESTAMPED_LINE = re.compile(r"\[?(\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\d(?:[.,]\d+)?)[]Z]? (.*)")
_SERVER_LOG_PREFIX = re.compile(r"UTC \[\d+\] ")
_HEALTH_CHECK_INTERVAL_S = 0.5
"""The time between health checks, each of which opens new connections to every node.

With a shorter interval, the checks of other clusters that run in parallel would take CPU from the failover that is
being measured.
"""


class ManagedCluster(Cluster, ABC):
    """A cluster under an HA manager. Its nodes can be queried and load-tested like those of any other cluster.

    Attributes:
        manager: the manager's name.
        agents: node -> the manager's process on that node. Empty if one process watches all nodes.
        stores: the processes that hold the manager's state: etcd members, a monitor, or the built-in watcher.
        links: labkit's TCP relays between the nodes and the DCS; None if there are none. Clients do not use them.
    """

    manager: names.Manager

    def __init__(
        self,
        cluster: Cluster,
        agents: Mapping[str, BackgroundAgent],
        stores: Sequence[BackgroundAgent],
        links: Relays | None,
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
        for node in self.nodes:
            node._has_ha_manager = True
        if links is not None:
            for node in self.nodes:
                node._peer = links.peer_address(node.name)

    @property
    def title(self) -> str:
        """The manager's display name."""
        return MANAGER_DECLARATIONS[self.manager].title

    def _check_may_be_changed(self, verb: Operation) -> None:
        """Refuse a manual role change with ClusterError: if the manager promoted too, there would be two primaries."""
        raise self.build_role_change_error(verb)

    def build_role_change_error(self, verb: Operation) -> ClusterError:
        """Build the error which explains that only the manager may change the roles of these servers."""
        return ClusterError(
            f"cluster {self.name} cannot be {verb} by hand: its primary is chosen by {self.title}",
            remedy=self._make_remedy("switchover", "makes another node primary"),
        )

    def _make_remedy(self, verb: RemedyVerb, effect: str = "", **arguments: RemedyArgument) -> Remedy:
        if verb == "failover":
            return make_text_remedy(f"wait until {self.title} promotes a replica")
        return super()._make_remedy(verb, effect, **arguments)

    @abstractmethod
    def members(self) -> list[ClusterMember]:
        """Return the nodes as the manager reports them, in node order. Raises ClusterError if it does not respond."""

    def leader(self) -> str | None:
        """Return the node that the manager reports as primary; None if there is none. Raises ClusterError."""
        return next((member.node for member in self.members() if member.role == "primary"), None)

    def read_failover_log(self, since_s: float) -> list[FailoverLogEntry]:
        """Return the failover entries in the manager's logs since a wall-clock time, in time order."""
        return [entry for entry in self._parse_failover_logs() if entry.at_s >= since_s]

    @abstractmethod
    def _parse_failover_logs(self) -> Iterable[FailoverLogEntry]:
        """Return all failover entries in the manager's logs, in time order."""

    def failover(self, *_: object, **__: object) -> NoReturn:
        """Raise ClusterError: the manager itself promotes a replica when the primary fails."""
        raise self.build_role_change_error(Operation.FAILOVER)

    def switchover(self, to: Node | str | None = "", deadline_s: float = 60.0) -> Node:
        """Have the manager switch over to `to`, or to a node of its choice. Return the new primary.

        Raises ClusterError with the manager's message if it refuses, and WaitTimeout if it takes too long.
        """
        with self._operation("switchover"):
            primaries = [self.node(name) for name, role in self.roles().items() if role == "primary"]
            # Read the logical slots before the switchover, because the manager may delete them.
            slots = {old: logical_slots.read_logical_slot_names(old) for old in primaries}
            new = self._switch_over(self.node(to).name if isinstance(to, Node) else to or "", deadline_s)
        for old, old_slots in slots.items():
            logical_slots.warn_about_lost_slots(old_slots, old, self.node(new))
        return self.node(new)

    @abstractmethod
    def _switch_over(self, to: str, deadline_s: float) -> str: ...

    def _require_network(self, verb: Operation) -> SupportsNetworkFaults:
        if self.links is None:
            reason = f"cluster {self.name} cannot be {verb}: its nodes and {self.title} connect without relays"
            raise ClusterError(
                reason, remedy=make_text_remedy("the experiment managed-failover injects network faults")
            )
        return self.links

    def wait_healthy(self, deadline_s: float = 120.0) -> None:
        """Wait until one node is primary, all others stream from it, and the manager reports the same.

        Raises WaitTimeout, which says why the cluster is still not healthy, or ClusterError at once if waiting cannot
        help.
        """
        problem, running_agents = "", [name for name, agent in self.agents.items() if agent.running()]

        def is_healthy() -> bool:
            nonlocal problem
            self._check_agents_running(running_agents)
            problem = self._describe_health_problem()
            return not problem

        try:
            wait_until(
                is_healthy, deadline_s, f"cluster {self.name} to be healthy", interval_s=_HEALTH_CHECK_INTERVAL_S
            )
        except WaitTimeout as error:
            error.reason += f": {problem}"
            error.log_tail = self._read_log_tail()
            raise

    @abstractmethod
    def _describe_health_problem(self) -> str:
        """Return why the cluster is not healthy, as a clause for an error message; empty if it is healthy."""

    def _check_agents_running(self, nodes: Sequence[str]) -> None:
        """Raise ClusterError if the cluster cannot become healthy because an agent of these nodes has exited."""

    def _read_log_tail(self) -> str:
        """Return the last lines of the logs that may explain why the cluster is not healthy."""
        return ""

    def rejoin(self, node: Node | str, deadline_s: float = 120.0) -> str:
        """Make a node a replica again after a failover. Does nothing if the manager rejoins nodes automatically.

        Returns a description, as `Cluster.rejoin` does.
        Raises ClusterError with the manager's message if it refuses, and WaitTimeout if it takes too long.
        """
        name = self.node(node).name
        with self._operation("rejoin", name):
            self._rejoin(name, deadline_s)
        return f"the rejoin was left to {self.title}"

    def _rejoin(self, node: str, deadline_s: float) -> None:
        """Run the manager's own command for a rejoin, if it needs one."""

    @abstractmethod
    def start_agent(self, node: str) -> None:
        """Restart a node's killed agent. The agent then decides whether and how to start the server."""

    def start_dcs(self) -> None:
        """Restart the killed DCS processes."""
        for store in self.stores:
            store.relaunch()

    # --- faults: starting and promoting servers is left to the manager ---------------------------------------------

    def find_fault_target(self, fault: ManagedFault) -> Node:
        """Return the node that a fault targets: the primary, or the first replica. Raises ClusterError."""
        if fault.kind.to == "primary":
            return self.primary()
        if not (replicas := self.replicas()):
            raise ClusterError(f"cluster {self.name} has no replica that responds")
        return replicas[0]

    def inject_fault(self, fault: ManagedFault, node: Node) -> SignalTiming:
        """Inject a fault into a node, and return the time of the injection.

        Raises BadInput if the cluster or its manager lacks a component that the fault needs, and ClusterError if the
        injection fails.
        """
        kind, links = fault.kind, self.links
        if reason := fault.why_unsupported(self.manager):
            raise BadInput(f"fault: {fault} is not possible: {reason}")
        if kind.links and links is None:
            reason = f"fault: {fault} needs relays between the nodes, and cluster {self.name} has none"
            raise BadInput(reason, remedy=make_text_remedy("bring the cluster up with `links`"))
        agent = self.agents.get(node.name) if kind.agent else None
        signalled = None
        with time_effect() as effect:
            if agent and (kind.server or kind.agent == "pause"):
                agent.pause()  # pause the agent first, so that it cannot react to its server's failure
            if kind.server:
                signalled = fault_injection.inject_fault(node, kind.server)
            if agent and kind.agent == "kill":
                agent.kill()
            if kind.store:
                for store in self.stores:
                    store.pause()
                for store in self.stores:
                    store.kill()
            if links and kind.links == "cut":
                links.partition(node.name)
            elif links and kind.links == "slow":
                links.delay(node.name, fault.amount)
            elif links and kind.links == "lossy":
                links.drop_connections(node.name, fault.amount / 100)
        return signalled or SignalTiming(effect.at_ns)

    @overload
    def heal(self, node: Node | str | None = None) -> None: ...

    @overload
    def heal(self, fault: ManagedFault, node: Node | str) -> None: ...

    def heal(self, *args: Any, **kwargs: Any) -> None:
        """Undo an injected fault on `node`: resume processes, heal the network, or restart the manager's programs.

        If `fault` is not a ManagedFault, this only heals the network, like `Cluster.heal`. Raises ClusterError.
        """
        self._heal(*args, **kwargs)

    def _heal(self, fault: ManagedFault | Node | str | None = None, node: Node | str | None = None) -> None:
        if not isinstance(fault, ManagedFault):
            super().heal(fault or node)
            return
        node = self.node(node or "")
        kind = fault.kind
        agent = self.agents.get(node.name) if kind.agent else None
        if kind.server == "pause":  # simulate a reboot of the frozen host: kill its processes instead of resuming them
            if isinstance(node.control, Killable) and node.control.running():
                node.control.kill()
            if agent:
                agent.kill()
        elif kind.server and not kind.agent and not kind.is_healed_by_manager:
            fault_injection.heal_fault(node, kind.server)
        if self.links and kind.links:
            self.links.heal()
        if kind.store:
            self.start_dcs()
        if agent and kind.agent == "pause" and not kind.server:
            agent.resume()
        elif agent:
            self.start_agent(node.name)


def query_streaming_replicas(primary: Node) -> set[str]:
    """Return the application_name of each streaming replica in pg_stat_replication. Raises ClusterError."""
    with primary._own_session() as connection:
        return {
            row["application_name"] for row in sql.read_pg_stat_replication(connection) if row["state"] == "streaming"
        }


def read_log_lines(file: Path) -> Iterator[str]:
    """Yield the lines of a log file; nothing if the file does not exist."""
    with contextlib.suppress(FileNotFoundError), file.open(encoding="utf-8", errors="replace") as opened:
        yield from opened


def parse_timestamped_lines(lines: Iterable[str]) -> Iterator[tuple[float, str]]:
    """Yield (Unix time, text) for each log line that begins with a UTC timestamp. Continuation lines are skipped."""
    for match in filter(None, map(_TIMESTAMPED_LINE.match, lines)):
        yield datetime.fromisoformat(match[1]).replace(tzinfo=UTC).timestamp(), match[2]


def parse_server_messages(lines: Iterable[str]) -> Iterator[tuple[float, str]]:
    """Yield (Unix time, message) for each LOG-level line of a PostgreSQL log, without its log_line_prefix."""
    for at_s, text in parse_timestamped_lines(lines):
        yield from ((at_s, message) for prefix, message in parse_log_entries(text) if _SERVER_LOG_PREFIX.match(prefix))

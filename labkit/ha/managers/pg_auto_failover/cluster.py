"""Servers that pg_auto_failover watches."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping, Sequence
from typing import Any

from labkit._internal import names
from labkit._internal.replication import Level, Mode, Replication
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node, role_or_none
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, WaitTimeout
from labkit.ha.managers.declared import PG_AUTO_FAILOVER
from labkit.ha.managers.links import Relays
from labkit.ha.managers.managed_cluster import ManagedCluster, Member, Said, log_lines, streaming_from
from labkit.ha.managers.pg_auto_failover import log
from labkit.ha.managers.pg_auto_failover.monitor import Monitor
from labkit.ha.managers.pg_auto_failover.server import WatchedServer

FORMATION = "default"
OF_NODES = ("network_partition_timeout",)
"""Timings that pg_autoctl has itself, in seconds; all others are the monitor's, in milliseconds."""
_STABLE = ("single", "primary")
_TAKES_WRITES = (*_STABLE, "wait_primary", "apply_settings", "join_primary")
_SILENT_S = 3.0  # a node reports every second


class PgAutoFailoverCluster(ManagedCluster):
    """Its nodes' agents are pg_autoctl; its only store is the monitor."""

    manager: names.Manager = "pg_auto_failover"

    def __init__(self, cluster: Cluster, monitor: Monitor, links: Relays | None) -> None:
        agents = {node.name: _watched(node).keeper.agent for node in cluster.nodes}
        super().__init__(cluster, agents, [monitor.agent], links)
        self.monitor = monitor
        self._behind: list[str] = []

    def server(self, node: str) -> WatchedServer:
        return _watched(self.node(node))

    def members(self) -> list[Member]:
        """The nodes as the monitor knows them. `state` is what a node reported last, and its goal if that differs."""
        known = self.monitor.nodes()
        primary = next((row for row in known if _is_primary(row)), None)
        return [
            Member(
                row["name"],
                role="primary" if row is primary else "replica",
                state=row["reported"] + ("" if row["goal"] == row["reported"] else f", to be {row['goal']}"),
                timeline=row["timeline"],
                lag_bytes=max(0, primary["lsn"] - row["lsn"]) if primary else None,
            )
            for row in known
        ]

    def _logged(self) -> list[Said]:
        return log.told(log_lines(self.monitor.agent.log))

    def _switch_over(self, to: str, deadline_s: float) -> str:
        """Have the monitor make another node primary, `to` or one that it chooses; returns which.

        Raises ClusterError with the monitor's message if it refuses, WaitTimeout.
        """
        if to:
            self.node(to)
        give_up = time.monotonic() + deadline_s
        before = self._settled(give_up)
        if to == before:
            raise ClusterError("it is the primary already", node=to)
        if to:
            self.monitor.ask("SELECT pgautofailover.perform_promotion(%s, %s)", FORMATION, to)
        else:
            self.monitor.ask("SELECT pgautofailover.perform_failover(%s, 0)", FORMATION)

        def another() -> str | None:
            now = self.leader()
            return now if now != before else None

        left_s = max(0.0, give_up - time.monotonic())
        return wait_until(another, left_s, "the monitor to make another node primary", interval_s=0.05) or ""

    def prefer(self, priorities: Mapping[str, int], deadline_s: float = 60.0) -> None:
        """Have the monitor promote nodes of a higher number before others, from 0 (never) to 100; 50 is what they have.

        Raises ClusterError, WaitTimeout.
        """
        give_up = time.monotonic() + deadline_s
        for node, priority in priorities.items():
            self._settled(give_up)
            ask = "SELECT pgautofailover.set_node_candidate_priority(%s, %s, %s)"
            self.monitor.ask(ask, FORMATION, node, priority)
        self._settled(give_up)

    def retime(self, timings: Mapping[str, int]) -> None:
        """Have the monitor, and pg_autoctl at every node, use these from now on. Raises ClusterError."""
        self.monitor.configure({name: value for name, value in timings.items() if name not in OF_NODES})
        for node in self.nodes:
            self.server(node.name).keeper.configure({name: timings[name] for name in OF_NODES})

    def start_agent(self, node: str) -> None:
        """Start a node's pg_autoctl again, after it was killed. It does with its server as the monitor says."""
        server = self.server(node)
        if not server.running():
            server.prepare()
        server.keeper.run()

    def start_stores(self) -> None:
        """Start the monitor again, and wait until it answers."""
        server = self.server(self.nodes[0].name)
        self.monitor.start(server.binaries, server.account)

    def _lacks(self) -> str:
        """Raises ClusterError if the monitor does not answer."""
        known = self.monitor.nodes()
        self._behind = [row["name"] for row in known if row["reported"] != row["goal"]]
        said = ", ".join(f"{row['name']} {row['reported']} (goal: {row['goal']})" for row in known)
        return "" if self._is_whole(known) else f"the monitor says {said}"

    def _log_tail(self) -> str:
        return self.agents[self._behind[0]].log_tail() if self._behind else ""

    def synchronous(
        self, mode: Mode | str = "ANY", k: int = 1, level: Level = "on", deadline_s: float = 60.0, *, wait: bool = True
    ) -> dict[str, str]:
        """As `Cluster.synchronous`, but the monitor is told, and has the primary do it.

        It knows ANY k only, and wants one replica more than commits wait for. Raises BadInput for anything else.
        """
        if not wait:
            raise BadInput(
                "wait: the monitor changes it in steps, which must be waited for", subject="synchronous replication"
            )
        wanted = Replication.of_arguments(mode, k, level)
        primary = self.primary()
        others = [node.name for node in self.nodes if node is not primary]
        answering = [name for name in others if role_or_none(self.node(name)) is not None]
        wanted.check(len(answering), [name for name in others if name not in answering])
        if impossible := PG_AUTO_FAILOVER.waits(wanted, len(others)):
            raise BadInput(f"mode: {impossible}", subject="synchronous replication")
        give_up = time.monotonic() + deadline_s
        before = {row["name"]: row["quorum"] for row in self.monitor.nodes()}
        number = self.monitor.ask(
            "SELECT number_sync_standbys FROM pgautofailover.formation WHERE formationid = %s", FORMATION
        )
        old_level = primary.settings(["synchronous_commit"])["synchronous_commit"]
        expected = wanted.sync_states(others)
        try:
            self._have(dict.fromkeys(before, mode == "ANY"), k if mode == "ANY" else 0, level, give_up)
            with primary.session() as connection:
                shown = {node.application_name: node.name for node in self.nodes}

                def agreed() -> bool:
                    rows = [row for row in sql.replication(connection) if row["application_name"] in shown]
                    states = {shown[row["application_name"]]: row["sync_state"] for row in rows}
                    return states == {name: expected[name] for name in answering}

                what = f"replicas to stream with sync_state {expected}"
                wait_until(agreed, max(0.0, give_up - time.monotonic()), what, primary)
        except WaitTimeout as error:
            with contextlib.suppress(ClusterError):
                self._have(before, number, old_level, time.monotonic() + deadline_s)
                error.reason += "; the previous settings were restored"
            raise
        return {name: expected[name] for name in answering}

    def _have(self, quorum: Mapping[str, bool], number: int, level: str, give_up: float) -> None:
        """Tell the monitor who counts and how many of them a commit waits for, in the order that it allows."""
        for node in self.nodes:
            if role_or_none(node) is not None:
                node.configure({"synchronous_commit": level})

        def who() -> None:
            for name, counts in quorum.items():
                self.monitor.ask(
                    "SELECT pgautofailover.set_node_replication_quorum(%s, %s, %s)", FORMATION, name, counts
                )

        def how_many() -> None:
            self.monitor.ask("SELECT pgautofailover.set_formation_number_sync_standbys(%s, %s)", FORMATION, number)

        for tell in (who, how_many) if any(quorum.values()) else (how_many, who):
            self._settled(give_up)
            tell()
        self._settled(give_up)

    def _settled(self, give_up: float) -> str:
        """Which node is primary, once it has done all that the monitor told it; until then that takes no orders."""

        def settled() -> str | None:
            rows = self.monitor.nodes()
            return next((row["name"] for row in rows if row["reported"] == row["goal"] in _STABLE), None)

        left_s = max(0.0, give_up - time.monotonic())
        return wait_until(settled, left_s, "the primary to have done what the monitor told it", interval_s=0.05) or ""

    def _is_whole(self, known: Sequence[Mapping[str, Any]]) -> bool:
        """Whether the monitor and the servers say that everything is as it should be.

        What a node reported a while ago says nothing: its server may have been killed since.
        """
        if not all(row["runs"] and time.time() - row["heard_s"] < _SILENT_S for row in known):
            return False
        primaries = [row["name"] for row in known if row["reported"] == row["goal"] in _STABLE]
        replicas = [row["slot"] for row in known if row["reported"] == row["goal"] == "secondary"]
        if len(primaries) != 1 or len(replicas) != len(self.nodes) - 1:
            return False
        with contextlib.suppress(ClusterError):
            primary = self.primary()
            return primary.name == primaries[0] and streaming_from(primary).issuperset(replicas)
        return False


def _watched(node: Node) -> WatchedServer:
    assert isinstance(node.control, WatchedServer)
    return node.control


def _is_primary(row: Mapping[str, Any]) -> bool:
    """Whether the monitor calls a node primary: it said that it takes writes, and is to go on."""
    return row["reported"] in _TAKES_WRITES and row["goal"] in _TAKES_WRITES

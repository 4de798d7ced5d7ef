"""A cluster that Patroni runs: asked and told through its REST API, on whichever node answers."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence
from http import HTTPStatus
from typing import Any

import yaml

from labkit._internal.remedies import advice
from labkit._internal.replication import Level, Mode, Replication
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import role_or_none
from labkit.clusters.providers.embedded.server import server_of
from labkit.clusters.system import account
from labkit.clusters.system.agents import Agent
from labkit.clusters.system.local_ports import HOST
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, WaitTimeout
from labkit.ha.managers import listeners
from labkit.ha.managers.links import Relays
from labkit.ha.managers.managed_cluster import ManagedCluster, Member, Said, log_lines
from labkit.ha.managers.patroni import configuration, log, view
from labkit.ha.managers.patroni.http import HttpRefusal, Silent, ask, basic
from labkit.ha.managers.patroni.server import PatroniServer

_TOLD_S = 30.0


class PatroniCluster(ManagedCluster):
    """`cluster` as the embedded provider finds it; `rest` is the port of each node's API."""

    manager = "patroni"

    def __init__(
        self, cluster: Cluster, rest: Mapping[str, int], stores: Iterable[Agent], links: Relays | None, password: str
    ) -> None:
        agents = {node.name: Agent("patroni", server_of(node).state.folder) for node in cluster.nodes}
        super().__init__(cluster, agents, list(stores), links)
        self.rest, self._who = dict(rest), basic(configuration.REST_USER, password)
        for node in self.nodes:
            node.control = PatroniServer(server_of(node), agents[node.name])

    # --- asked ------------------------------------------------------------------------------------------------------

    def members(self) -> list[Member]:
        """The nodes as Patroni has them, in node order. Raises ClusterError if no agent that reaches etcd answers."""
        known = {member["name"]: member for member in self._members()}
        return [
            Member(
                node=node.name,
                role="primary" if view.leads(known[node.name]) else "replica",
                state=known[node.name]["state"],
                timeline=known[node.name].get("timeline"),
                lag_bytes=lag if isinstance(lag := known[node.name].get("lag"), int) else None,
            )
            for node in self.nodes
            if node.name in known
        ]

    def _logged(self) -> list[Said]:
        """From the logs of Patroni and of its servers."""
        found: list[Said] = []
        for name, agent in self.agents.items():
            found += log.of_agent(name, log_lines(agent.log))
            found += log.of_server(name, log_lines(server_of(self.node(name)).state.log))
        return sorted(found, key=lambda said: said.at_s)

    def _log_tail(self) -> str:
        return "\n".join(f"{name}: {agent.log_tail(5)}" for name, agent in self.agents.items())

    def _check_agents(self, began: Sequence[str]) -> None:
        for node in began:
            if not self.agents[node].running():
                raise ClusterError("its Patroni has ended", node=node, log_tail=self.agents[node].log_tail())

    def _lacks(self) -> str:
        try:
            members, config, primary = self._members(), self._first("/config"), self.primary()
            with primary.session() as connection:
                rows, timeline = sql.replication(connection), sql.timeline(connection)
        except ClusterError as error:
            return error.reason
        streaming = [row["application_name"] for row in rows if row["state"] == "streaming"]
        return view.lacks(members, config, [node.name for node in self.nodes], primary.name, streaming, timeline)

    # --- told -------------------------------------------------------------------------------------------------------

    def _switch_over(self, to: str, deadline_s: float) -> str:
        """Have Patroni make another node primary, `to` or one that it chooses; returns which.

        Raises ClusterError with Patroni's message if it refuses, WaitTimeout.
        """
        if to:
            self.node(to)
        old = self.leader()
        if old is None:
            raise ClusterError(f"Patroni has no leader in cluster {self.name}", remedy=advice("wait until it has one"))
        give_up = time.monotonic() + deadline_s
        wanted = {"leader": old, **({"candidate": to} if to else {})}
        self._tell("/switchover", wanted, timeout_s=deadline_s)

        def follows() -> str | None:
            new = self.leader()
            return new if new and new != old and role_or_none(self.node(new)) == "primary" else None

        made = wait_until(follows, max(0.0, give_up - time.monotonic()), "the new primary", interval_s=0.05)
        assert made is not None
        return made

    def retime(self, timings: Mapping[str, int]) -> None:
        """Have every Patroni use other timings, from now on. Raises ClusterError."""
        for node in self.rest:  # each looks again at once when it is told, also what it knows already
            self._configure(timings, node)

    def prefer(self, node: str, priority: int, deadline_s: float = 60.0) -> None:
        """Give a node a failover_priority: among equals the highest is promoted, 0 never. It lasts until the next `up`.

        Raises ClusterError, WaitTimeout.
        """
        file = configuration.file(server_of(self.node(node)).state.folder)
        content = yaml.safe_load(file.read_text(encoding="utf-8"))
        file.write_text(yaml.safe_dump(content | {"tags": {"failover_priority": priority}}, sort_keys=False))
        self._tell("/reload", {}, node=node)

        def known() -> bool:
            tags = {member["name"]: member.get("tags", {}) for member in self._members()}
            return bool(tags.get(node, {}).get("failover_priority") == priority)

        wait_until(known, deadline_s, "Patroni to know the node's new priority", self.node(node), interval_s=0.05)

    def start_agent(self, node: str) -> None:
        """Start a node's Patroni again, after it was killed. It does with its server as it sees fit."""
        self.agents[node].start_again()

    def synchronous(
        self, mode: Mode | str = "ANY", k: int = 1, level: Level = "on", deadline_s: float = 60.0, *, wait: bool = True
    ) -> dict[str, str]:
        """Have commits wait for `FIRST k` or `ANY k` replicas, or for none (`off`); `level` is synchronous_commit.

        Set in Patroni's configuration of the cluster, as it alone writes synchronous_standby_names, and strict:
        otherwise commits would wait for no replica as soon as none is synchronous. Returns replica -> sync_state as the
        primary shows it, once Patroni would promote only a replica that has every such commit. Raises BadInput (k
        greater than the replicas that run), ClusterError, WaitTimeout; the previous settings are then restored.

        Without `wait` it returns nothing as soon as Patroni is told, also if too few replicas are there.
        """
        wanted = Replication.of_arguments(mode, k, level)
        if not wait:
            wanted.check(len(self.nodes) - 1)
            self._configure(configuration.synchronous(wanted))
            return {}
        primary = self.primary()
        others = [node for node in self.nodes if node is not primary]
        running = [node.name for node in others if role_or_none(node) is not None]
        wanted.check(len(running), [node.name for node in others if node.name not in running])
        before, change = self._first("/config"), configuration.synchronous(wanted)
        self._configure(change)
        shown: dict[str, str] = {}

        def agreed() -> bool:
            nonlocal shown
            with primary.session() as connection:
                shown = {row["application_name"]: row["sync_state"] for row in sql.replication(connection)}
                found = sql.settings(connection, ["synchronous_commit"])["synchronous_commit"]
            chosen, members = sorted(name for name, how in shown.items() if how in ("sync", "quorum")), self._members()
            return (
                found == level and chosen == view.synchronous(members) and view.commits_wait(members, change, running)
            )

        try:
            wait_until(agreed, deadline_s, f"Patroni to have commits wait for {wanted}", primary, interval_s=0.1)
        except WaitTimeout as error:
            self._tell("/config", before, method="PUT")
            error.reason += "; the previous settings were restored"
            raise
        return shown

    # --- the REST API -------------------------------------------------------------------------------------------------

    def _members(self) -> list[dict[str, Any]]:
        found: list[dict[str, Any]] = self._first("/cluster")["members"]
        return found

    def _first(self, path: str) -> Any:
        """What the first agent that answers says; it is asked first the next time. Raises ClusterError."""
        said = []
        for node, port in list(self.rest.items()):
            try:
                answer = ask(port, path)
            except (HttpRefusal, Silent) as error:  # refused: it does not reach etcd itself
                said.append(f"{node}: {error}")
                continue
            if not isinstance(answer, dict):  # it ended while it answered
                said.append(f"{node}: half an answer")
                continue
            self.rest = {node: port, **self.rest}
            return answer
        raise ClusterError(f"Patroni does not answer ({'; '.join(said)})", remedy=self.remedy("up", "starts it"))

    def _configure(self, changes: Mapping[str, Any], node: str = "") -> None:
        """Change the configuration of the cluster; the leader's agent acts on it at once, or that of `node`."""

        def taken() -> bool:
            try:
                self._tell("/config", changes, method="PATCH", node=node)
            except ClusterError as error:
                if isinstance(error.__cause__, HttpRefusal) and error.__cause__.status == HTTPStatus.CONFLICT:
                    return False  # it does not know yet what another has just been told
                raise
            return True

        wait_until(taken, _TOLD_S, "Patroni to take its new configuration", interval_s=0.05)

    def _tell(
        self, path: str, content: object, *, node: str = "", method: str = "POST", timeout_s: float = 10.0
    ) -> None:
        """Tell a node's agent, the leader's if none is named. Raises ClusterError with its message."""
        told = node or self.leader() or next(iter(self.rest))
        self._check_agents([told])  # the password goes with it
        if listeners.is_foreign((HOST, self.rest[told]), account.choose().uid):
            raise ClusterError(f"another user listens on port {self.rest[told]} of its Patroni", node=told)
        try:
            ask(self.rest[told], path, content, method=method, headers=self._who, timeout_s=timeout_s)
        except HttpRefusal as refused:
            log_tail = self.agents[told].log_tail(12)  # its answer may leave out why
            raise ClusterError(f"Patroni refuses: {refused.words}", node=told, log_tail=log_tail) from refused
        except Silent as silent:
            raise ClusterError(f"Patroni does not answer: {silent}", node=told) from silent

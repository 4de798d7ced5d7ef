"""A cluster that labkit's own steps watch: its state is read from what the watcher writes into its folder."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Iterable
from pathlib import Path

from labkit._internal import paths
from labkit.clusters.cluster import Cluster
from labkit.clusters.system import account
from labkit.clusters.system.agents import Agent
from labkit.errors import ClusterError
from labkit.ha.failover import note
from labkit.ha.failover.switchover import check_successor, switch_over
from labkit.ha.managers.builtin import log
from labkit.ha.managers.builtin.watcher import WORD
from labkit.ha.managers.links import Relays
from labkit.ha.managers.managed_cluster import ManagedCluster, Member, Said, log_lines, streaming_from


class OwnStepsCluster(ManagedCluster):
    """`cluster` as the embedded provider finds it; `folder` is that of all its servers."""

    manager = "labkit"

    def __init__(self, cluster: Cluster, folder: Path, links: Relays | None) -> None:
        # A folder of its own tells the relays that it is no node.
        self.watcher = Agent("watcher", folder / "watcher")
        super().__init__(cluster, {}, [self.watcher], links)
        self.servers = cluster
        """The same nodes, for the steps themselves: by hand they are refused."""

    def check_owned(self, verb: str) -> None:
        """Never refused: the watcher takes the same steps, and only one process at a time may take them."""

    def start_watcher(self) -> None:
        """Start the watcher; no error if it runs. Raises ClusterError."""
        self.watcher.folder.mkdir(exist_ok=True)
        (self.watcher.folder / WORD).unlink(missing_ok=True)
        given = {name: os.environ[name] for name in ("LABKIT_PG_USER",) if name in os.environ}
        command = [sys.executable, "-P", "-m", "labkit.ha.managers.builtin", self.name]
        # As the lab's own user, who may end servers and read their passwords.
        self.watcher.start(command, account.own(), given | {"LABKIT_DATA": str(paths.data())})

    # --- asked ------------------------------------------------------------------------------------------------------

    def members(self) -> list[Member]:
        """The nodes as the watcher saw them last, in node order. Raises ClusterError if it does not run."""
        if not self.watcher.running():
            helps = self.remedy("up", "starts it")
            raise ClusterError("the watcher does not run", remedy=helps, log_tail=self.watcher.log_tail())
        try:
            word = json.loads((self.watcher.folder / WORD).read_text(encoding="utf-8"))
        except FileNotFoundError:
            raise ClusterError("the watcher has found no primary yet", log_tail=self.watcher.log_tail()) from None
        return [
            Member(node.name, "primary", "watched")
            if node.name == word["primary"]
            else Member(node.name, "replica", "streaming" if node.name in word["streaming"] else "not streaming")
            for node in self.nodes
        ]

    def _logged(self) -> Iterable[Said]:
        return log.read(log_lines(self.watcher.log))

    def _log_tail(self) -> str:
        return self.watcher.log_tail()

    def _lacks(self) -> str:
        try:
            members = self.members()
            if absent := [member.node for member in members if member.state == "not streaming"]:
                return f"the watcher says that {', '.join(absent)} does not stream"
            primary = self.primary()
            if primary.name != self.leader():
                return f"the watcher calls {self.leader()} primary, {primary.name} is the primary"
            streaming = streaming_from(primary)
            if absent := [n.name for n in self.nodes if n is not primary and n.application_name not in streaming]:
                return f"{', '.join(absent)} does not stream from {primary.name}"
            if returning := [node.name for node in self.nodes if note.returning(self, node.name).begun]:
                return f"the rejoin of {', '.join(returning)} has not ended"
        except ClusterError as error:
            return error.reason
        return ""

    # --- told -------------------------------------------------------------------------------------------------------

    def _switch_over(self, to: str, deadline_s: float) -> str:
        """Stop the primary cleanly and promote `to`, or the best of the replicas; returns which.

        The watcher stands aside meanwhile, and then brings the old primary back. Raises ClusterError if it would lose
        data or cannot be done; the old primary then serves again. WaitTimeout.
        """
        give_up = time.monotonic() + deadline_s
        self.wait_whole(deadline_s)
        old = self.primary()
        check_successor(self, old, to)
        self.watcher.stop()
        try:
            return switch_over(self.servers, old, to, max(1.0, give_up - time.monotonic()), self._log).name
        finally:
            self.watcher.start_again()

    def _log(self, kind: str, **details: object) -> None:
        if said := log.of_step(time.time(), kind, details):
            with self.watcher.log.open("a", encoding="utf-8") as lines:
                lines.write(f"{said}\n")

    def start_agent(self, node: str) -> None:
        """Start the watcher again, which is the same for every node."""
        self.node(node)
        self.start_stores()

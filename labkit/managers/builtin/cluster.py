"""A cluster under the built-in manager. Its state is read from the watcher's status file and log."""

import json
import os
import sys
import time
from collections.abc import Iterable
from pathlib import Path

from labkit._internal import paths
from labkit.clusters.cluster import Cluster
from labkit.clusters.operations import Operation
from labkit.clusters.relays.control import Relays
from labkit.clusters.system import server_account
from labkit.clusters.system.background_agents import BackgroundAgent
from labkit.errors import ClusterError
from labkit.failover import progress_journal
from labkit.failover.switchover import check_successor, switch_over
from labkit.managers.builtin import watcher_log
from labkit.managers.builtin.watcher import STATUS_FILE
from labkit.managers.managed_cluster import (
    ClusterMember,
    FailoverLogEntry,
    ManagedCluster,
    query_streaming_replicas,
    read_log_lines,
)


class BuiltinCluster(ManagedCluster):
    """A cluster that the built-in watcher process monitors.

    `cluster` comes from the embedded provider, and `folder` contains the folders of all its servers.
    """

    manager = "labkit"

    def __init__(self, cluster: Cluster, folder: Path, links: Relays | None) -> None:
        # Give the watcher a directory that belongs to no node: labkit's TCP relays use the working directory of a
        # connecting process to identify the node that it belongs to.
        self.watcher = BackgroundAgent("watcher", folder / "watcher")
        super().__init__(cluster, {}, [self.watcher], links)
        self.unmanaged_cluster = cluster
        """The same nodes as a plain Cluster. The failover steps need one: a ManagedCluster refuses to fail over."""

    def _check_may_be_changed(self, verb: Operation) -> None:
        """Allow a manual failover or rejoin: it takes the same lock as the watcher, so the two cannot conflict."""

    def start_watcher(self) -> None:
        """Start the watcher unless it is already running. Raises ClusterError."""
        self.watcher.folder.mkdir(exist_ok=True)
        (self.watcher.folder / STATUS_FILE).unlink(missing_ok=True)
        inherited = {
            name: os.environ[name] for name in ("LABKIT_PG_USER", paths.CLUSTERS_VARIABLE) if name in os.environ
        }
        # Run the watcher as the current user, not the servers' user: it must kill the servers and read their passwords.
        self.watcher.start(
            self._watcher_command,
            server_account.get_current_account(),
            inherited | {"LABKIT_DATA": str(paths.data_folder())},
        )

    def start_dcs(self) -> None:
        """Restart the watcher with today's command line, because that of an earlier release may name a moved module."""
        self.watcher.relaunch(self._watcher_command)

    @property
    def _watcher_command(self) -> list[str]:
        return [sys.executable, "-P", "-m", "labkit.managers.builtin", self.name]

    # --- status -----------------------------------------------------------------------------------------------------

    def members(self) -> list[ClusterMember]:
        """Return the nodes as the watcher last saw them, in node order. Raises ClusterError if it is not running."""
        if not self.watcher.running():
            remedy = self._make_remedy("up", "starts it")
            raise ClusterError("the watcher is not running", remedy=remedy, log_tail=self.watcher.log_tail())
        try:
            status = json.loads((self.watcher.folder / STATUS_FILE).read_text(encoding="utf-8"))
        except FileNotFoundError:
            raise ClusterError("the watcher has found no primary yet", log_tail=self.watcher.log_tail()) from None
        return [
            ClusterMember(node.name, "primary", "watched")
            if node.name == status["primary"]
            else ClusterMember(
                node.name, "replica", "streaming" if node.name in status["streaming"] else "not streaming"
            )
            for node in self.nodes
        ]

    def _parse_failover_logs(self) -> Iterable[FailoverLogEntry]:
        return watcher_log.parse_watcher_log(read_log_lines(self.watcher.log_file))

    def _read_log_tail(self) -> str:
        return self.watcher.log_tail()

    def _describe_health_problem(self) -> str:
        try:
            members = self.members()
            if not_streaming := [member.node for member in members if member.state == "not streaming"]:
                return f"the watcher reports that {', '.join(not_streaming)} does not stream"
            primary = self.primary()
            if primary.name != self.leader():
                return f"the watcher reports {self.leader()} as primary, but {primary.name} is the primary"
            streaming = query_streaming_replicas(primary)
            if not_streaming := [
                n.name for n in self.nodes if n is not primary and n._application_name not in streaming
            ]:
                return f"{', '.join(not_streaming)} does not stream from {primary.name}"
            if rejoining := [
                node.name for node in self.nodes if progress_journal.read_rejoin_state(self, node.name).begun
            ]:
                return f"the rejoin of {', '.join(rejoining)} has not finished"
        except ClusterError as error:
            return error.reason
        return ""

    # --- commands ---------------------------------------------------------------------------------------------------

    def _switch_over(self, to: str, deadline_s: float) -> str:
        """Stop the primary cleanly and promote `to`, or else the best replica. Return the new primary's name.

        The watcher is stopped during the switchover, and rejoins the old primary afterwards. Raises ClusterError if the
        switchover would lose data or is impossible; the old primary then serves again. Raises WaitTimeout.
        """
        deadline = time.monotonic() + deadline_s
        self.wait_healthy(deadline_s)
        old = self.primary()
        check_successor(self, old, to)
        self.watcher.stop()
        try:
            return switch_over(
                self.unmanaged_cluster, old, to, max(1.0, deadline - time.monotonic()), self._log_step
            ).name
        finally:
            self.start_dcs()

    def _log_step(self, kind: str, **details: object) -> None:
        if line := watcher_log.format_step(time.time(), kind, details):
            with self.watcher.log_file.open("a", encoding="utf-8") as log_file:
                log_file.write(f"{line}\n")

    def start_agent(self, node: str) -> None:
        """Restart the watcher. This manager has no per-node agents, so `node` is only validated."""
        self.node(node)
        self.start_dcs()

"""The built-in manager's watcher, which polls the primary, fails over, and rejoins nodes that do not follow.

Before a promotion the watcher fences the old primary: it kills all its processes and marks its data directory as a
replica's. Fencing goes through the operating system, not the possibly broken network, so there is never a second
primary.

This has a cost. The watcher cannot distinguish a dead primary from one that hangs or is only partitioned from the
watcher, so it may kill a primary that clients still reach. Acknowledged commits that no replica had received are then
lost, unless replication is synchronous. If the watcher can tell beforehand that a promotion could lose rows, it
restarts the old primary instead. No failover happens while the watcher is not running.
"""

import json
import threading
import time
from collections.abc import Mapping
from pathlib import Path

from labkit._internal import files
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.server import get_embedded_server
from labkit.errors import ClusterError, LabkitError
from labkit.failover import FailoverSteps, node_recovery, offline_state, progress_journal
from labkit.managers.builtin import watcher_log
from labkit.managers.failure_detector import FailureDetector

STATUS_FILE = "watcher.json"
"""The file in the watcher's folder that names the primary and the streaming replicas."""
_CHECK_INTERVAL_S = 0.5
_RETRY_INTERVAL_S = 3.0
_START_TIMEOUT_S = 60.0


class FailoverWatcher:
    """The loop that monitors `cluster` and fails it over. `timings` come from a preset in manager_metadata.py."""

    def __init__(self, cluster: Cluster, timings: Mapping[str, int], folder: Path) -> None:
        self.cluster, self._folder = cluster, folder
        self._interval_s, self._timeout_s = timings["interval_ms"] / 1000, timings["patience_ms"] / 1000
        self._nodes_with_commits = {node.name for node in cluster.nodes}
        """The nodes that have streamed from the current primary, and so may hold commits that it has acknowledged."""
        self._recovery_thread: threading.Thread | None = None
        self._retry_at: dict[str, float] = {}

    def run(self) -> None:
        """Watch the primary, fail over when it fails, and repeat. Only a signal ends the loop."""
        primary = None
        while True:
            try:
                primary = self._watch_primary(primary or self._find_primary())
            except LabkitError as error:
                self._log_event(getattr(error, "node", None) or "-", "failed", error.reason)
                primary = None
                time.sleep(_CHECK_INTERVAL_S)

    # --- while there is a primary -----------------------------------------------------------------------------------

    def _watch_primary(self, primary: Node) -> Node:
        """Watch the primary until it fails, fail over, and return the new one. Raises ClusterError if there is none."""
        with FailureDetector(primary, (), self._interval_s, self._timeout_s) as detector:
            self._log_event(primary.name, "watched", f"it is the primary, on timeline {detector.timeline}")
            next_check = 0.0
            while not (problem := detector.detect_failure()):
                if time.monotonic() >= next_check and (streaming := detector.query_streaming_replicas()) is not None:
                    self._check_replicas(detector, streaming)
                    next_check = time.monotonic() + _CHECK_INTERVAL_S
                time.sleep(self._interval_s)
            self._log_event(primary.name, "detected", problem)
            cluster, last_state = self.cluster, detector.take_last_state()
            for node in self._list_nodes_excluded_from_failover(detector.timeline):
                cluster = cluster._without(node)
                last_state["sessions"].pop(node, None)
            return self._run_failover(FailoverSteps(cluster, primary, log=self._log_step, quiet=True, **last_state))

    def _check_replicas(self, detector: FailureDetector, streaming: set[str]) -> None:
        """Write the status file. If no node is being recovered, start recovering one that does not stream.

        Also keep a connection open to each streaming replica, so that a failover need not connect first.
        """
        replicas = [node for node in self.cluster.nodes if node is not detector.node]
        streaming_nodes = [node for node in replicas if node._application_name in streaming]
        detector.keep_replica_connections(streaming_nodes)
        self._nodes_with_commits |= {node.name for node in streaming_nodes}
        files.write_atomically(
            self._folder / STATUS_FILE,
            json.dumps({"primary": detector.node.name, "streaming": [node.name for node in streaming_nodes]}),
            durable=False,
        )
        if self._recovery_thread is not None and self._recovery_thread.is_alive():
            return
        now = time.monotonic()
        healthy = [
            node for node in streaming_nodes if not progress_journal.read_rejoin_state(self.cluster, node.name).begun
        ]
        to_recover = [node for node in replicas if node not in healthy and now >= self._retry_at.get(node.name, 0.0)]
        if to_recover:
            node = min(to_recover, key=lambda node: self._retry_at.get(node.name, 0.0))
            self._retry_at[node.name] = now + _RETRY_INTERVAL_S
            self._recovery_thread = threading.Thread(target=self._recover_node, args=(node, detector.node), daemon=True)
            self._recovery_thread.start()

    def _recover_node(self, node: Node, primary: Node) -> None:
        try:
            if action := node_recovery.recover_node(self.cluster, node, primary):
                self._log_event(node.name, "returned", action)
        except LabkitError as error:
            self._log_event(node.name, "failed", f"the node could not be recovered: {error.reason}")

    def _list_nodes_excluded_from_failover(self, timeline: int) -> list[str]:
        """Return the nodes to exclude from a failover, because their data may have diverged from the primary's.

        These nodes have acknowledged no commit since the primary's promotion, and are on an older timeline.
        """
        others = [node for node in self.cluster.nodes if node.name not in self._nodes_with_commits]
        # `_nodes_with_commits` may be out of date: since the last check, a node may have come back, acknowledged
        # commits and become unresponsive again. Its files then show the current timeline, so it is not excluded.
        return [node.name for node in others if (offline_state.read_timeline(node) or 0) < timeline]

    def _run_failover(self, failover: FailoverSteps) -> Node:
        """Run all steps of a failover and return the primary. Raises ClusterError."""
        try:
            if failover.is_old_primary_serving_again():
                failover.abort()
                return failover.old
            new = failover.run()
            assert failover.decision is not None
            responsive = {survivor.name for survivor in failover.decision.survivors if survivor.answers}
            self._nodes_with_commits = responsive - failover.left_behind.keys()
            self._retry_at.clear()
            return new
        finally:
            failover.close()

    # --- while there is no primary ----------------------------------------------------------------------------------

    def _find_primary(self) -> Node:
        """Return the running primary. Raises ClusterError.

        An interrupted failover is finished first. If no primary is running, the last primary is restarted, which loses
        no data. Only if that fails is a replica promoted.
        """
        if (unfinished := progress_journal.read_failover_progress(self.cluster)) is not None:
            if unfinished.promoting is not None:
                self._start_node(
                    self.cluster.node(unfinished.promoting), "an interrupted failover had requested its promotion"
                )
            return self._run_failover(FailoverSteps(self.cluster, log=self._log_step, quiet=True))
        roles = self.cluster.roles()
        primaries = [node for node in self.cluster.nodes if roles[node.name] == "primary"]
        if primaries:
            return max(primaries, key=_query_timeline)
        primaries_on_disk = [node for node in self.cluster.nodes if get_embedded_server(node).starts_as_primary]
        if len(primaries_on_disk) != 1:
            listed = ", ".join(node.name for node in primaries_on_disk) or "no node"
            raise ClusterError(f"{listed} would start as the primary: it is not known which one is current")
        (node,) = primaries_on_disk
        try:
            self._start_node(node, "the node has the primary's data directory")
        except ClusterError as error:
            self._log_event(node.name, "detected", error.reason)
            return self._run_failover(FailoverSteps(self.cluster, node, log=self._log_step, quiet=True))
        return node

    def _start_node(self, node: Node, reason: str) -> None:
        """Start a node if necessary, and wait until it accepts connections. Raises ClusterError, WaitTimeout."""
        if not node.control.running():
            self._log_event(node.name, "started", reason)
            node.control.start()
        node._wait_ready(_START_TIMEOUT_S)

    # --- logging ----------------------------------------------------------------------------------------------------

    def _log_step(self, kind: str, **details: object) -> None:
        if line := watcher_log.format_step(time.time(), kind, details):
            print(line, flush=True)

    def _log_event(self, node: str, event: watcher_log.EventKind, text: str) -> None:
        print(watcher_log.format_line(time.time(), node, event, text), flush=True)


def _query_timeline(node: Node) -> int:
    with node._own_session() as connection:
        return sql.read_newest_timeline(connection)

"""The program that watches a cluster: asks its primary all the time, promotes a replica when it fails, and brings back
whoever does not follow.

It fences: before it promotes, it kills every process of the old primary and marks its data as a replica's, through the
operating system, not through the network that is in doubt. So no second primary arises. The price is paid where only
the link to the primary is cut, or where it hangs: the watcher cannot tell that from a primary that has died, and kills
one that its clients still reach. What it had acknowledged and no replica had received is then lost, unless commits
wait for replicas. Where a promotion could lose rows by what is known, the old primary is started again instead. While
the watcher does not run, nobody promotes.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Mapping
from pathlib import Path

from labkit._internal import files
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.server import server_of
from labkit.errors import ClusterError, LabkitError
from labkit.ha.failover import FailoverSteps, note, offline_state
from labkit.ha.failover.watching import Watch
from labkit.ha.managers.builtin import log, returning

WORD = "watcher.json"
"""What it says of the nodes, in its folder."""
_LOOK_EVERY_S = 0.5
_TRY_EVERY_S = 3.0
_START_S = 60.0


class Watcher:
    """Watches `cluster` as long as the program runs; `timings` are those of the preset (declared.py)."""

    def __init__(self, cluster: Cluster, timings: Mapping[str, int], folder: Path) -> None:
        self.cluster, self._folder = cluster, folder
        self._interval_s, self._patience_s = timings["interval_ms"] / 1000, timings["patience_ms"] / 1000
        self._members = {node.name for node in cluster.nodes}
        """The nodes that may have committed data: those that have streamed from the primary since it was promoted."""
        self._returning: threading.Thread | None = None
        self._try_at: dict[str, float] = {}

    def run(self) -> None:
        """Watch, fail over, and watch the new primary. It ends only by a signal."""
        primary = None
        while True:
            try:
                primary = self._watch(primary or self._find_primary())
            except LabkitError as error:
                self._say(getattr(error, "node", None) or "-", "failed", error.reason)
                primary = None
                time.sleep(_LOOK_EVERY_S)

    # --- while there is a primary -----------------------------------------------------------------------------------

    def _watch(self, primary: Node) -> Node:
        """Until it fails; the new one. Raises ClusterError if there is none afterwards."""
        with Watch(primary, (), self._interval_s, self._patience_s) as watch:
            self._say(primary.name, "watched", f"it is the primary, on timeline {watch.timeline}")
            look_at = 0.0
            while not (problem := watch.failed()):
                if time.monotonic() >= look_at and (streaming := watch.streaming()) is not None:
                    self._look(watch, streaming)
                    look_at = time.monotonic() + _LOOK_EVERY_S
                time.sleep(self._interval_s)
            self._say(primary.name, "detected", problem)
            cluster, sessions = self.cluster, watch.take_sessions()
            for node in self._strangers(watch.timeline):
                cluster = cluster.without(node)
                sessions.pop(node, None)
            return self._take(
                FailoverSteps(
                    cluster,
                    primary,
                    primary_lsn=watch.primary_lsn,
                    replication=watch.replication,
                    timeline=watch.timeline,
                    sessions=sessions,
                    log=self._say_step,
                )
            )

    def _look(self, watch: Watch, streaming: set[str]) -> None:
        """Check the replicas: be ready to promote those that stream, and bring the others back, one at a time."""
        replicas = [node for node in self.cluster.nodes if node is not watch.node]
        there = [node for node in replicas if node.application_name in streaming]
        watch.hold(there)
        self._members |= {node.name for node in there}
        files.replace(
            self._folder / WORD,
            json.dumps({"primary": watch.node.name, "streaming": [node.name for node in there]}),
            durable=False,
        )
        if self._returning is not None and self._returning.is_alive():
            return
        now = time.monotonic()
        back = [node for node in there if not note.returning(self.cluster, node.name).begun]
        absent = [node for node in replicas if node not in back and now >= self._try_at.get(node.name, 0.0)]
        if absent:
            node = min(absent, key=lambda node: self._try_at.get(node.name, 0.0))
            self._try_at[node.name] = now + _TRY_EVERY_S
            self._returning = threading.Thread(target=self._bring_back, args=(node, watch.node), daemon=True)
            self._returning.start()

    def _bring_back(self, node: Node, primary: Node) -> None:
        try:
            if done := returning.bring_back(self.cluster, node, primary):
                self._say(node.name, "returned", done)
        except LabkitError as error:
            self._say(node.name, "failed", f"it was not brought back: {error.reason}")

    def _strangers(self, timeline: int) -> list[str]:
        """Nodes on which no commit has counted since the primary was promoted, and that do not have its timeline: what
        they have may never have been the cluster's."""
        others = [node for node in self.cluster.nodes if node.name not in self._members]
        # By their files: one that came back since the last look may have confirmed commits, and be silent again.
        return [node.name for node in others if (offline_state.timeline(node) or 0) < timeline]

    def _take(self, taken: FailoverSteps) -> Node:
        """All steps of a failover; the new primary. Raises ClusterError."""
        try:
            if taken.serves_again():
                taken.give_up()
                return taken.old
            new = taken.run()
            assert taken.decision is not None
            there = {survivor.name for survivor in taken.decision.survivors if survivor.answers}
            self._members = there - taken.left_behind.keys()
            self._try_at.clear()
            return new
        finally:
            taken.close()

    # --- while there is none ----------------------------------------------------------------------------------------

    def _find_primary(self) -> Node:
        """The one that there is, or that can be had without losing anything: by going on with a failover that was cut
        off, or by starting the primary again. Raises ClusterError."""
        if (begun := note.read(self.cluster)) is not None:
            if begun.promoting is not None:
                self._start(self.cluster.node(begun.promoting), "it was told to become the primary")
            return self._take(FailoverSteps(self.cluster, log=self._say_step))
        roles = self.cluster.roles()
        primaries = [node for node in self.cluster.nodes if roles[node.name] == "primary"]
        if primaries:
            return max(primaries, key=_timeline)
        by_data = [node for node in self.cluster.nodes if server_of(node).is_primary_by_data]
        if len(by_data) != 1:
            words = ", ".join(node.name for node in by_data) or "no node"
            raise ClusterError(f"{words} would start as the primary: it is not known which one is current")
        (node,) = by_data
        try:
            self._start(node, "its data says that it is the primary")
        except ClusterError as error:
            self._say(node.name, "detected", error.reason)
            return self._take(FailoverSteps(self.cluster, node, log=self._say_step))
        return node

    def _start(self, node: Node, why: str) -> None:
        """Until it answers. Raises ClusterError, WaitTimeout."""
        if not node.control.running():
            self._say(node.name, "started", why)
            node.control.start()
        node.wait_ready(_START_S)

    # --- what it says -----------------------------------------------------------------------------------------------

    def _say_step(self, kind: str, **details: object) -> None:
        if said := log.of_step(time.time(), kind, details):
            print(said, flush=True)

    def _say(self, node: str, deed: log.Deed, text: str) -> None:
        print(log.line(time.time(), node, deed, text), flush=True)


def _timeline(node: Node) -> int:
    with node.session() as connection:
        return sql.timeline(connection)

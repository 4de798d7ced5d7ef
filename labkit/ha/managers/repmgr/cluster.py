"""Servers that repmgr watches."""

from __future__ import annotations

import contextlib
import os
import re
import stat
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from labkit._internal import names
from labkit.clusters import history, sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import USERS, Node, role_or_none
from labkit.errors import ClusterError, WaitTimeout
from labkit.ha.managers.links import Relays
from labkit.ha.managers.managed_cluster import ManagedCluster, Member, Said, log_lines, streaming_from
from labkit.ha.managers.repmgr import log
from labkit.ha.managers.repmgr.programs import DATABASE, SAYS_TROUBLE, Programs

_WATCHER = "SELECT repmgr.get_repmgrd_pid(), repmgr.get_upstream_node_id(), repmgr.get_upstream_last_seen()"
_NOTE_BYTES = 1 << 20
_REGISTERED = "SELECT node_name, type, active, upstream_node_id FROM repmgr.nodes"


class RepmgrCluster(ManagedCluster):
    """Its nodes' agents are repmgrd. It has no store: what repmgr knows is a table that is replicated.

    `interval_s` is how often repmgrd looks at the primary.
    """

    manager: names.Manager = "repmgr"

    def __init__(
        self, cluster: Cluster, programs: Mapping[str, Programs], links: Relays | None, interval_s: int
    ) -> None:
        super().__init__(cluster, {name: at.agent for name, at in programs.items()}, (), links)
        self.programs, self._interval_s = programs, interval_s

    def members(self) -> list[Member]:
        """The nodes as `repmgr cluster show` has them on the node with the most WAL.

        An old primary has the role `old primary`.
        """
        return shown(self.programs[self._best().name].tell("cluster", "show", accepted=(0, SAYS_TROUBLE)))

    def _logged(self) -> list[Said]:
        """What repmgrd and the servers log, see log.py."""
        watchers = [log_lines(at.agent.log) for at in self.programs.values()]
        servers = {name: log_lines(at.server.state.log) for name, at in self.programs.items()}
        return log.told(watchers, servers)

    def _switch_over(self, to: str, deadline_s: float) -> str:
        """`repmgr standby switchover` at the node that is to be primary. repmgr does not choose it: the one with the
        most WAL is taken if none is named."""
        before = self.primary()
        if not to:
            replicas = self.replicas()
            if not replicas:
                raise ClusterError(f"cluster {self.name} has no replica that answers")
            to = max(replicas, key=lambda node: node.lsn().furthest).name
        if self.node(to) is not before:
            try:
                self.programs[to].tell("standby", "switchover", "--siblings-follow", deadline_s=deadline_s)
            except ClusterError as error:
                error.log_tail += self._rejoin_notes()
                raise
            self._rejoin_notes()
        return to

    def _rejoin(self, node: str, deadline_s: float) -> None:
        """`repmgr node rejoin`, which takes back what the node alone has, or `repmgr standby clone` where that fails.

        Its repmgrd is started if that has ended.
        This also applies to replicas that went on with an old primary's WAL, and so cannot follow the new one.
        """
        give_up = time.monotonic() + deadline_s
        self._rejoin_one(node, deadline_s)
        for other in self.diverged():
            self._rejoin_one(other, max(0.0, give_up - time.monotonic()))

    def diverged(self) -> list[str]:
        """Replicas that have WAL which the primary never had. Raises ClusterError."""
        found = []
        with self.primary().session() as primary:
            for node in self.replicas():
                with node.session() as connection:
                    shared = history.shared_until(primary, connection)
                    if shared is not None and sql.wal_position(connection).furthest > shared:
                        found.append(node.name)
        return found

    def start_agent(self, node: str) -> None:
        """Start repmgrd again. It ends at once if the node's server does not run, and starts no server itself."""
        self.programs[node].watch()

    def _rejoin_one(self, node: str, deadline_s: float) -> None:
        at, source = self.programs[node], self.source_for(node)
        at.server.stop("fast")
        at.server.prepare()
        with source.session() as connection:
            # pg_rewind reads the timeline from the control file, which a promotion alone does not write at once.
            connection.execute("CHECKPOINT")
        words = [
            "node",
            "rejoin",
            f"--dbname={self.programs[source.name].conninfo}",
            "--force-rewind",
            # Else it would have the new primary's: those of its synchronous replicas, for one.
            "--config-files=postgresql.auto.conf",
            f"--config-archive-dir={at.folder}",
        ]
        try:
            at.tell(*words, deadline_s=deadline_s)
        except WaitTimeout:
            raise
        except ClusterError:
            # Its data may be half rewound, and a second attempt would take them for whole.
            self._clone(at, source, deadline_s)
        at.watch()

    def _clone(self, at: Programs, source: Node, deadline_s: float) -> None:
        """`repmgr standby clone`: the node's data are replaced by a copy of the primary's."""
        host, port = source.peer
        reached = [f"--host={host}", f"--port={port}", f"--username={USERS['admin']}", f"--dbname={DATABASE}"]
        at.server.stop("immediate")
        at.tell("standby", "clone", *reached, "--force", "--fast-checkpoint", deadline_s=deadline_s)
        at.server.start()
        self.node(at.name).wait_ready(deadline_s)
        at.tell("standby", "register", "--force")

    def _rejoin_notes(self) -> str:
        """Take away what `node rejoin` wrote during a switchover, and return it: repmgr leaves it in /tmp."""
        nodes = list(self.programs.values())
        return take_notes(Path("/tmp"), nodes[0].server.account.uid, [at.folder for at in nodes])

    def _best(self) -> Node:
        """The node whose timeline is the newest, and there a primary before others. Raises ClusterError."""
        answering = {}
        for node in self.nodes:
            with contextlib.suppress(ClusterError), node.session(connect_timeout=2) as connection:
                answering[node.name] = sql.timeline(connection), sql.role(connection) == "primary"
        if not answering:
            raise ClusterError(f"no node of cluster {self.name} answers, and repmgr keeps what it knows there")
        return self.node(max(answering, key=lambda name: answering[name]))

    def _is_watched(self, node: str, primary: Programs) -> bool:
        """Whether the node's repmgrd runs, sees the primary, and its server knows: otherwise the others leave the node
        out.
        """
        process = self.agents[node].process()
        with self.node(node).session(dbname=DATABASE) as connection:
            ((pid, upstream, seen_s),) = connection.execute(_WATCHER).fetchall()
        if process is None or pid != process.pid:
            return False
        # What repmgrd itself takes for recent is twice its interval.
        return node == primary.name or (upstream == primary.number and seen_s in range(2 * self._interval_s + 1))

    def _lacks(self) -> str:
        """It reports an old primary that stays away: `rejoin` brings it back."""
        roles = {node.name: role_or_none(node) for node in self.nodes}
        primaries = [name for name, role in roles.items() if role == "primary"]
        if len(primaries) != 1 or None in roles.values():
            return ", ".join(f"{name} {role or 'does not answer'}" for name, role in roles.items())
        primary = self.programs[primaries[0]]
        try:
            if missing := [name for name in roles if not self._is_watched(name, primary)]:
                return f"repmgrd does not watch {', '.join(missing)}"
            streaming = streaming_from(self.node(primary.name))
            with self.node(primary.name).session(dbname=DATABASE) as connection:
                known = {name: told for name, *told in connection.execute(_REGISTERED)}
        except ClusterError as error:
            return error.reason
        if lacking := [name for name in roles if name != primary.name and name not in streaming]:
            return f"{', '.join(lacking)} does not stream from {primary.name}"
        expected = {name: ["standby", True, primary.number] for name in roles} | {primary.name: ["primary", True, None]}
        if wrong := [f"{name} {known.get(name)}" for name in roles if known.get(name) != expected[name]]:
            return f"repmgr has other roles: {', '.join(wrong)}"
        return ""


def take_notes(shared: Path, uid: int, folders: Sequence[Path]) -> str:
    """Remove the logs of `node rejoin` that name one of these folders, and return them.

    Any user can put a pipe, a link or a huge file into `shared`: only regular files of `uid` are read, up to a limit.
    """
    found = ""
    for file in shared.glob("node-rejoin.*.log"):
        with contextlib.suppress(OSError), open(file, "rb", opener=_without_waiting) as opened:
            status = os.fstat(opened.fileno())
            if stat.S_ISREG(status.st_mode) and status.st_uid == uid:
                text = opened.read(_NOTE_BYTES).decode(errors="replace")
                if any(str(folder) in text for folder in folders):
                    file.unlink()
                    found += text
    return found


def _without_waiting(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NONBLOCK | os.O_NOFOLLOW)


def shown(table: str) -> list[Member]:
    """The nodes of the table that `repmgr cluster show` prints, in its order, which is that of their numbers.

    `state` is repmgr's status: `* running`, `- failed`; with `! running` an old primary goes on beside the new one.
    """
    members = []
    for line in table.splitlines():
        cells = [cell.strip() for cell in line.split("|")]
        if len(cells) < 8 or not cells[0].isdigit():
            continue
        name, role, status, timeline = cells[1], cells[2], cells[3], cells[7]
        role = {"standby": "replica"}.get(role, role)
        if role == "primary" and status[:1] in ("-", "!"):
            role = "old primary"
        members.append(Member(name, role, status, int(timeline) if re.fullmatch(r"\d+", timeline) else None))
    return members

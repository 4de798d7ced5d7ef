"""A cluster under repmgr: status, switchover and rejoin through the `repmgr` command.

Failover phases are parsed from the logs of repmgrd and PostgreSQL. repmgrd logs whole seconds and PostgreSQL
milliseconds, so repmgrd's log is used only for the one event that no server logs: the moment when repmgrd declared the
primary dead.
"""

import contextlib
import os
import re
import stat
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import get_args

from labkit._internal import names
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import ROLE_NAMES, Node, query_role_or_none
from labkit.clusters.relays.control import Relays
from labkit.clusters.replication import replica_lag, timeline_history
from labkit.errors import ClusterError, WaitTimeout
from labkit.managers.managed_cluster import (
    ClusterMember,
    FailoverLogEntry,
    ManagedCluster,
    parse_server_messages,
    parse_timestamped_lines,
    query_streaming_replicas,
    read_log_lines,
)
from labkit.managers.repmgr.node_control import DATABASE, EXIT_NODE_STATUS, RepmgrNodeControl

_REPMGRD_STATUS_SQL = "SELECT repmgr.get_repmgrd_pid(), repmgr.get_upstream_node_id(), repmgr.get_upstream_last_seen()"
_MAX_LOG_BYTES = 1 << 20
_REGISTERED_NODES_SQL = "SELECT node_name, type, active, upstream_node_id FROM repmgr.nodes"

_GAVE_UP = re.compile(r'unable to reconnect to node "([^"]+)" \(ID: \d+\) after \d+ attempts')
_PHASE_BY_MESSAGE: Mapping[str, names.FailoverPhase] = {
    "received promote request": "elected",
    "archive recovery complete": "promoted",
}
_PHASE_ORDER = get_args(names.FailoverPhase)


def parse_repmgr_failover_logs(
    repmgrd_logs: Iterable[Iterable[str]], server_logs: Mapping[str, Iterable[str]]
) -> list[FailoverLogEntry]:
    """Return the log entries about failovers and switchovers, in time order.

    `server_logs` maps each node to its PostgreSQL log. A `detected` entry names the old primary, once for each repmgrd
    that gave up on it; `elected` and `promoted` name the new primary.

    repmgrd logs only whole seconds, so a `detected` entry is dated to the end of the logged second. If a promote
    request falls within that second, the entry gets the request's time: detection must precede promotion.
    """
    entries = [
        FailoverLogEntry(at_s, node, phase, text.strip())
        for node, lines in server_logs.items()
        for at_s, text in parse_server_messages(lines)
        if (phase := _PHASE_BY_MESSAGE.get(text.strip()))
    ]
    elected = sorted(entry.at_s for entry in entries if entry.phase == "elected")
    for lines in repmgrd_logs:
        for second_s, text in parse_timestamped_lines(lines):
            if gave_up := _GAVE_UP.search(text):
                requests = (at_s for at_s in elected if second_s <= at_s < second_s + 1)
                entries.append(
                    FailoverLogEntry(next(requests, second_s + 1), gave_up[1], "detected", text.partition("] ")[2])
                )
    return sorted(entries, key=lambda entry: (entry.at_s, _PHASE_ORDER.index(entry.phase)))


class RepmgrCluster(ManagedCluster):
    """A cluster whose agents are repmgrd processes. It has no DCS, because repmgr's state is a replicated table.

    `interval_s` is repmgrd's monitor_interval_secs.
    """

    manager: names.Manager = "repmgr"

    def __init__(
        self, cluster: Cluster, controls: Mapping[str, RepmgrNodeControl], links: Relays | None, interval_s: int
    ) -> None:
        super().__init__(cluster, {name: control.agent for name, control in controls.items()}, (), links)
        self.controls, self._interval_s = controls, interval_s

    def members(self) -> list[ClusterMember]:
        """Return the nodes as `repmgr cluster show` reports them on the node with the newest timeline.

        An old primary has the role `old primary`.
        """
        control = self.controls[self._find_node_with_newest_timeline().name]
        return parse_cluster_show(control.run_repmgr("cluster", "show", accepted=(0, EXIT_NODE_STATUS)))

    def _parse_failover_logs(self) -> list[FailoverLogEntry]:
        repmgrd_logs = [read_log_lines(control.agent.log_file) for control in self.controls.values()]
        server_logs = {name: read_log_lines(control.server.state.log_file) for name, control in self.controls.items()}
        return parse_repmgr_failover_logs(repmgrd_logs, server_logs)

    def _switch_over(self, to: str, deadline_s: float) -> str:
        """Run `repmgr standby switchover` on `to`, or on the replica with the most WAL if `to` is empty."""
        old = self.primary()
        if not to:
            replicas = self.replicas()
            if not replicas:
                raise ClusterError(f"cluster {self.name} has no replica that responds")
            diverged = replica_lag.find_diverged_replicas(old, replicas)
            to = max(replicas, key=lambda node: (node not in diverged, node.lsn().highest_lsn)).name
        if self.node(to) is not old:
            try:
                self.controls[to].run_repmgr("standby", "switchover", "--siblings-follow", deadline_s=deadline_s)
            except ClusterError as error:
                error.log_tail += self._collect_rejoin_logs()
                raise
            self._collect_rejoin_logs()
        return to

    def _rejoin(self, node: str, deadline_s: float) -> None:
        """Rewind a node with `repmgr node rejoin`, or run `repmgr standby clone` if that fails.

        The node's repmgrd is restarted if it has exited. Replicas that kept receiving an old primary's WAL, and so
        cannot follow the new primary, are rejoined too.
        """
        deadline = time.monotonic() + deadline_s
        self._rejoin_single_node(node, deadline_s)
        for other in self.find_diverged_replicas():
            self._rejoin_single_node(other, max(0.0, deadline - time.monotonic()))

    def find_diverged_replicas(self) -> list[str]:
        """Return the replicas that have WAL which the primary never had. Raises ClusterError."""
        diverged = []
        with self.primary()._own_session() as primary:
            for node in self.replicas():
                with node._own_session() as connection:
                    fork_lsn = timeline_history.find_common_wal_end(primary, connection)
                    if fork_lsn is not None and sql.read_wal_position(connection).highest_lsn > fork_lsn:
                        diverged.append(node.name)
        return diverged

    def start_agent(self, node: str) -> None:
        """Restart a node's repmgrd. repmgrd never starts a server, and exits at once if its server is not running."""
        self.controls[node].start_repmgrd()

    def _rejoin_single_node(self, node: str, deadline_s: float) -> None:
        control, source = self.controls[node], self._find_rebuild_source(node)
        control.server.stop("fast")
        control.server.prepare_to_start()
        with source._own_session() as connection:
            # pg_rewind reads the timeline from pg_control, which a promotion updates only at the next checkpoint.
            connection.execute("CHECKPOINT")
        arguments = [
            "node",
            "rejoin",
            f"--dbname={self.controls[source.name].conninfo}",
            "--force-rewind",
            # Keep the node's own postgresql.auto.conf. pg_rewind would replace it with the primary's, including the
            # primary's synchronous_standby_names.
            "--config-files=postgresql.auto.conf",
            f"--config-archive-dir={control.folder}",
        ]
        try:
            control.run_repmgr(*arguments, deadline_s=deadline_s)
        except WaitTimeout:
            raise
        except ClusterError:
            # Clone instead of retrying: the data directory may be half rewound, and a second pg_rewind would treat it
            # as consistent.
            self._clone_standby(control, source, deadline_s)
        control.start_repmgrd()

    def _clone_standby(self, control: RepmgrNodeControl, source: Node, deadline_s: float) -> None:
        """Replace the node's data with a base backup of `source`, using `repmgr standby clone`."""
        host, port = source._peer
        source_options = [
            f"--host={host}",
            f"--port={port}",
            f"--username={ROLE_NAMES['admin']}",
            f"--dbname={DATABASE}",
        ]
        control.server.stop("immediate")
        control.run_repmgr("standby", "clone", *source_options, "--force", "--fast-checkpoint", deadline_s=deadline_s)
        control.server.start()
        self.node(control.name)._wait_ready(deadline_s)
        control.run_repmgr("standby", "register", "--force")

    def _collect_rejoin_logs(self) -> str:
        """Delete and return the logs that `repmgr node rejoin` leaves in /tmp during a switchover."""
        nodes = list(self.controls.values())
        return read_and_delete_rejoin_logs(
            Path("/tmp"), nodes[0].server.account.uid, [control.folder for control in nodes]
        )

    def _find_node_with_newest_timeline(self) -> Node:
        """Return the responding node with the newest timeline, preferring a primary. Raises ClusterError."""
        ranks = {}
        for node in self.nodes:
            with contextlib.suppress(ClusterError), node._own_session(connect_timeout=2) as connection:
                ranks[node.name] = sql.read_newest_timeline(connection), sql.read_role(connection) == "primary"
        if not ranks:
            raise ClusterError(f"no node of cluster {self.name} responds, and repmgr keeps its state there")
        return self.node(max(ranks, key=lambda name: ranks[name]))

    def _is_monitored_by_repmgrd(self, node: str, primary: RepmgrNodeControl) -> bool:
        """Return whether the node's repmgrd is running, is registered with its server, and sees the primary.

        If any of these is missing, the other nodes leave this node out of an election.
        """
        process = self.agents[node].process()
        with self.node(node).session(dbname=DATABASE) as connection:
            ((pid, upstream, last_seen_s),) = connection.execute(_REPMGRD_STATUS_SQL).fetchall()
        if process is None or pid != process.pid:
            return False
        # A replica must have seen the primary within twice monitor_interval_secs, which is repmgrd's own criterion.
        return node == primary.name or (upstream == primary.number and last_seen_s in range(2 * self._interval_s + 1))

    def _describe_health_problem(self) -> str:
        """Return why the cluster is not healthy. An old primary counts as a problem until `rejoin` is called."""
        roles = {node.name: query_role_or_none(node) for node in self.nodes}
        primaries = [name for name, role in roles.items() if role == "primary"]
        if len(primaries) != 1 or None in roles.values():
            return ", ".join(f"{name} {role or 'does not respond'}" for name, role in roles.items())
        primary = self.controls[primaries[0]]
        try:
            if unmonitored := [name for name in roles if not self._is_monitored_by_repmgrd(name, primary)]:
                return f"repmgrd does not monitor {', '.join(unmonitored)}"
            streaming = query_streaming_replicas(self.node(primary.name))
            with self.node(primary.name).session(dbname=DATABASE) as connection:
                registered = {name: columns for name, *columns in connection.execute(_REGISTERED_NODES_SQL)}
        except ClusterError as error:
            return error.reason
        if not_streaming := [name for name in roles if name != primary.name and name not in streaming]:
            return f"{', '.join(not_streaming)} does not stream from {primary.name}"
        expected = {name: ["standby", True, primary.number] for name in roles} | {primary.name: ["primary", True, None]}
        if mismatches := [f"{name} {registered.get(name)}" for name in roles if registered.get(name) != expected[name]]:
            return f"repmgr records different roles: {', '.join(mismatches)}"
        return ""


def read_and_delete_rejoin_logs(tmp_dir: Path, uid: int, folders: Sequence[Path]) -> str:
    """Delete the `repmgr node rejoin` logs that mention one of `folders`, and return their text.

    Any user can put a pipe, a symlink or a huge file into `tmp_dir`, so only regular files of `uid` are read, up to a
    size limit.
    """
    logs = ""
    for file in tmp_dir.glob("node-rejoin.*.log"):
        with contextlib.suppress(OSError), open(file, "rb", opener=_open_nonblocking) as opened:
            status = os.fstat(opened.fileno())
            if stat.S_ISREG(status.st_mode) and status.st_uid == uid:
                text = opened.read(_MAX_LOG_BYTES).decode(errors="replace")
                if any(str(folder) in text for folder in folders):
                    file.unlink()
                    logs += text
    return logs


def _open_nonblocking(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NONBLOCK | os.O_NOFOLLOW)


def parse_cluster_show(table: str) -> list[ClusterMember]:
    """Parse the table that `repmgr cluster show` prints, keeping its order by node ID.

    `state` is repmgr's status, such as `* running` or `- failed`. `! running` marks an old primary that still runs
    alongside the new one.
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
        members.append(ClusterMember(name, role, status, int(timeline) if re.fullmatch(r"\d+", timeline) else None))
    return members

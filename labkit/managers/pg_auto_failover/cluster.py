"""A cluster under pg_auto_failover, queried and controlled through SQL functions on its monitor.

Failover phases are parsed from the monitor's log. The monitor logs its decisions for all nodes with milliseconds; a
node's own log has only whole seconds and no date.
"""

import contextlib
import re
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from labkit._internal import names
from labkit._internal.sync_replication_setting import StandbySelectionMode, SyncCommitLevel, SyncReplicationSetting
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node, query_role_or_none
from labkit.clusters.relays.control import Relays
from labkit.clusters.replication import sync_replication
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, WaitTimeout
from labkit.managers.managed_cluster import (
    ClusterMember,
    FailoverLogEntry,
    ManagedCluster,
    parse_server_messages,
    query_streaming_replicas,
    read_log_lines,
)
from labkit.managers.manager_metadata import PG_AUTO_FAILOVER
from labkit.managers.pg_auto_failover.monitor import Monitor
from labkit.managers.pg_auto_failover.server import KeeperManagedServer

FORMATION = "default"
KEEPER_TIMINGS = ("network_partition_timeout",)
"""The timings that are pg_autoctl's settings, in seconds. All other timings are the monitor's, in milliseconds."""
_STABLE_PRIMARY_STATES = ("single", "primary")
_WRITABLE_STATES = (*_STABLE_PRIMARY_STATES, "wait_primary", "apply_settings", "join_primary")
_MAX_REPORT_AGE_S = 3.0  # a node reports every second

_NODE = r'node \d+ "([^"]+)" \([^)]*\)'
_DETECTED = re.compile(rf"Setting goal state of {_NODE} ?(?:at LSN \S+ )?to draining ")
_ELECTED = re.compile(rf"(?:Setting goal state of|and) {_NODE} to (?:prepare_promotion|fast_forward)\b")
_PROMOTED = re.compile(rf'New state is reported by {_NODE}: "(?:wait_primary|single)"')


def parse_monitor_log(lines: Iterable[str]) -> list[FailoverLogEntry]:
    """Return the entries about failovers and switchovers in the monitor's log, in log order.

    A `detected` entry names the old primary; `elected` and `promoted` name the new one. A node that first fetches WAL
    from another node is assigned two states, but gets only one `elected` entry. A node counts as `promoted` when it
    reports the state `wait_primary`: before that, it may be out of recovery but is read-only.
    """
    entries: list[FailoverLogEntry] = []
    chosen = ""
    for at_s, text in parse_server_messages(lines):
        if detected := _DETECTED.search(text):
            entries.append(FailoverLogEntry(at_s, detected[1], "detected", text))
            chosen = ""
        if (elected := _ELECTED.search(text)) and elected[1] != chosen:
            entries.append(FailoverLogEntry(at_s, elected[1], "elected", text))
            chosen = elected[1]
        if (promoted := _PROMOTED.search(text)) and promoted[1] == chosen:
            entries.append(FailoverLogEntry(at_s, promoted[1], "promoted", text))
            chosen = ""
    return entries


class PgAutoFailoverCluster(ManagedCluster):
    """A cluster whose agents are pg_autoctl processes, and whose DCS is the monitor."""

    manager: names.Manager = "pg_auto_failover"

    def __init__(self, cluster: Cluster, monitor: Monitor, links: Relays | None) -> None:
        agents = {node.name: _get_keeper_server(node).keeper.agent for node in cluster.nodes}
        super().__init__(cluster, agents, [monitor.background_process], links)
        self.monitor = monitor
        self._in_transition: list[str] = []

    def get_keeper_server(self, node: str) -> KeeperManagedServer:
        return _get_keeper_server(self.node(node))

    def members(self) -> list[ClusterMember]:
        """Return the monitor's view of the nodes. `state` is the last reported state, plus the goal if it differs."""
        rows = self.monitor.query_nodes()
        primary = next((row for row in rows if _is_primary(row)), None)
        return [
            ClusterMember(
                row["name"],
                role="primary" if row is primary else "replica",
                state=row["reported"] + ("" if row["goal"] == row["reported"] else f", to be {row['goal']}"),
                timeline=row["timeline"],
                lag_bytes=max(0, primary["lsn"] - row["lsn"])
                if primary and primary["timeline"] == row["timeline"]
                else None,
            )
            for row in rows
        ]

    def _parse_failover_logs(self) -> list[FailoverLogEntry]:
        return parse_monitor_log(read_log_lines(self.monitor.background_process.log_file))

    def _switch_over(self, to: str, deadline_s: float) -> str:
        """Have the monitor switch over to `to`, or to a node of its choice. Return the new primary's name.

        Raises ClusterError with the monitor's message if it refuses, and WaitTimeout if it takes too long.
        """
        if to:
            self.node(to)
        deadline = time.monotonic() + deadline_s
        old = self._wait_for_stable_primary(deadline)
        if to == old:
            raise ClusterError("the node is the primary already", node=to)
        if to:
            self.monitor.query_value("SELECT pgautofailover.perform_promotion(%s, %s)", FORMATION, to)
        else:
            self.monitor.query_value("SELECT pgautofailover.perform_failover(%s, 0)", FORMATION)

        def find_new_primary() -> str | None:
            leader = self.leader()
            return leader if leader != old else None

        left_s = max(0.0, deadline - time.monotonic())
        return wait_until(find_new_primary, left_s, "the monitor to make another node primary", interval_s=0.05)

    def set_timings(self, timings: Mapping[str, int]) -> None:
        """Apply new timings to the monitor and to every pg_autoctl. Raises ClusterError."""
        self.monitor.set_timings({name: value for name, value in timings.items() if name not in KEEPER_TIMINGS})
        for node in self.nodes:
            self.get_keeper_server(node.name).keeper.set_timeouts({name: timings[name] for name in KEEPER_TIMINGS})

    def start_agent(self, node: str) -> None:
        """Restart a node's killed pg_autoctl, which then brings the server into the state that the monitor assigns."""
        server = self.get_keeper_server(node)
        if not server.running():
            server.prepare_to_start()
        server.keeper.start()

    def start_dcs(self) -> None:
        """Restart the monitor, and wait until it accepts connections."""
        server = self.get_keeper_server(self.nodes[0].name)
        self.monitor.start(server.binaries, server.account)

    def _describe_health_problem(self) -> str:
        """Return "" if the cluster is healthy, else the node states. Raises ClusterError if the monitor is down."""
        rows = self.monitor.query_nodes()
        self._in_transition = [row["name"] for row in rows if row["reported"] != row["goal"]]
        states = ", ".join(f"{row['name']} {row['reported']} (goal: {row['goal']})" for row in rows)
        return "" if self._is_healthy(rows) else f"the monitor reports {states}"

    def _read_log_tail(self) -> str:
        return self.agents[self._in_transition[0]].log_tail() if self._in_transition else ""

    def synchronous(
        self,
        mode: StandbySelectionMode | str = "ANY",
        k: int = 1,
        level: SyncCommitLevel = "on",
        deadline_s: float = 60.0,
        *,
        wait: bool = True,
    ) -> dict[str, str]:
        """Set synchronous replication like `Cluster.synchronous`, but through the monitor.

        pg_auto_failover supports only `off` and ANY k, the latter with at least k + 1 replicas. Raises BadInput for
        other settings.
        """
        if not wait:
            raise BadInput(
                "wait: must be true, because the monitor applies the change in steps", subject="synchronous replication"
            )
        wanted = SyncReplicationSetting.from_arguments(mode, k, level)
        primary = self.primary()
        others = [node.name for node in self.nodes if node is not primary]
        responding = [name for name in others if query_role_or_none(self.node(name)) is not None]
        sync_replication.check_enough_replicas(wanted, [self.node(name) for name in others], responding)
        if problem := PG_AUTO_FAILOVER.why_sync_unsupported(wanted, len(others)):
            raise BadInput(f"mode: {problem}", subject="synchronous replication")
        deadline = time.monotonic() + deadline_s
        old_quorum = {row["name"]: row["quorum"] for row in self.monitor.query_nodes()}
        old_number = self.monitor.query_value(
            "SELECT number_sync_standbys FROM pgautofailover.formation WHERE formationid = %s", FORMATION
        )
        old_level = primary.settings(["synchronous_commit"])["synchronous_commit"]
        expected = wanted.expected_sync_states(others)
        try:
            self._apply_sync_settings(
                dict.fromkeys(old_quorum, mode == "ANY"), k if mode == "ANY" else 0, level, deadline
            )
            with primary._own_session() as connection:
                node_names = {node._application_name: node.name for node in self.nodes}

                def is_applied() -> bool:
                    rows = [
                        row for row in sql.read_pg_stat_replication(connection) if row["application_name"] in node_names
                    ]
                    states = {node_names[row["application_name"]]: row["sync_state"] for row in rows}
                    return states == {name: expected[name] for name in responding}

                description = f"replicas to stream with sync_state {expected}"
                wait_until(is_applied, max(0.0, deadline - time.monotonic()), description, primary)
        except WaitTimeout as error:
            with contextlib.suppress(ClusterError):
                self._apply_sync_settings(old_quorum, old_number, old_level, time.monotonic() + deadline_s)
                error.reason += "; the previous settings were restored"
            raise
        return {name: expected[name] for name in responding}

    def _apply_sync_settings(self, quorum: Mapping[str, bool], number: int, level: str, deadline: float) -> None:
        """Set synchronous_commit, each node's membership in the replication quorum, and number_sync_standbys.

        The monitor rejects a number that the quorum cannot meet. So nodes join the quorum before the number is raised,
        and leave it after the number is lowered.
        """
        for node in self.nodes:
            if query_role_or_none(node) is not None:
                node.configure({"synchronous_commit": level})

        def set_replication_quorum() -> None:
            for name, in_quorum in quorum.items():
                query = "SELECT pgautofailover.set_node_replication_quorum(%s, %s, %s)"
                self.monitor.query_value(query, FORMATION, name, in_quorum)

        def set_number_sync_standbys() -> None:
            query = "SELECT pgautofailover.set_formation_number_sync_standbys(%s, %s)"
            self.monitor.query_value(query, FORMATION, number)

        steps = [set_replication_quorum, set_number_sync_standbys]
        for step in steps if any(quorum.values()) else steps[::-1]:
            self._wait_for_stable_primary(deadline)
            step()
        self._wait_for_stable_primary(deadline)

    def _wait_for_stable_primary(self, deadline: float) -> str:
        """Wait until the primary has reached its goal state, and return its name.

        Until then the monitor rejects further changes.
        """

        def find_stable_primary() -> str | None:
            rows = self.monitor.query_nodes()
            return next((row["name"] for row in rows if row["reported"] == row["goal"] in _STABLE_PRIMARY_STATES), None)

        left_s = max(0.0, deadline - time.monotonic())
        return wait_until(find_stable_primary, left_s, "the primary to reach its goal state", interval_s=0.05)

    def _is_healthy(self, rows: Sequence[Mapping[str, Any]]) -> bool:
        """Return whether both the monitor and the servers report a healthy cluster.

        A node's report to the monitor must be recent, because its server may have been killed since.
        """
        if not all(row["is_running"] and time.time() - row["last_report_s"] < _MAX_REPORT_AGE_S for row in rows):
            return False
        primaries = [row["name"] for row in rows if row["reported"] == row["goal"] in _STABLE_PRIMARY_STATES]
        replicas = [row["slot"] for row in rows if row["reported"] == row["goal"] == "secondary"]
        if len(primaries) != 1 or len(replicas) != len(self.nodes) - 1:
            return False
        with contextlib.suppress(ClusterError):
            primary = self.primary()
            return primary.name == primaries[0] and query_streaming_replicas(primary).issuperset(replicas)
        return False


def _get_keeper_server(node: Node) -> KeeperManagedServer:
    assert isinstance(node.control, KeeperManagedServer)
    return node.control


def _is_primary(row: Mapping[str, Any]) -> bool:
    """Return whether a node is a writable primary in both its reported state and its goal state."""
    return row["reported"] in _WRITABLE_STATES and row["goal"] in _WRITABLE_STATES

"""A cluster under Patroni, queried and controlled through the REST API of any node that responds.

Failover phases are parsed from the logs of Patroni and PostgreSQL, both in UTC. Patroni logs that it starts a
promotion, but notices the result only in its next HA loop. The time at which the server accepts writes therefore comes
from PostgreSQL's log.
"""

import re
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from http import HTTPStatus
from typing import Any

from labkit._internal import names
from labkit._internal.remedies import make_text_remedy
from labkit._internal.sync_replication_setting import StandbySelectionMode, SyncCommitLevel, SyncReplicationSetting
from labkit.clusters import sql
from labkit.clusters.capabilities import StopMode
from labkit.clusters.cluster import Cluster
from labkit.clusters.logs.server_log import parse_log_entries
from labkit.clusters.node import query_role_or_none
from labkit.clusters.providers.embedded.server import EmbeddedServer, get_embedded_server
from labkit.clusters.relays import port_owner
from labkit.clusters.relays.control import Relays
from labkit.clusters.replication import sync_replication
from labkit.clusters.system import server_account
from labkit.clusters.system.background_agents import BackgroundAgent
from labkit.clusters.system.local_ports import HOST
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, WaitTimeout
from labkit.managers.managed_cluster import (
    ClusterMember,
    FailoverLogEntry,
    ManagedCluster,
    parse_timestamped_lines,
    read_log_lines,
)
from labkit.managers.patroni import configuration
from labkit.managers.patroni.http import HttpStatusError, NoHttpResponse, request_json

_CONFIGURE_TIMEOUT_S = 30.0
_START_TIMEOUT_S = 60.0
_LEADER_ROLES = ("leader", "standby_leader", "promoted")
"""The roles of the member that holds the leader lock. Patroni 5 reports `promoted` until it sees the promotion end."""

_LOCK_OWNER = re.compile(r"INFO: Lock owner: (\S+); I am (\S+)")
_LEADER_RACE = ("INFO: Got response from ", "WARNING: Request failed to ")
"""The starts of the lines that Patroni logs when it finds no leader, and asks the other members for their state."""
_ELECTION_WON = ("INFO: promoted self to leader ", "INFO: acquired session lock as a leader")
_DCS_LOST = "INFO: demoting self because DCS is not accessible"
_NOT_RUNNING = "WARNING: Postgresql is not running."
_ACCEPTS_WRITES = "database system is ready to accept connections"


def parse_patroni_log(node: str, lines: Iterable[str]) -> Iterator[FailoverLogEntry]:
    """Yield the entries of a Patroni log that report a detected failure (`detected`) or a new leader (`elected`).

    A failure is `detected` if this node was primary and its server has exited, if it has lost the connection to etcd,
    or if it finds no leader.
    """
    stopped: tuple[float, str] | None = None
    in_leader_race = False
    for at_s, text in parse_timestamped_lines(lines):
        owner = _LOCK_OWNER.match(text)
        if text.startswith(_NOT_RUNNING):
            stopped = at_s, text
        elif owner and stopped:
            if owner[1] == owner[2]:  # this node holds the leader lock, so the stopped server was the primary
                yield _make_failover_log_entry(*stopped, node, "detected")
            stopped = None
        elif text.startswith(_LEADER_RACE) and not in_leader_race:
            in_leader_race = True
            yield _make_failover_log_entry(at_s, text, node, "detected")
        elif text.startswith(_DCS_LOST):
            yield _make_failover_log_entry(at_s, text, node, "detected")
        elif text.startswith(_ELECTION_WON):
            yield _make_failover_log_entry(at_s, text, node, "elected")
        if (owner and owner[1] != "None") or text.startswith("INFO: no action."):
            in_leader_race = False


def parse_postgres_log(node: str, lines: Iterable[str]) -> Iterator[FailoverLogEntry]:
    """Yield a `promoted` entry whenever the server starts to accept writes, after a promotion or a restart in place."""
    for at_s, text in parse_timestamped_lines(lines):
        if any(message == _ACCEPTS_WRITES for _, message in parse_log_entries(text)):
            yield _make_failover_log_entry(at_s, text, node, "promoted")


def _make_failover_log_entry(at_s: float, text: str, node: str, phase: names.FailoverPhase) -> FailoverLogEntry:
    return FailoverLogEntry(at_s, node, phase, text.partition(": {")[0])  # drop any JSON that ends the line


class PatroniCluster(ManagedCluster):
    """A cluster that Patroni runs. `cluster` comes from the embedded provider; `rest` maps nodes to REST API ports."""

    manager = "patroni"

    def __init__(
        self,
        cluster: Cluster,
        rest: Mapping[str, int],
        stores: Iterable[BackgroundAgent],
        links: Relays | None,
        password: str,
    ) -> None:
        agents = {
            node.name: BackgroundAgent("patroni", get_embedded_server(node).state.folder) for node in cluster.nodes
        }
        super().__init__(cluster, agents, list(stores), links)
        self.rest, self._auth = dict(rest), (configuration.REST_USER, password)
        for node in self.nodes:
            node.control = PatroniServer(get_embedded_server(node), agents[node.name])

    # --- status -----------------------------------------------------------------------------------------------------

    def members(self) -> list[ClusterMember]:
        """Return Patroni's view of the nodes, in node order. Raises ClusterError if no agent can read it from etcd."""
        by_name = {member["name"]: member for member in self._get_members()}
        return [
            ClusterMember(
                node=node.name,
                role="primary" if _is_leader(by_name[node.name]) else "replica",
                state=by_name[node.name]["state"],
                timeline=by_name[node.name].get("timeline"),
                lag_bytes=lag if isinstance(lag := by_name[node.name].get("lag"), int) else None,
            )
            for node in self.nodes
            if node.name in by_name
        ]

    def _parse_failover_logs(self) -> list[FailoverLogEntry]:
        entries: list[FailoverLogEntry] = []
        for name, agent in self.agents.items():
            entries += parse_patroni_log(name, read_log_lines(agent.log_file))
            entries += parse_postgres_log(name, read_log_lines(get_embedded_server(self.node(name)).state.log_file))
        return sorted(entries, key=lambda entry: entry.at_s)

    def _read_log_tail(self) -> str:
        return "\n".join(f"{name}: {agent.log_tail(5)}" for name, agent in self.agents.items())

    def _check_agents_running(self, nodes: Sequence[str]) -> None:
        for node in nodes:
            if not self.agents[node].running():
                raise ClusterError("its Patroni has exited", node=node, log_tail=self.agents[node].log_tail())

    def _describe_health_problem(self) -> str:
        try:
            members, config, primary = self._get_members(), self._get_from_rest_api("/config"), self.primary()
            with primary._own_session() as connection:
                rows, timeline = sql.read_pg_stat_replication(connection), sql.read_newest_timeline(connection)
        except ClusterError as error:
            return error.reason
        streaming = [row["application_name"] for row in rows if row["state"] == "streaming"]
        return find_health_problem(
            members, config, [node.name for node in self.nodes], primary.name, streaming, timeline
        )

    # --- commands ---------------------------------------------------------------------------------------------------

    def _switch_over(self, to: str, deadline_s: float) -> str:
        """POST /switchover with `to` as the candidate, or let Patroni choose. Return the new primary's name.

        Raises ClusterError with Patroni's message if it refuses, and WaitTimeout if it takes too long.
        """
        if to:
            self.node(to)
        old = self.leader()
        if old is None:
            raise ClusterError(
                f"Patroni has no leader in cluster {self.name}", remedy=make_text_remedy("wait for an election")
            )
        deadline = time.monotonic() + deadline_s
        request = {"leader": old, **({"candidate": to} if to else {})}
        self._send_rest_request("/switchover", request, timeout_s=deadline_s)

        def find_new_primary() -> str | None:
            new = self.leader()
            return new if new and new != old and query_role_or_none(self.node(new)) == "primary" else None

        return wait_until(find_new_primary, max(0.0, deadline - time.monotonic()), "the new primary", interval_s=0.05)

    def set_timings(self, timings: Mapping[str, int]) -> None:
        """Change the timings of every Patroni agent, with immediate effect. Raises ClusterError."""
        # Send the PATCH to every agent, so that each runs its HA loop at once and loads the new timings. An agent does
        # so even if another agent has already stored the same values.
        for node in self.rest:
            self._patch_config(timings, node)

    def start_agent(self, node: str) -> None:
        """Restart a node's killed Patroni, which then decides whether and how to start the server."""
        self.agents[node].relaunch()

    def synchronous(
        self,
        mode: StandbySelectionMode | str = "ANY",
        k: int = 1,
        level: SyncCommitLevel = "on",
        deadline_s: float = 60.0,
        *,
        wait: bool = True,
    ) -> dict[str, str]:
        """Make commits wait for `FIRST k` or `ANY k` replicas, or for none (`off`). `level` is synchronous_commit.

        This changes Patroni's dynamic configuration, because only Patroni may write synchronous_standby_names. It also
        sets synchronous_mode_strict, without which commits stop waiting whenever no replica is synchronous.

        Waits until the change has taken full effect, so that Patroni would promote only a replica that has every
        synchronous commit. Returns each replica's sync_state from pg_stat_replication. Raises BadInput if k exceeds the
        number of running replicas, and ClusterError if a request fails. After a timeout, restores the previous settings
        and raises WaitTimeout.

        With `wait=False`, returns an empty dict as soon as Patroni accepts the change, even if too few replicas are
        running.
        """
        wanted = SyncReplicationSetting.from_arguments(mode, k, level)
        if not wait:
            wanted.check_satisfiable(len(self.nodes) - 1)
            self._patch_config(configuration.build_sync_config(wanted))
            return {}
        primary = self.primary()
        others = [node for node in self.nodes if node is not primary]
        running = [node.name for node in others if query_role_or_none(node) is not None]
        sync_replication.check_enough_replicas(wanted, others, running)
        before, change = self._get_from_rest_api("/config"), configuration.build_sync_config(wanted)
        self._patch_config(change)
        sync_states: dict[str, str] = {}

        def is_applied() -> bool:
            nonlocal sync_states
            with primary._own_session() as connection:
                sync_states = {
                    row["application_name"]: row["sync_state"] for row in sql.read_pg_stat_replication(connection)
                }
                current_level = sql.read_settings(connection, ["synchronous_commit"])["synchronous_commit"]
            chosen = sorted(name for name, sync_state in sync_states.items() if sync_state in ("sync", "quorum"))
            members = self._get_members()
            return (
                current_level == level
                and chosen == _list_sync_standbys(members)
                and _has_expected_sync_standbys(members, change, running)
            )

        try:
            wait_until(is_applied, deadline_s, f"Patroni to make commits wait for {wanted}", primary, interval_s=0.1)
        except WaitTimeout as error:
            self._send_rest_request("/config", before, method="PUT")
            error.reason += "; the previous settings were restored"
            raise
        return sync_states

    # --- the REST API -------------------------------------------------------------------------------------------------

    def _get_members(self) -> list[dict[str, Any]]:
        members: list[dict[str, Any]] = self._get_from_rest_api("/cluster")["members"]
        return members

    def _get_from_rest_api(self, path: str) -> Any:
        """GET `path` from the first agent that responds, and try that agent first next time. Raises ClusterError."""
        failures = []
        for node, port in list(self.rest.items()):
            try:
                response = request_json(port, path)
            except (HttpStatusError, NoHttpResponse) as error:
                # An error status means that this agent cannot reach etcd.
                failures.append(f"{node}: {error}")
                continue
            if not isinstance(response, dict):  # the agent exited in the middle of its response
                failures.append(f"{node}: incomplete response")
                continue
            self.rest = {node: port, **self.rest}
            return response
        raise ClusterError(
            f"Patroni does not respond ({'; '.join(failures)})", remedy=self._make_remedy("up", "starts it")
        )

    def _patch_config(self, changes: Mapping[str, Any], node: str = "") -> None:
        """Send PATCH /config to the Patroni of `node` (by default the leader), which applies the change at once."""

        def try_patch_config() -> bool:
            try:
                self._send_rest_request("/config", changes, method="PATCH", node=node)
            except ClusterError as error:
                if isinstance(error.__cause__, HttpStatusError) and error.__cause__.status == HTTPStatus.CONFLICT:
                    return False  # this agent has not yet seen a change made through another agent
                raise
            return True

        wait_until(try_patch_config, _CONFIGURE_TIMEOUT_S, "Patroni to accept its new configuration", interval_s=0.05)

    def _send_rest_request(
        self, path: str, content: object, *, node: str = "", method: str = "POST", timeout_s: float = 10.0
    ) -> None:
        """Send an authenticated request to the Patroni of `node`, by default the leader. Raises ClusterError."""
        target = node or self.leader() or next(iter(self.rest))
        # Never send the password to the port of a Patroni that has exited: any user could be listening there now.
        self._check_agents_running([target])
        if port_owner.is_port_owned_by_other_user(
            (HOST, self.rest[target]), server_account.choose_server_account().uid
        ):
            raise ClusterError(
                f"another user listens on port {self.rest[target]}, this node's Patroni port", node=target
            )
        try:
            request_json(self.rest[target], path, content, method=method, auth=self._auth, timeout_s=timeout_s)
        except HttpStatusError as error:
            log_tail = self.agents[target].log_tail(12)  # the HTTP response may omit the reason
            raise ClusterError(f"Patroni refuses: {error.body}", node=target, log_tail=log_tail) from error
        except NoHttpResponse as error:
            raise ClusterError(f"Patroni does not respond: {error}", node=target) from error


class PatroniServer(EmbeddedServer):
    """An embedded server that is started and stopped through its Patroni agent. Metrics and faults work as usual."""

    def __init__(self, server: EmbeddedServer, agent: BackgroundAgent) -> None:
        super().__init__(server.state, server.binaries, server.account, server.settings)
        self.agent = agent

    def start(self) -> None:
        """Start or resume Patroni, and wait until it has started the server in the role that it chooses.

        Raises ClusterError, or WaitTimeout if no server process appears in time.
        """
        self.agent.resume()
        if self.running():
            super().start()
        self.agent.relaunch()
        wait_until(self.running, _START_TIMEOUT_S, "Patroni to start the server", _NodeStubForTimeoutError(self))

    def stop(self, mode: StopMode = "fast") -> None:
        """Kill Patroni, which would otherwise restart the server, and then stop the server. Raises WaitTimeout."""
        self.agent.kill()
        super().stop(mode)

    def _build_config_arguments(self) -> list[str]:
        """Return arguments that select the postgresql.conf that Patroni writes, which includes labkit's settings."""
        return ["-D", self.data_directory_path]


class _NodeStubForTimeoutError:
    """A stand-in for a Node, so that a timeout error of `wait_until` names the server and shows its log."""

    def __init__(self, control: PatroniServer) -> None:
        self.name, self.control = control.state.name, control


def _is_leader(member: Mapping[str, Any]) -> bool:
    return member["role"] in _LEADER_ROLES


def _list_sync_standbys(members: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the replicas that Patroni considers synchronous. If there are any, only they can be promoted."""
    return sorted(member["name"] for member in members if member["role"] in ("sync_standby", "quorum_standby"))


def _has_expected_sync_standbys(
    members: Sequence[Mapping[str, Any]], config: Mapping[str, Any], running: Collection[str]
) -> bool:
    """Return whether as many running replicas are synchronous as Patroni's configuration requires.

    The required number is synchronous_node_count. In `quorum` mode, it is the number of promotable replicas if that is
    higher.
    """
    mode, k = config.get("synchronous_mode"), int(config.get("synchronous_node_count") or 1)
    promotable = [
        m["name"] for m in members if m["name"] in running and m.get("tags", {}).get("failover_priority") != 0
    ]
    expected = {"quorum": max(k, len(promotable))}.get(str(mode), k) if mode else 0
    return len(_list_sync_standbys(members)) == expected


def find_health_problem(
    members: Sequence[Mapping[str, Any]],
    config: Mapping[str, Any],
    nodes: Collection[str],
    primary: str,
    streaming: Collection[str],
    timeline: int,
) -> str:
    """Return why a Patroni cluster is not healthy, as a clause for an error message; empty if it is healthy.

    `members` comes from GET /cluster and `config` from GET /config. `primary`, `streaming` and `timeline` come from the
    servers themselves, because Patroni's view may be one loop_wait old.
    """
    leaders = [member["name"] for member in members if _is_leader(member)]
    if absent := set(nodes) - {member["name"] for member in members}:
        return f"Patroni does not know {', '.join(sorted(absent))}"
    if leaders != [primary]:
        return f"{primary} is primary, Patroni's leader is {', '.join(leaders) or 'none'}"
    if missing := set(nodes) - set(streaming) - {primary}:
        return f"{', '.join(sorted(missing))} does not stream from {primary}"
    for member in members:
        state, member_timeline = member["state"], member.get("timeline")
        if (state, member_timeline) != ("running" if member["name"] == primary else "streaming", timeline):
            return f"Patroni reports {member['name']}: {state}, timeline {member_timeline} (of {timeline})"
    if not _has_expected_sync_standbys(members, config, streaming):
        return f"the synchronous replicas are currently: {', '.join(_list_sync_standbys(members)) or 'none'}"
    return ""

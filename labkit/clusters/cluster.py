"""The Cluster class: a primary and its replicas, with operations for replication, network faults and failover."""

from __future__ import annotations

import contextlib
import copy
import numbers
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from labkit._internal import interrupts
from labkit._internal.lsn import parse_lsn
from labkit._internal.notices import log
from labkit._internal.operation_fields import OperationFields
from labkit._internal.remedies import Remedy, RemedyArgument, RemedyVerb, make_text_remedy
from labkit._internal.sync_replication_setting import StandbySelectionMode, SyncCommitLevel, SyncReplicationSetting
from labkit.clusters import cpu_limits, sql
from labkit.clusters.capabilities import SupportsNetworkFaults
from labkit.clusters.node import Node, query_role_or_none
from labkit.clusters.operation_events import announce_operation, mark_effect
from labkit.clusters.operations import Operation
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS, ProviderName
from labkit.clusters.queries import connection_reuse
from labkit.clusters.replication import (
    archiving,
    catchup_wait,
    pending_sync_config,
    replica_diagnosis,
    replica_isolation,
    replica_lag,
    streaming_wait,
    subscriptions,
    sync_replication,
)
from labkit.clusters.sql import Connection, Role
from labkit.errors import BadInput, ClusterError

if TYPE_CHECKING:
    import pandas as pd


@dataclass(frozen=True)
class ReplicaLag:
    """How far a replica's replay is behind the primary; None where it is unknown.

    `lag_s` is replay_lag from the primary's pg_stat_replication, or 0 for a replica that has replayed everything.
    For a replica that is cascaded, partitioned, frozen or down, it is the age of the oldest commit that the replica
    lacks. The same holds for a logical subscriber, whose lag is that of its slowest subscription.

    `state` comes from pg_stat_replication, on the upstream node in the case of a cascading replica. It is
    `disconnected` if the replica is connected to no node, and `unknown` if an attached replica reports no state.
    While a subscriber's initial table copy runs or keeps failing, its state is `copying` and its lag is unknown.
    A replica that has replayed WAL which the primary never had is `diverged`, and its lag is None.
    """

    name: str
    lag_bytes: int | None
    lag_s: float | None
    state: str
    sync_state: str | None


class Cluster:
    """A primary and its replicas, from `labkit.up()`. Roles are queried from the servers on every call.

    Operations take a node or its name. They return once the change is in effect, and raise ClusterError if it cannot be
    made. A running load test records each operation as an event.

    Attributes:
        name: the name to pass to `labkit.up` and `labkit.down`.
        provider: the name of the provider that supplies the servers.
        nodes: all servers in order, pg1 first, whichever role they have now.
        version: the PostgreSQL version.
        binaries: the folder or Docker image that has PostgreSQL's programs.
        lost_commits: how many commits the last `failover` lost; None if they could not be counted. Under synchronous
            replication, a number above 0 is an upper bound.
        unreplicated_commits: all commits of the old primary that the new one lacks, including those that should still
            have been waiting for a synchronous replica; None if they were not counted.
    """

    def __init__(
        self,
        name: str,
        provider: ProviderName,
        nodes: list[Node],
        *,
        binaries: str,
        version: str,
        network: SupportsNetworkFaults | None = None,
    ) -> None:
        self.name, self.provider, self.nodes = name, provider, nodes
        self.binaries, self.version, self._network = binaries, version, network
        self.lost_commits: int | None = 0
        self.unreplicated_commits: int | None = 0
        for node in nodes:
            if len(nodes) > len(node._cluster_nodes):  # A view from `_without` shares its nodes with the full cluster.
                node._cluster_nodes = nodes

    @property
    def _stopped_error(self) -> ClusterError:
        """The error to report when no server is running. It is returned, not raised."""
        return ClusterError("stopped", remedy=self._make_remedy("up", "starts it"))

    def _make_remedy(self, verb: RemedyVerb, effect: str = "", **arguments: RemedyArgument) -> Remedy:
        """Return a Remedy that suggests the labkit command `verb`, such as "up", on this cluster."""
        return Remedy(verb, effect, **arguments, name=self.name, provider=self.provider)

    def _check_may_be_changed(self, verb: Operation) -> None:
        """Raise ClusterError if the servers are attached. `verb` is the requested operation."""

    def __repr__(self) -> str:
        return f"Cluster({self.name!r}, {self.provider!r}, {self.nodes!r})"

    def node(self, name: str | Node) -> Node:
        """Return the node of that name. Raises ClusterError if there is none, BadInput for another cluster's node."""
        if isinstance(name, Node):
            name._check_not_removed()
            if (name.name, name.host, name.port) not in {(node.name, node.host, node.port) for node in self.nodes}:
                raise BadInput(f"node: {name!r} is not a node of cluster {self.name}")
            name = name.name
        for node in self.nodes:
            if node.name == name:
                return node
        raise ClusterError(f"cluster {self.name} has no node {name}; there are {', '.join(n.name for n in self.nodes)}")

    def _without(self, name: str) -> Cluster:
        """Return a view of this cluster without the node `name`."""
        others = [node for node in self.nodes if node.name != name]
        return Cluster(self.name, self.provider, others, binaries=self.binaries, version=self.version)

    @property
    def _member_nodes(self) -> list[Node]:
        """The nodes that take part in physical replication: all but the standalone ones."""
        return [node for node in self.nodes if not node.is_standalone]

    def _without_standalone_nodes(self) -> Cluster:
        """Return a view of this cluster that has only its members, or the cluster itself if all nodes are members."""
        for node in self.nodes:
            node._update_membership()
        if len(members := self._member_nodes) == len(self.nodes):
            return self
        view = copy.copy(self)
        view.nodes = members
        return view

    def _find_rebuild_source(self, name: str) -> Node:
        """Return the primary from which to take the base backup for rebuilding the node `name`.

        Raises ClusterError if no other node is a primary.
        """
        target, others = self.node(name), self._without(name)
        primaries = [node for node, role in others.roles().items() if role == "primary"]
        if primaries:
            return self.node(primaries[0]) if len(primaries) == 1 else others.primary()
        if query_role_or_none(target) == "primary":
            remedy = make_text_remedy("promote another node first")
            raise ClusterError("the node cannot become a replica: it is the primary itself", node=name, remedy=remedy)
        remedy = self._make_remedy("failover", "promotes one", old="NODE")
        raise ClusterError("the node cannot become a replica: no other node is primary", node=name, remedy=remedy)

    def roles(self) -> dict[str, Role | None]:
        """Return node name -> role as each server reports it, or None if it is unresponsive. Skip standalone nodes."""
        return {node.name: query_role_or_none(node) for node in self._without_standalone_nodes().nodes}

    def primary(self) -> Node:
        """Return the node that is not in recovery. Raises ClusterError if there is none, or more than one."""
        roles = self.roles()
        primaries = [node for node in self._member_nodes if roles[node.name] == "primary"]
        if len(primaries) == 1:
            return primaries[0]
        role_list = ", ".join(f"{name} {role or 'does not respond'}" for name, role in roles.items())
        if not primaries:
            old = {"old": "NODE"} if list(roles.values()).count(None) > 1 else {}
            remedies = [self._make_remedy("up", "starts the stopped nodes")] if None in roles.values() else []
            remedies.append(self._make_remedy("failover", "promotes a replica", **old))
            raise ClusterError(f"cluster {self.name} has no primary ({role_list})", remedy=remedies)
        raise ClusterError(
            f"cluster {self.name} has more than one primary ({role_list})",
            remedy=[
                self._make_remedy("status", "counts the commits unique to each primary"),
                self._make_remedy("rejoin", "makes NODE a replica and discards its own commits", node="NODE"),
            ],
        )

    def replicas(self) -> list[Node]:
        """Return the nodes that respond and are in recovery, in order."""
        roles = self.roles()
        return [node for node in self._member_nodes if roles[node.name] == "replica"]

    def replication_setup(self, *, defaults: bool = True) -> pd.DataFrame:
        """Return a DataFrame that shows how the cluster replicates, with a column for each node.

            cluster.replication_setup().loc["synchronous_standby_names"]

        The rows are role, upstream, the replication settings, the physical slots and pg_hba.conf's replication lines.
        Passwords are masked. An unresponsive node, and a value that the login may not read, are marked as such.
        `defaults=False` omits libpq's defaults in primary_conninfo, and the optional features that no node uses.
        """
        from labkit.clusters.replication.replication_setup import tabulate_replication_setup  # loads pandas

        return tabulate_replication_setup(self.nodes, defaults=defaults)

    @connection_reuse.reuse_connections()
    def _read_pg_stat_replication(self) -> list[dict[str, Any]]:
        """Return the primary's pg_stat_replication, one dict per connected replica. Raises ClusterError."""
        with self.primary()._own_session() as connection:
            return sql.read_pg_stat_replication(connection)

    @connection_reuse.reuse_connections()
    def lag(self) -> list[ReplicaLag]:
        """Return how far each replica and logical subscriber is behind the primary, in order. Raises ClusterError.

        Each entry has `name`, `lag_bytes`, `lag_s`, `state` and `sync_state`.
        The nodes are followed by the primary's logical slots that no node uses, each named `slot NAME`.
        """
        primary, members = self.primary(), self._member_nodes
        with primary._own_session() as connection:
            direct = replica_lag.match_replication_rows(members, sql.read_pg_stat_replication(connection))
            written_lsn = sql.read_wal_position(connection).written or 0
        replicas = [node for node in members if node is not primary]

        # Query the replicas themselves only if the primary's pg_stat_replication does not show that all of them follow.
        unverified = [node for node in replicas if not replica_lag.is_following(direct.get(node.name))]
        responsive = self.replicas() if unverified else []
        diverged = replica_lag.find_diverged_replicas(primary, [node for node in unverified if node in responsive])
        for name, row in direct.items():
            is_ahead_of_primary = (row["replay_lag_bytes"] or 0) < 0
            if is_ahead_of_primary:
                diverged.append(self.node(name))
        responsive = [node for node in responsive if node not in diverged]
        cascaded = replica_lag.read_cascaded_rows(members, responsive, direct)

        lags = {}
        for node in replicas:
            if node in diverged:
                sync_state = direct.get(node.name, {}).get("sync_state")
                lags[node.name] = ReplicaLag(node.name, None, None, "diverged", sync_state)
            elif node.name in direct:
                lags[node.name] = _measure_direct_standby(primary, node, direct[node.name])
            else:
                cascaded_row = cascaded.get(node.name)
                lags[node.name] = _measure_indirect_replica(primary, written_lsn, node, cascaded_row, responsive)
        lags |= _measure_subscribers(primary, written_lsn, self.nodes)
        node_lags = [lags.pop(node.name) for node in self.nodes if node.name in lags]
        return [*node_lags, *lags.values()]

    @connection_reuse.reuse_connections()
    def synchronous(
        self,
        mode: StandbySelectionMode | str = "ANY",
        k: int = 1,
        level: SyncCommitLevel = "on",
        deadline_s: float = 15.0,
        *,
        wait: bool = True,
    ) -> dict[str, str]:
        """Make commits wait for `FIRST k` or `ANY k` replicas, or for none (`off`); `level` is synchronous_commit.

            cluster.synchronous("ANY", 1)  # or "ANY 1", as the experiments write it

        Sets synchronous_standby_names and reloads every running node. A node that is down gets the new setting
        when it rejoins. Waits until earlier commits have reached k replicas too, then returns each replica's
        sync_state from pg_stat_replication. A cascaded replica cannot acknowledge commits, and stays `async`. Raises
        BadInput if k exceeds the number of streaming direct standbys, and ClusterError if a server fails. On a
        timeout, it restores the previous settings and raises WaitTimeout.

        With `wait=False`, it returns {} at once and applies the setting even if too few replicas are running. Commits
        then hang.
        """
        wanted = SyncReplicationSetting.from_arguments(mode, k, level)
        if not PROVIDER_DECLARATIONS[self.provider].owns_servers:
            self._check_may_be_changed(Operation.CONFIGURE)
        cluster = self._without_standalone_nodes()
        with self._operation("synchronous", mode=str(wanted)):
            if not wait:
                changed = sync_replication.apply_sync_setting_without_waiting(cluster.nodes, wanted)
                pending_sync_config.record_pending_setting(cluster, wanted, applied_on=changed)
                return {}
            primary = self.primary()
            unreachable = cluster._nodes_partitioned_from(primary)
            states = sync_replication.apply_sync_setting(cluster.nodes, primary, wanted, deadline_s, unreachable)
            pending_sync_config.record_pending_setting(cluster, wanted, applied_on={primary.name, *states})
            return states

    @connection_reuse.reuse_connections()
    def wait_streaming(
        self, deadline_s: float = 60.0, *, skip_delayed: bool = False, fail_on_exit: bool = False
    ) -> None:
        """Wait until every replica streams steadily from the primary, directly or through other replicas.

        After a restart, a replica with a recovery_min_apply_delay streams only once it has replayed the WAL that it
        already has. With `skip_delayed`, such a replica is skipped with a warning if its delay is too long to wait for,
        and so are a disconnected replica and the replicas that stream from a skipped one.

        Raises WaitTimeout, or ClusterError if a node can never stream or, with `fail_on_exit`, is not running.
        """
        streaming_wait.wait_streaming(self, deadline_s, skip_delayed=skip_delayed, fail_on_exit=fail_on_exit)

    @connection_reuse.reuse_connections()
    def _find_non_replicating_nodes(self) -> dict[str, ClusterError]:
        """Find the nodes that are not configured or not able to replicate from the primary, such as an old primary.

        A cascade counts as replicating. Stopped nodes are checked too. Return a dict that maps each such node's name to
        a ClusterError with the reason and a remedy. The dict is empty unless the cluster has exactly one primary.
        """
        return replica_diagnosis.find_non_replicating_nodes(self)

    @connection_reuse.reuse_connections()
    def _find_paused_replicas(self, nodes: Iterable[Node] | None = None) -> dict[str, ClusterError]:
        """Map the name of each replica whose WAL replay is paused to a ClusterError with the cause and a remedy.

        `nodes` are the nodes to check; the default is all. Unresponsive and standalone nodes are skipped.
        """
        return replica_diagnosis.find_paused_replicas(self, self.nodes if nodes is None else nodes)

    @connection_reuse.reuse_connections()
    def _find_paused_or_delayed_replicas(self, nodes: Iterable[Node] | None = None) -> dict[str, ClusterError]:
        """Return `_find_paused_replicas`, plus the replicas with a recovery_min_apply_delay of more than 5 s."""
        members = [node for node in (self.nodes if nodes is None else nodes) if not node.is_standalone]
        replicas = [node for node in members if query_role_or_none(node) == "replica"]
        return replica_diagnosis.find_delayed_replicas(replicas) | self._find_paused_replicas(replicas)

    @connection_reuse.reuse_connections()
    def wait_for_catchup(self, deadline_s: float = 60.0) -> None:
        """Wait until the replicas have replayed all commits so far. Skip replicas that are down or partitioned.

        A replica that is disconnected, or streams from a skipped one, is skipped with a warning. If a replica's replay
        is paused or delayed, the cause is logged after 2 s.
        Raises WaitTimeout, early if a replica has diverged; ClusterError if the primary is partitioned.

        Logical subscribers are not awaited. One whose initial table copy has not finished gets a warning.
        """
        catchup_wait.wait_for_replicas(self, deadline_s, skip=(), fail_early=False)
        for cause in subscriptions.find_unfinished_copies(self.nodes).values():
            log.warning("not waiting for a subscriber. %s", cause)

    @connection_reuse.reuse_connections()
    def _wait_for_undelayed_replicas(self, deadline_s: float = 60.0, required: Collection[str] = ()) -> None:
        """Wait as `wait_for_catchup` does, but skip `_find_paused_or_delayed_replicas`, with a warning for each.

        The replicas named in `required` are never skipped. If one of them is paused, or delayed beyond the deadline,
        WaitTimeout is raised after 2 s.
        """
        skipped = {
            name: cause for name, cause in self._find_paused_or_delayed_replicas().items() if name not in required
        }
        for cause in skipped.values():
            log.warning("not waiting for a replica, which may lack the new data. %s", cause)
        catchup_wait.wait_for_replicas(self, deadline_s, skipped, fail_early=True, required=required)

    def _check_catches_up(self, node: Node, connection: Connection, target: int, deadline_s: float) -> None:
        """Let subclasses raise ClusterError if `node` can never catch up. The default does nothing."""

    # --- nodes built by hand ----------------------------------------------------------------------------------------
    # The methods below import the embedded provider themselves, because that package imports this module.

    def add_node(self, name: str, *, initdb: bool = False) -> Node:
        """Add a stopped node with a port and an empty data directory, or return the node that was added as `name`.

            node = cluster.add_node("pg4")  # fill it with node.run("pg_basebackup", …), then node.start()

        With `initdb=True`, the node is a new, running server with labkit's roles and database. An added node is
        standalone until it streams from the cluster; from then on it is a replica like the others. Needs embedded
        servers without an HA manager. Raises BadInput, ClusterError.
        """
        from labkit.clusters.providers.embedded import added_nodes

        return added_nodes.add_node(self, name, initdb=initdb)

    def remove_node(self, node: Node | str) -> None:
        """Stop a node, delete its data and its replication slots, and take it out of synchronous_standby_names.

        Raises Declined, with nothing changed, if it is the primary, a replica streams from it, or commits would hang.
        """
        from labkit.clusters.providers.embedded import node_removal

        with self._operation("remove", str(getattr(node, "name", node))):
            node_removal.remove_node(self, node)

    def directory(self, name: str) -> Path:
        """Return a folder that all servers may write to, such as a WAL archive. It is deleted with the cluster."""
        from labkit.clusters.providers.embedded import added_nodes

        return added_nodes.ensure_directory(self, name)

    def wait_for_archive(self, deadline_s: float = 60.0) -> None:
        """Switch the primary's WAL segment, with pg_switch_wal(), and wait until it is archived.

        Raises ClusterError with the cause if archiving is off or archive_command fails, and WaitTimeout.
        """
        if not PROVIDER_DECLARATIONS[self.provider].owns_servers:
            self._check_may_be_changed(Operation.SWITCH_WAL)
        archiving.wait_for_archive(self.primary(), deadline_s)

    @interrupts.restoring_block
    def cpu_quota(self, cpus: float) -> Iterator[None]:
        """Give every node the same CPU quota during a with-block, as if each had a small machine of its own.

            with cluster.cpu_quota(0.25):
                run = labkit.load_test(cluster, "get-user", on="replicas")

        The earlier limits return afterwards, also after an error. Raises as `Node.limit_cpu` does.
        """
        with cpu_limits.keep_cpu_limits(self.nodes):
            for node in self.nodes:
                node.limit_cpu(cpus)
            yield

    def disconnect(self, replicas: Node | str | Iterable[Node | str]) -> contextlib.AbstractContextManager[None]:
        """Call `Node.disconnect` for replicas at the start of a with-block in which you kill the primary.

            with cluster.disconnect(cluster.replicas()):
                cluster.primary().kill()

        If the block fails, they are reconnected. Otherwise they stay disconnected until a failover or `reconnect()`.
        A replica that cannot be disconnected is stopped during the block if replication is asynchronous, and otherwise
        keeps streaming, with a warning.
        """
        listed = [replicas] if isinstance(replicas, Node | str) else replicas
        return replica_isolation.disconnect_replicas(self.primary(), [self.node(each) for each in listed])

    # --- the network between the nodes ------------------------------------------------------------------------------

    def delay(self, node: Node | str, delay_ms: float) -> None:
        """Delay the traffic between `node` and the other nodes by `delay_ms` in each direction; 0 ends the delay.

            cluster.delay("pg2", 25)  # a synchronous commit on pg2 now takes 50 ms more

        Clients are not delayed. Needs embedded servers. Raises BadInput unless `delay_ms` is between 0 and an hour,
        and ClusterError if a replica cannot switch to the relay, as during a recovery conflict.
        """
        if isinstance(delay_ms, bool) or not isinstance(delay_ms, numbers.Real) or not 0 <= float(delay_ms) <= 3.6e6:
            raise BadInput(f"delay_ms: {delay_ms!r} is out of range, it must be a number from 0 to 3,600,000")
        name = self.node(node).name
        with self._operation("delay", name, delay_ms=f"{delay_ms:g}"):
            self._require_network(Operation.DELAY).delay(name, float(delay_ms))

    def partition(self, node: Node | str) -> None:
        """Block all traffic between `node` and the other nodes, until `heal`.

            cluster.partition(cluster.replicas()[0])

        Clients still reach an embedded server. A Docker container leaves its network, so clients cannot reach it.
        """
        name = self.node(node).name
        with self._operation("partition", name):
            self._require_network(Operation.PARTITION).partition(name)

    def heal(self, node: Node | str | None = None) -> None:
        """End the network partition and delay of `node`, or of all nodes. Data in flight keeps its delay.

        For example, `cluster.heal("pg2")`. An embedded replica whose replay is paused or delayed stays so. If its
        connection has timed out, it must first replay the WAL that it has received, and labkit warns.
        """
        name = self._resolve_node_name(node)
        with self._operation("heal", *([name] if name else [])):
            self._require_network(Operation.HEAL).heal(name)

    def partitioned(self) -> set[str]:
        """Return the names of the nodes that `partition` has separated from the others."""
        return self._network.partitioned() if self._network else set()

    def _nodes_partitioned_from(self, primary: Node) -> set[str]:
        """Return the nodes that are partitioned from `primary`; pg_stat_replication may still list them."""
        partitioned = self.partitioned()
        return {
            node.name for node in self.nodes if node.name != primary.name and partitioned & {node.name, primary.name}
        }

    def _check_not_partitioned(self, node: Node, consequence: str) -> None:
        """Raise ClusterError if `node` is partitioned. `consequence` describes what the partition prevents."""
        if node.name in self.partitioned():
            remedy = make_text_remedy(f"`cluster.heal({node.name!r})` ends the partition")
            raise ClusterError(f"the node is partitioned, so {consequence}", node=node.name, remedy=remedy)

    def _require_network(self, verb: Operation) -> SupportsNetworkFaults:
        if self._network is None:
            self._check_may_be_changed(verb)
            raise ClusterError(f"cluster {self.name} cannot be {verb}: it has no relays between its nodes")
        return self._network

    # --- which node is primary --------------------------------------------------------------------------------------
    # The methods below import labkit.failover themselves, because that package imports this module.

    def failover(
        self,
        to: Node | str | None = None,
        *,
        accept_data_loss: bool = False,
        old: Node | str | None = None,
        fence: bool = True,
        on_promoted: Callable[[Node], None] | None = None,
    ) -> Node:
        """Replace a primary that is down, frozen or partitioned. Return the new one, which the other replicas follow.

            cluster.primary().kill()
            new = cluster.failover()

        `to` is the replica to promote; the default is the one with the most WAL. The old primary is fenced first: it is
        killed, and configured to restart as a replica. A replica that is down, frozen or partitioned follows the new
        primary only after you call `rejoin` for it. If you have already promoted a replica by hand, pass the old
        primary as `old`.

        Asynchronous commits may be lost, as in production: `lost_commits` counts them. Raises Refused, with nothing
        changed, if synchronous commits may be lost, another replica has more WAL than `to`, or more than 16 MiB of WAL
        would be lost. Pass `accept_data_loss=True` to promote anyway.

        If too few replicas remain, labkit lowers the number in synchronous_standby_names until `rejoin`, with a
        warning.

        With `fence=False` the old primary is left as it is. If it comes back, the cluster has two primaries until you
        call `rejoin` for one of them. If it is still running, it can keep committing, so `lost_commits` is None.
        `on_promoted` is called with the new primary as soon as it accepts writes, before replicas follow it.
        """
        from labkit.failover import Policy, entry_points

        self._check_may_be_changed(Operation.FAILOVER)
        successor, failed = self._resolve_node_name(to), self._resolve_node_name(old)
        policy = Policy(accept_data_loss=accept_data_loss, fences=fence)
        with self._operation("failover"):
            mark_effect()  # mark the beginning, not the signal of the first step that sends one
            return entry_points.fail_over(self, successor, failed, policy, on_promoted)

    def switchover(self, to: Node | str | None = None) -> Node:
        """Promote `to` (default: any replica) without data loss, and return it. The old primary becomes a replica.

            new = cluster.switchover("pg2")

        Connections to the old primary end. Commits stay synchronous throughout. Raises ClusterError, with nothing
        changed, if a node is frozen or partitioned, or if fewer replicas are streaming than synchronous replication
        requires.
        """
        from labkit.failover import entry_points

        self._check_may_be_changed(Operation.SWITCHOVER)
        with self._operation("switchover"):
            return entry_points.switch_over(self, self._resolve_node_name(to))

    def rejoin(self, node: Node | str) -> str:
        """Make `node` a replica of the primary again, whatever fault it suffered, and wait until it streams.

            cluster.rejoin(old)

        The node is healed, resumed, started or rewound as needed. Its commits that the primary lacks are discarded.
        Returns a description of the steps taken, with the number of discarded commits.
        """
        from labkit.failover import entry_points

        self._check_may_be_changed(Operation.REJOIN)
        target = self.node(node)
        with self._operation("rejoin", target.name):
            mark_effect()
            return entry_points.rejoin(self, target)

    def _resolve_node_name(self, node: Node | str | None) -> str:
        return "" if node is None or node == "" else self.node(node).name

    @contextlib.contextmanager
    def _operation(self, verb: str, *targets: str, **arguments: str | None) -> Iterator[None]:
        log.info("cluster %s: %s", self.name, OperationFields(verb, targets, arguments).describe())
        with self._operation_context(), announce_operation(self.nodes[0], verb, *targets, **arguments):
            yield

    def _operation_context(self) -> contextlib.AbstractContextManager[None]:
        """Return a context manager that wraps every operation, such as a failover. A hook for subclasses."""
        return contextlib.nullcontext()


def _measure_direct_standby(primary: Node, replica: Node, row: Mapping[str, Any]) -> ReplicaLag:
    """Return the lag of a replica that has `row` in the primary's pg_stat_replication."""
    lag_bytes = row["replay_lag_bytes"]
    if lag_bytes is None:
        lag_s = row["replay_lag_s"]
    elif lag_bytes > 0:
        lag_s = replica_lag.measure_connected_lag_s(primary, replica, row["replay_lag_s"])
    else:
        lag_s = 0.0
    return ReplicaLag(replica.name, lag_bytes, lag_s, row["state"], row["sync_state"])


def _measure_indirect_replica(
    primary: Node, written_lsn: int, replica: Node, row: Mapping[str, Any] | None, responsive: Collection[Node]
) -> ReplicaLag:
    """Return the lag of a cascaded or disconnected replica. `row` is from its upstream's pg_stat_replication."""
    lag: tuple[int | None, float | None]
    if row and row["replay_lsn"]:
        lag = replica_lag.measure_lag_at(primary, written_lsn, parse_lsn(row["replay_lsn"]), row["replay_lag_s"])
    elif _is_identifiable_in_pg_stat_replication(replica):
        lag = replica_lag.measure_disconnected_lag(primary, written_lsn, replica, responsive)
    else:
        lag = None, None
    if row:
        return ReplicaLag(replica.name, *lag, row["state"], row["sync_state"])
    return ReplicaLag(replica.name, *lag, "disconnected", None)


def _is_identifiable_in_pg_stat_replication(replica: Node) -> bool:
    return replica._application_name is not None or bool(replica._list_client_addresses())


def _measure_subscribers(primary: Node, written_lsn: int, nodes: Collection[Node]) -> dict[str, ReplicaLag]:
    """Return the lag of each logical subscriber's slowest slot. It is unknown until the initial table copy ends."""
    copying = subscriptions.find_unfinished_copies(nodes)
    lags = {}
    for name, slot in subscriptions.read_slowest_slots(primary, nodes).items():
        if name not in copying:
            lag = replica_lag.measure_lag_at(primary, written_lsn, slot.lsn, slot.replay_lag_s)
            lags[name] = ReplicaLag(name, *lag, slot.state, slot.sync_state)
        elif slot.state == "disconnected":
            lags[name] = ReplicaLag(name, None, None, "disconnected", slot.sync_state)
        else:
            lags[name] = ReplicaLag(name, None, None, "copying", slot.sync_state)
    return lags

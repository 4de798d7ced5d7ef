"""The cluster that `labkit.compose` returns: the nodes of a Compose project, and its other containers."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, NoReturn

from labkit._internal.notices import log, print_notice
from labkit._internal.numpy_values import unwrap_numpy
from labkit._internal.remedies import Remedy, RemedyArgument, RemedyVerb, make_text_remedy
from labkit._internal.sync_replication_setting import StandbySelectionMode, SyncCommitLevel, SyncReplicationSetting
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.operation_events import mark_effect
from labkit.clusters.operations import Operation
from labkit.clusters.providers.compose import (
    checks,
    failover_evidence,
    managers,
    primaries,
    replication,
    saved_settings,
    separate_servers,
)
from labkit.clusters.providers.compose.containers import ServiceContainer
from labkit.clusters.providers.compose.data_directory import ServerControlWithFiles
from labkit.clusters.providers.compose.node import ComposeNode
from labkit.clusters.providers.compose.operable_node import OperableNode
from labkit.clusters.providers.compose.project import ProjectEngine
from labkit.clusters.providers.compose.records import FailoverRecord, StackRecords, read_promotion_time
from labkit.clusters.providers.compose.servers import Server
from labkit.clusters.providers.provider_metadata import COMPOSE
from labkit.clusters.queries.query_parameters import NumpyCursor
from labkit.clusters.queries.recovery_conflicts import statement_listener
from labkit.clusters.sql import Role
from labkit.errors import BadInput, ClusterError, Declined

if TYPE_CHECKING:
    import pandas as pd

_WARNING_INTERVAL_S = 10.0
_CHANGING_FUNCTIONS = ("pg_promote", "pg_reload_conf", "pg_wal_replay_resume", "pg_create_", "pg_drop_")
_REMEDIES = {
    "up": "call `start()` on each stopped node",
    "failover": "call `failover()` to promote a replica",
    "status": "compare the rows on each primary with `sql()`",
    "rejoin": "start or resume {node}, and call its `repoint(stack.primary())`, which says if it needs a rebuild",
    "rebuild": replication.REBUILD_ADVICE,
    "down": "if you do not need the data, remove the containers with their volumes",
}
"""Replacements for the remedies that name a labkit command, because the commands do not accept a Compose project."""


class ComposeCluster(Cluster):
    """The PostgreSQL cluster of a Compose project, from `labkit.compose()`. Its nodes have their service names.

    The inherited `switchover`, `partition`, `delay`, `heal`, `wait_for_archive`, `directory`, `add_node` and
    `remove_node` raise ClusterError.

    Attributes:
        name: the name of the project.
        database: the database that `sql`, SQL workloads and audits use.
    """

    def __init__(
        self, source: ProjectEngine, project: str, nodes: list[ComposeNode], *, database: str, image: str, version: str
    ) -> None:
        super().__init__(project, COMPOSE.name, [*nodes], binaries=image, version=version)
        self.database, self._engine, self._compose_nodes = database, source, nodes
        self._records = StackRecords(project, nodes[0].control.server.system_identifier)
        self._warned_at = -math.inf
        self._containers: dict[str, ServiceContainer] = {}
        self._failover_statements: list[tuple[str, Any, Any]] = []
        self._has_cpu_quota = False

    @property
    def containers(self) -> dict[str, ServiceContainer]:
        """The project's containers that are not nodes, running or not, by service name."""
        return _Containers(
            (name, self._containers.setdefault(name, ServiceContainer(self._engine, self.name, name, self.nodes[0])))
            for name in self._compose_nodes[0].control.list_other_containers(self.nodes)
        )

    def __repr__(self) -> str:
        controls = [node.control for node in self._compose_nodes]
        nodes, containers = [node.name for node in self.nodes], []
        with contextlib.suppress(ClusterError):  # Docker may have been stopped
            nodes, containers = (
                [f"{each.name} ({state})" if (state := each.describe_state()) else each.name for each in group]
                for group in (controls, self.containers.values())
            )
        return (
            f"<Compose project {self.name}, database {self.database}; nodes: {', '.join(nodes)}; "
            f"containers: {', '.join(containers) or 'none'}>"
        )

    def _describe_hindered_containers(self) -> list[str]:
        """Return a sentence for each container that is frozen or has a CPU limit, with the call that undoes it."""
        sentences = []
        for node in self._compose_nodes:
            if node.control.running() and node.is_frozen():
                sentences.append(f"{node.name} is frozen; `.node({node.name!r}).resume()` resumes it.")
            if node.control.is_limited_by_labkit() and (cpus := node.control.cpu_limit()):
                sentences.append(
                    f"{node.name} is limited to {cpus:g} CPU; `.node({node.name!r}).limit_cpu(None)` undoes a limit."
                )
        frozen = [name for name, container in self.containers.items() if container.is_paused()]
        return [*sentences, *(f"{name} is frozen; `.containers[{name!r}].start()` resumes it." for name in frozen)]

    def _connect_to_separate_servers(self) -> Iterator[tuple[str, sql.Connection]]:
        """Yield the name of each server outside the cluster that also has `database`, and a connection to close."""
        others = self._compose_nodes[0].control.list_other_containers(self.nodes)
        return separate_servers.connect_to_separate_servers(
            self._engine, self.name, others, self._records.system_identifier, self.database
        )

    def check(self, *, blocking_only: bool = False) -> pd.DataFrame:
        """Find what would stop a failover, a loss experiment or an undo. Nothing is changed.

            stack.check()

        Returns a DataFrame with the columns node, problem and remedy, which is empty if all is well. A problem is
        marked "blocks a failover" if the failover would be refused or fail, or if a replica could not follow the new
        primary; `blocking_only=True` returns only those.
        If several nodes are primaries, their rows come first.
        """
        from labkit._internal.full_text_frame import FullTextFrame  # imported late, because it loads pandas

        if (record := self._records.read_failover()) and record.connection:
            writable = [name for name, role in super().roles().items() if role == "primary"]
            found = [(name, "it is one of several primaries") for name in writable if len(writable) > 1]
            found.append((record.old, "an undo is unfinished"))
            problems = [checks.Problem(*each, f"call {checks.UNDO_CALL}", stops_failover=True) for each in found]
        else:
            problems = checks.find_problems(self.nodes)
            problems += checks.find_dropped_nodes(self.nodes, self._engine.containers(self.name))
        rows = [
            (each.node, f"{each.problem} (blocks a failover)" if each.stops_failover else each.problem, each.remedy)
            for each in problems
            if each.stops_failover or not blocking_only
        ]
        return FullTextFrame(rows, columns=["node", "problem", "remedy"])

    def close(self) -> None:
        """Release the project's networks, which labkit has joined if it runs in a container. The servers keep running.

        Python's exit does the same. Stop any background load first. A later query or request joins the network again.
        """
        self._engine.leave_networks()

    def node(self, name: str | Node) -> Node:
        """Return the node of that name. Raises ClusterError if there is none, BadInput for another cluster's node."""
        if isinstance(name, Node) and any(name._identity == node._identity for node in self.nodes):
            name = name.name
        return super().node(name)

    def _make_remedy(self, verb: RemedyVerb, effect: str = "", **arguments: RemedyArgument) -> Remedy:
        """Return the way to do by hand, or from Python, what the labkit command `verb` does on other clusters."""
        if verb in _REMEDIES:
            return make_text_remedy(_REMEDIES[verb].format(node=arguments.get("node", "NODE")))
        return super()._make_remedy(verb, effect, **arguments)

    def _check_may_be_changed(self, verb: Operation) -> None:
        """Raise ClusterError: this operation needs more control over the servers than labkit has in a project."""
        if verb != Operation.FAILOVER:
            raise ClusterError(f"cluster {self.name} belongs to your Compose project, so it cannot be {verb} from here")

    def roles(self) -> dict[str, Role | None]:
        """Return node name -> role, or None for an unresponsive server. Warn if there is more than one primary."""
        roles = super().roles()
        if list(roles.values()).count("primary") > 1 and time.monotonic() > self._warned_at + _WARNING_INTERVAL_S:
            self._warned_at = time.monotonic()
            primaries.warn_about_several_primaries(self.nodes)
        return roles

    def primary(self) -> Node:
        """Return the node that is not in recovery. Raises ClusterError if there is none, or more than one."""
        try:
            return super().primary()
        except ClusterError as error:
            raise primaries.describe_several_primaries(self.nodes) or error from None

    def synchronous(
        self,
        mode: StandbySelectionMode | str = "ANY",
        k: int = 1,
        level: SyncCommitLevel = "on",
        deadline_s: float = 15.0,
        *,
        wait: bool = True,
    ) -> dict[str, str]:
        """Make commits wait for `FIRST k` or `ANY k` replicas, or for none (`off`), as `Cluster.synchronous` does.

            stack.synchronous("ANY", 1)

        Sets synchronous_standby_names on every running node, to the replicas' quoted application names, or to `*` if
        a replica has no name of its own. Raises Declined if an HA manager other than repmgrd runs the cluster.
        """
        wanted = SyncReplicationSetting.from_arguments(mode, k, level)
        managers.check_unmanaged(self.nodes, "synchronous")
        with self._operation("synchronous", mode=str(wanted)):
            return replication.apply_sync_setting(self.nodes, self.primary(), wanted, deadline_s, wait=wait)

    @contextlib.contextmanager
    def cpu_quota(self, cpus: float) -> Iterator[None]:
        """Give every node the same CPU quota during a with-block, as `Cluster.cpu_quota` does.

        If this process is killed, the end of the next such block restores the containers' own limits.
        """
        is_nested, self._has_cpu_quota = self._has_cpu_quota, True  # The saved limits belong to the outermost block.
        try:
            with super().cpu_quota(cpus) if is_nested else saved_settings.limit_all_nodes(self, cpus):
                yield
        finally:
            self._has_cpu_quota = is_nested

    def keep_settings(self) -> contextlib.AbstractContextManager[None]:
        """Restore synchronous_standby_names and synchronous_commit after a with-block, also after an error.

            with stack.keep_settings():
                stack.synchronous("ANY", 1)
                ...

        Replicas that the block has left disconnected are reconnected. After a failover, the promoted node keeps the
        block's settings until `undo_failover`. If the primary is down or this process is killed, the end of the next
        such block restores them.
        """
        return saved_settings.keep_replication_settings(self)

    def describe_failover(self) -> str:
        """Return Markdown with the statements of the last `failover()`, and the new primary's replicas and log.

        Passwords are masked. Under an HA manager, there are no statements.
        """
        return failover_evidence.describe_failover(self.primary(), self._failover_statements)

    def failover(
        self,
        to: Node | str | None = None,
        *,
        accept_data_loss: bool = False,
        old: Node | str | None = None,
        fence: bool = True,
        on_promoted: Callable[[Node], None] | None = None,
    ) -> Node:
        """Replace a primary that is down or frozen, with the rules and arguments of `Cluster.failover`.

            stack.primary().kill()
            new = stack.failover()

        Fencing kills the old primary and creates standby.signal in its data directory, so that it can restart only as a
        read-only server. No data is deleted or rewound. The new primary's pg_hba.conf may get the old one's replication
        lines (docs/own_stack_reference.md#failover). `undo_failover` goes back.

        If an HA manager such as Patroni runs the cluster, this only waits until the manager has promoted a node, and
        returns that node. `lost_commits` is then None, and `to` is refused.
        """
        if error := primaries.describe_several_primaries(self.nodes):
            raise error
        self._records.check_no_undo_is_unfinished()
        if manager := managers.find_manager(self.nodes):
            if to:
                managers.check_unmanaged(self.nodes, "promotion")
            with self._operation("failover"):
                new = managers.wait_for_promotion(self.nodes, manager, self.node(old) if old else None)
                mark_effect()
            self.lost_commits = self.unreplicated_commits = None
            if on_promoted is not None:
                on_promoted(new)
            return new
        statements: list[tuple[str, Any, Any]] = []

        def record_if_changing(cursor: NumpyCursor, query: Any, params: Any) -> None:
            function = cursor.description[0].name if cursor.description and cursor.rowcount else ""
            if cursor.statusmessage == "ALTER SYSTEM" or function.startswith(_CHANGING_FUNCTIONS):
                address = cursor.connection.info.host, cursor.connection.info.port
                statements.extend((n.name, query, params) for n in self.nodes if (n.host, n.port) == address)

        with contextlib.ExitStack() as stack:
            stack.callback(statement_listener.reset, statement_listener.set(record_if_changing))
            new = super().failover(to, accept_data_loss=accept_data_loss, old=old, fence=fence, on_promoted=on_promoted)
        self._failover_statements = statements
        return new

    def undo_failover(self, *, discard_writes: bool = False, deadline_s: float = 300.0) -> Node:
        """Go back one failover: make the primary that it replaced the primary again, and return that node.

            stack.undo_failover(discard_writes=True)

        This replaces the data of the other nodes with a base backup of the old primary, and so discards everything that
        was written on the promoted node. The old primary's data is never replaced, nor is that of a node that an
        earlier failover left behind. A second call, also from another process, completes an interrupted undo, and
        otherwise changes nothing. `deadline_s` limits each wait for a server. The undo also restores the synchronous
        replication settings that a block of `keep_settings` has changed.

        Without `discard_writes=True`, raises Declined, which names the future primary and the moment after which writes
        are discarded. Also raises Declined under an HA manager, if labkit has not failed this stack over, or if the
        nodes' timeline histories show that the undo would discard earlier writes.
        Raises ClusterError if a step fails; until the base backup is complete, the undo is then rolled back.
        """
        from labkit.failover.compose_undo import FailoverUndo, describe_refusal
        from labkit.failover.undo_scope import UndoScope

        if not isinstance(unwrap_numpy(deadline_s), int | float) or not deadline_s > 0:
            raise BadInput(f"deadline_s: {deadline_s!r} is not a number of seconds")
        several = primaries.describe_several_primaries(self.nodes)
        if several:
            log.warning("%s", several.reason)
        managers.check_unmanaged(self.nodes, "promotion")
        if (record := self._records.read_failover()) is None:
            if several:
                raise Declined(f"{several.reason}, and labkit has no record of a failover", remedy=several.remedies)
            if self._is_already_undone():
                print_notice("The last failover is already undone.")
                saved_settings.restore_replication_settings(self)
                return self.primary()
            reason = f"{COMPOSE.root()} has no record of a `failover()` or `promote()` of this stack to undo"
            raise Declined(reason, remedy=make_text_remedy("`check()` says how to bring each node back"))
        if discard_writes is not True:
            scope = UndoScope(self.nodes, record)
            error = Declined(scope.describe(), remedy=make_text_remedy(f"call {checks.UNDO_CALL}"))
            if scope.contradictions:
                error = describe_refusal(scope.contradictions)
            if several:
                error.reason = f"{several.reason}; {error.reason}"
            raise error
        self._add_recorded_nodes(record)
        with self._operation("undo"):
            primary = FailoverUndo(self, record, deadline_s).run()
            saved_settings.restore_replication_settings(self)
        self._failover_statements = []
        return primary

    def _is_already_undone(self) -> bool:
        """Return whether the cluster has a primary, and its timeline began before the last undo."""
        with contextlib.suppress(ClusterError), (primary := self.primary())._own_session() as connection:
            promoted_at = read_promotion_time(replication.get_control(primary), sql.read_newest_timeline(connection))
            return promoted_at < self._records.read_undo_time()
        return False

    def _add_recorded_nodes(self, record: FailoverRecord) -> None:
        """Add the nodes that `labkit.compose` did not recognize, because their data is gone or partly replaced."""
        first = self._compose_nodes[0]
        for name in sorted(record.nodes.keys() - {node.name for node in self.nodes}):
            saved = record.nodes[name]
            server = Server(self._records.system_identifier, saved.data_directory, saved.port, "0", {})
            control = ServerControlWithFiles(self._engine, self.name, name, server, first.control.list_secrets())
            control.container()  # raises if it has been removed
            node = OperableNode(control, first._login, self.database)
            node._cluster_nodes = self.nodes
            self._compose_nodes.append(node)
            self.nodes.append(node)
        self.nodes.sort(key=lambda node: node.name)

    def rejoin(self, node: Node | str) -> str:
        """Raise Declined with the steps to take by hand: labkit never rewinds your data directories."""
        name = self.node(node).name
        raise Declined(
            "rejoin may discard data, and labkit does not rewind the data directories of your Compose project",
            node=name,
            remedy=[
                make_text_remedy("if it was a replica, start or resume it, and call its `repoint(stack.primary())`"),
                make_text_remedy(checks.GO_BACK),
                self._make_remedy("rebuild", node=name),
            ],
        )


class _Containers(dict[str, ServiceContainer]):
    def __missing__(self, name: str) -> NoReturn:
        raise ClusterError(
            f"the project has no container {name!r} besides its nodes; there are: {', '.join(self) or 'none'}"
        )

"""The cluster that `labkit.compose` returns: the nodes of a Compose project, and its other containers."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable
from typing import NoReturn

from labkit._internal.remedies import Remedy, RemedyArgument, RemedyVerb, make_text_remedy
from labkit._internal.sync_replication_setting import StandbySelectionMode, SyncCommitLevel, SyncReplicationSetting
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.operation_events import mark_effect
from labkit.clusters.operations import Operation
from labkit.clusters.providers.compose import managers, primaries, replication
from labkit.clusters.providers.compose.containers import ServiceContainer
from labkit.clusters.providers.compose.node import ComposeNode
from labkit.clusters.providers.compose.project import ProjectEngine
from labkit.clusters.providers.provider_metadata import COMPOSE
from labkit.clusters.sql import Role
from labkit.errors import ClusterError, Declined

_WARNING_INTERVAL_S = 10.0
_REBUILD_BY_HAND = (
    "stop {node}, empty its data directory, fill it with `pg_basebackup -R` from the primary, and start {node} again"
)
_REMEDIES = {
    "up": "call `start()` on each stopped node",
    "failover": "call `failover()` to promote a replica",
    "status": "compare the rows on each primary with `sql()`",
    "rejoin": _REBUILD_BY_HAND,
    "rebuild": _REBUILD_BY_HAND,
}
"""Replacements for the remedies that name a labkit command, because the commands do not accept a Compose project."""


class ComposeCluster(Cluster):
    """The PostgreSQL cluster of a Compose project, from `labkit.compose()`. Its nodes have their service names.

    Attributes:
        name: the name of the project.
        database: the database that `sql`, SQL workloads and audits use.
    """

    _UNLISTED = ("describe_hindered_containers",)

    def __init__(
        self, source: ProjectEngine, project: str, nodes: list[ComposeNode], *, database: str, image: str, version: str
    ) -> None:
        super().__init__(project, COMPOSE.name, [*nodes], binaries=image, version=version)
        self.database, self._engine, self._compose_nodes = database, source, nodes
        self._warned_at = -math.inf
        self._containers: dict[str, ServiceContainer] = {}

    @property
    def containers(self) -> dict[str, ServiceContainer]:
        """The project's containers that are not nodes, running or not, by service name."""
        node_names = {node.name for node in self.nodes}
        return _Containers(
            (name, self._containers.setdefault(name, ServiceContainer(self._engine, self.name, name, self.nodes[0])))
            for name in self._engine.containers(self.name)
            if name not in node_names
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

    def describe_hindered_containers(self) -> list[str]:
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

    def node(self, name: str | Node) -> Node:
        """Return the node of that name. Raises ClusterError if there is none, BadInput for another cluster's node."""
        if isinstance(name, Node) and any(name.identity == node.identity for node in self.nodes):
            name = name.name
        return super().node(name)

    def make_remedy(self, verb: RemedyVerb, effect: str = "", **arguments: RemedyArgument) -> Remedy:
        """Return the way to do by hand, or from Python, what the labkit command `verb` does on other clusters."""
        if verb in _REMEDIES:
            return make_text_remedy(_REMEDIES[verb].format(node=arguments.get("node", "NODE")))
        return super().make_remedy(verb, effect, **arguments)

    def check_may_be_changed(self, verb: Operation) -> None:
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
        a replica has no name of its own. Raises Declined if an HA manager runs the cluster.
        """
        wanted = SyncReplicationSetting.from_arguments(mode, k, level)
        managers.check_unmanaged(self.nodes, "synchronous")
        with self._operation(f"synchronous {wanted}"):
            return replication.apply_sync_setting(self.nodes, self.primary(), wanted, deadline_s, wait=wait)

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
        read-only server. No data is deleted or rewound.

        If an HA manager such as Patroni runs the cluster, this only waits until the manager has promoted a node, and
        returns that node. `lost_commits` is then None, and `to` is refused.
        """
        if error := primaries.describe_several_primaries(self.nodes):
            raise error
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
        return super().failover(to, accept_data_loss=accept_data_loss, old=old, fence=fence, on_promoted=on_promoted)

    def rejoin(self, node: Node | str) -> str:
        """Raise Declined with the steps to take by hand: labkit never rewinds or replaces your data directories."""
        name = self.node(node).name
        raise Declined(
            "rejoin may discard data, and labkit never deletes or rewinds the data directories of your Compose project",
            node=name,
            remedy=[
                make_text_remedy("if it was a replica, start or resume it, and call its `repoint(stack.primary())`"),
                self.make_remedy("rejoin", node=name),
            ],
        )


class _Containers(dict[str, ServiceContainer]):
    def __missing__(self, name: str) -> NoReturn:
        raise ClusterError(
            f"the project has no container {name!r} besides its nodes; there are: {', '.join(self) or 'none'}"
        )

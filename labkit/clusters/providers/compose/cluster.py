"""The cluster that `labkit.compose` returns: the nodes of a Compose project, and its other containers."""

from __future__ import annotations

import contextlib
from typing import NoReturn

from labkit._internal.remedies import Remedy, RemedyArgument, RemedyVerb, make_text_remedy
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.compose.containers import ServiceContainer
from labkit.clusters.providers.compose.node import ComposeNode
from labkit.clusters.providers.compose.project import ProjectEngine
from labkit.clusters.providers.provider_metadata import COMPOSE
from labkit.errors import ClusterError, Declined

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
            if cpus := node.control.cpu_limit():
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

    def check_may_be_changed(self, verb: str) -> None:
        """Raise ClusterError: this operation needs more control over the servers than labkit has in a project."""
        raise ClusterError(f"cluster {self.name} belongs to your Compose project, so it cannot be {verb} from here")

    def rejoin(self, node: Node | str) -> str:
        """Raise Declined with the steps to take by hand: labkit never rewinds or replaces your data directories."""
        name = self.node(node).name
        raise Declined(
            "rejoin may discard data, and labkit never changes the data directories of your Compose project",
            node=name,
            remedy=[
                make_text_remedy("if it was a replica, call its `start()` or `resume()`"),
                self.make_remedy("rejoin", node=name),
            ],
        )


class _Containers(dict[str, ServiceContainer]):
    def __missing__(self, name: str) -> NoReturn:
        raise ClusterError(
            f"the project has no container {name!r} besides its nodes; there are: {', '.join(self) or 'none'}"
        )

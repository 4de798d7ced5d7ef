"""The interface that every provider implements, and the cluster specification that it takes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Protocol

from labkit._internal.numpy_values import unwrap_numpy, unwrap_numpy_fields
from labkit.errors import Declined

if TYPE_CHECKING:
    from labkit.clusters.cluster import Cluster
    from labkit.clusters.providers.provider_metadata import ProviderMetadata


class ClusterWasMoved(Declined):
    """A cluster's folder was moved or copied, and labkit cannot use the cluster there. Nothing changed."""


@dataclass(frozen=True)
class ClusterSpec:
    """The specification of a cluster to bring up.

    Attributes:
        base_port: the port of pg1 on 127.0.0.1; the other nodes get the following ports. 0 picks free ports.
        settings: PostgreSQL settings of an experiment, applied to every node on top of configs/postgresql/. They
            replace the settings of an existing cluster; None keeps those.
        makes_tables: whether labkit will create tables. On attached servers, `up` then checks the privilege to do so.
        seeds: whether labkit will fill the table `users`, which also needs the privilege to run CHECKPOINT. None
            means that it may do so later, unless the database has a `users` table of its own.
        node_memory: the memory limit of each container of the provider docker. It overrides LABKIT_NODE_MEMORY. None
            keeps the limit of an existing cluster, and "" removes it.
        keeps_nodes: whether an existing cluster keeps its nodes, so that `replicas` applies only to a new one.
        kept_nodes: the names of those nodes, from `adapt_to_existing_nodes`.
    """

    name: str = "lab"
    replicas: int = 2
    base_port: int = 0
    settings: Mapping[str, Any] | None = None
    makes_tables: bool = True
    seeds: bool | None = True
    node_memory: str | None = None
    keeps_nodes: bool = False
    kept_nodes: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        unwrap_numpy_fields(self, "replicas", "base_port")
        if isinstance(self.settings, Mapping):
            object.__setattr__(self, "settings", {name: unwrap_numpy(value) for name, value in self.settings.items()})

    @property
    def node_names(self) -> list[str]:
        """The names of the nodes. In a new cluster, pg1 is the primary, and pg2 onwards are its replicas."""
        return list(self.kept_nodes) or [f"pg{i + 1}" for i in range(self.replicas + 1)]

    def adapt_to_existing_nodes(self, names: Sequence[str]) -> ClusterSpec:
        """Return the specification for a cluster that has the nodes `names`, which need not begin with pg1."""
        if self.keeps_nodes and names:
            return replace(self, replicas=len(names) - 1, kept_nodes=tuple(names))
        return self


class Provider(Protocol):
    """A source of clusters, which creates, finds and removes them."""

    declaration: ProviderMetadata

    @property
    def name(self) -> str: ...

    def up(self, spec: ClusterSpec) -> Cluster:
        """Bring the cluster up, or find it running; idempotent."""
        ...

    def find(self, name: str) -> Cluster | None:
        """Return the cluster called `name` in its current state, running or not; None if it does not exist."""
        ...

    def list_cluster_names(self) -> list[str]:
        """Return the names of all existing clusters, including stopped and partly created ones."""
        ...

    def down(self, name: str, *, purge: bool = False) -> None:
        """Stop every server; with `purge`, delete their data too. Do nothing if the cluster does not exist."""
        ...

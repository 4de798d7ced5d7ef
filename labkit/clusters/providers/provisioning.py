"""How servers come to exist: the one protocol that every provider has."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from labkit.clusters.cluster import Cluster
    from labkit.clusters.providers.declared import DeclaredProvider


@dataclass(frozen=True)
class ClusterSpec:
    """What a cluster should be.

    `settings` are PostgreSQL settings that an experiment names on top of configs/postgresql/, the same on
    every node. `base_port` 0 takes any free ports on 127.0.0.1; otherwise node i listens on base_port + i.
    `makes_tables`: whether labkit will make tables there, which others' servers have to allow; `seeds`: whether the
    users table is one of them, which takes more rights.
    """

    name: str = "lab"
    replicas: int = 2
    base_port: int = 0
    settings: Mapping[str, str] = field(default_factory=dict)
    makes_tables: bool = True
    seeds: bool = True

    @property
    def node_names(self) -> list[str]:
        """pg1 is the first primary, pg2 … its replicas."""
        return [f"pg{i + 1}" for i in range(self.replicas + 1)]


class Provider(Protocol):
    """Creates a cluster and removes it again."""

    declared: DeclaredProvider

    @property
    def name(self) -> str: ...

    def up(self, spec: ClusterSpec) -> Cluster:
        """Bring the cluster up, or find it running; idempotent."""
        ...

    def find(self, name: str) -> Cluster | None:
        """The cluster of that name in its current state, running or not; None if there is none."""
        ...

    def names(self) -> list[str]:
        """The existing clusters, running or not, whole or cut off while being made."""
        ...

    def down(self, name: str, *, purge: bool = False) -> None:
        """Stop every server; with `purge` delete their data too. No error if there is nothing."""
        ...

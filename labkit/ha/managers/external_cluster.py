"""Servers under a manager that labkit cannot ask, as `labkit.up(manager="external")` gives them."""

from __future__ import annotations

from typing import NoReturn

from labkit._internal.remedies import advice
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.errors import ClusterError
from labkit.ha.managers.managed_cluster import ManagedCluster, Member, Said


class ExternalCluster(ManagedCluster):
    """What the servers report about themselves stands for their manager's view. Nothing can be changed."""

    manager = "external"

    def __init__(self, attached: Cluster) -> None:
        super().__init__(attached, {}, (), None)
        self._attached = attached

    def primary(self) -> Node:
        """The one node that is not in recovery. Raises ClusterError if there is none, or more than one."""
        return self._attached.primary()

    def members(self) -> list[Member]:
        return [Member(name, role, "answers") for name, role in self.roles().items() if role]

    def check_owned(self, verb: str) -> NoReturn:
        reason = f"cluster {self.name} belongs to others: it cannot be {verb} from here"
        raise ClusterError(reason, remedy=advice("ask its owner"))

    def _switch_over(self, to: str, deadline_s: float) -> str:  # noqa: ARG002
        self.check_owned("switched over")

    def start_agent(self, node: str) -> None:  # noqa: ARG002
        self.check_owned("managed")

    def _logged(self) -> list[Said]:
        return []

    def _lacks(self) -> str:
        roles = list(self.roles().values())
        return "" if roles.count("primary") == 1 and None not in roles else "one primary, and all others as replicas"

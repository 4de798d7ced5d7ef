"""Partition a cluster's containers by taking them off their Docker network."""

from __future__ import annotations

from collections.abc import Mapping

from labkit._internal.remedies import advice
from labkit.clusters.providers.docker.container import ContainerServer
from labkit.errors import ClusterError


class ContainerNetwork:
    """The network between the containers of one cluster, by node name."""

    def __init__(self, servers: Mapping[str, ContainerServer]) -> None:
        self._servers = servers

    def cut_off(self, node: str) -> None:
        self._servers[node].isolate()

    def slow(self, node: str, delay_ms: float) -> None:
        if delay_ms:
            reason = "containers cannot be delayed: that takes tc and NET_ADMIN, and labkit's containers have neither"
            remedies = [advice("use embedded servers"), advice("set recovery_min_apply_delay to delay replay alone")]
            raise ClusterError(reason, node=node, remedy=remedies)

    def mend(self, node: str = "") -> None:
        for name in [node] if node else self._servers:
            self._servers[name].rejoin_network()

    def are_cut(self) -> set[str]:
        return {name for name, server in self._servers.items() if server.is_isolated()}

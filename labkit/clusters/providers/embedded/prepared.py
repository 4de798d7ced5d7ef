"""Clusters for many trials: one is made and stopped, and each trial gets a copy of it."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from labkit._internal import paths
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.embedded import state
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.embedded.state import NodeState
from labkit.clusters.providers.provisioning import ClusterSpec
from labkit.clusters.system import account, local_ports


class Prepared:
    """A primary and its replicas that were made once, as cluster `name`, and stopped. Raises as `Provider.up` does.

    A copy is what `labkit down` leaves of a new cluster: `up` starts it, without an initdb. Copies have one system
    identifier and the same passwords, as no two clusters have that were made by themselves.
    """

    def __init__(self, name: str, replicas: int, settings: Mapping[str, str] | None = None) -> None:
        EmbeddedProvider().up(ClusterSpec(name, replicas, settings=settings or {}))
        EmbeddedProvider().down(name)
        found = state.read(paths.clusters(), name)
        assert found is not None
        self.replicas, self._recorded, self._home = replicas, found, state.folder(paths.clusters(), name)

    def copy(self, clusters: Path, name: str, replicas: int | None = None) -> None:
        """Put a copy, with fewer replicas if so many are wanted, into a folder of clusters; it has its own ports."""
        many = 1 + (self.replicas if replicas is None else replicas)
        kept, left_out = self._recorded.nodes[:many], self._recorded.nodes[many:]
        home = state.folder(clusters, name)
        servers = account.server_folder(home / "servers", account.choose())
        servers.mkdir(parents=True)
        servers.chmod(0o711)
        # cp keeps owners and modes, and is quicker than Python.
        subprocess.run(["cp", "-Rp", *(str(node.folder) for node in kept), str(servers)], check=True)
        ports = local_ports.free_ports(len(kept), 0, [])
        nodes = [NodeState(n.name, port, servers / n.name, ready=True) for n, port in zip(kept, ports, strict=True)]
        for node in nodes:
            node.log.unlink()
        for replica in nodes[1:]:
            settings = replica.data / "postgresql.auto.conf"
            text = settings.read_text(encoding="utf-8")
            assert f"port={kept[0].port}" in text
            text = text.replace(f"port={kept[0].port}", f"port={nodes[0].port}")
            settings.write_text(text.replace(str(self._recorded.servers), str(servers)), encoding="utf-8")
        for gone in left_out:
            shutil.rmtree(nodes[0].data / "pg_replslot" / gone.name)
        shutil.copy2(self._home / "passwords.json", home / "passwords.json")
        state.write(clusters, replace(self._recorded, name=name, servers=servers, nodes=nodes))


class Copies:
    """Brings clusters up that are copies of one, which is made under the name `spare` when it is first needed."""

    def __init__(self, spare: str) -> None:
        self.spare = spare
        self._prepared: Prepared | None = None

    def up(self, name: str, replicas: int) -> Cluster:
        """A new cluster with so many replicas. Raises as `Provider.up` does."""
        provider = EmbeddedProvider()
        if self._prepared is None or self._prepared.replicas != replicas:
            provider.down(self.spare, purge=True)
            self._prepared = Prepared(self.spare, replicas)
        self._prepared.copy(paths.clusters(), name)
        return provider.up(ClusterSpec(name, replicas))

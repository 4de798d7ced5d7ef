"""Template clusters for repeated trials: one cluster is created and stopped, and each trial gets a clone of it."""

import shutil
import subprocess
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from labkit._internal import paths
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.embedded import fallback_data, state
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.embedded.state import NodeState
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.system import local_ports


class ClusterTemplate:
    """A stopped cluster from which clones are copied. The constructor creates it, and can fail like `Provider.up`.

    A clone has the same files as a new cluster after `labkit down`, so `up` starts it without initdb. Unlike separately
    created clusters, all clones share one system identifier and the same passwords.
    """

    def __init__(self, name: str, replicas: int, settings: Mapping[str, str] | None = None) -> None:
        EmbeddedProvider().up(ClusterSpec(name, replicas, settings=settings or {}))
        EmbeddedProvider().down(name)
        recorded = state.read_cluster_state(paths.clusters_folder(), name)
        assert recorded is not None
        self.replicas, self._recorded = replicas, recorded
        self._folder = state.get_cluster_folder(paths.clusters_folder(), name)

    def create_clone(self, clusters: Path, name: str, replicas: int | None = None) -> None:
        """Copy the template to a new cluster `name` in the folder `clusters`, on new ports.

        `replicas` is how many of the template's replicas to copy; the default is all of them.
        """
        node_count = 1 + (self.replicas if replicas is None else replicas)
        kept, left_out = self._recorded.nodes[:node_count], self._recorded.nodes[node_count:]
        cluster_folder = state.get_cluster_folder(clusters, name)
        servers, creating_folder = fallback_data.choose_unused_folder(cluster_folder)
        if fallback_data.is_named_after(servers, creating_folder):
            fallback_data.record_creating_folder(creating_folder)
        servers.mkdir(parents=True)
        servers.chmod(0o711)
        # cp keeps owners and modes, and is quicker than Python.
        subprocess.run(
            ["cp", "-Rp", *(str(node.folder) for node in kept), str(servers)], stdin=subprocess.DEVNULL, check=True
        )
        ports = local_ports.find_free_ports(len(kept), 0, [])
        nodes = [NodeState(n.name, port, servers / n.name, ready=True) for n, port in zip(kept, ports, strict=True)]
        for node in nodes:
            node.log_file.unlink()
        for replica in nodes[1:]:
            settings = replica.data_directory / "postgresql.auto.conf"
            text = settings.read_text(encoding="utf-8")
            assert f"port={kept[0].port}" in text
            text = text.replace(f"port={kept[0].port}", f"port={nodes[0].port}")
            settings.write_text(text.replace(str(self._recorded.servers), str(servers)), encoding="utf-8")
        for omitted in left_out:
            shutil.rmtree(nodes[0].data_directory / "pg_replslot" / omitted.name)
        shutil.copy2(self._folder / "passwords.json", cluster_folder / "passwords.json")
        state.write_cluster_state(clusters, replace(self._recorded, name=name, servers=servers, nodes=nodes))


class TemplateCloner:
    """Starts clusters as clones of the cluster `template_name`, which is created on first use."""

    def __init__(self, spare: str) -> None:
        self.template_name = spare
        self._template: ClusterTemplate | None = None

    def start_clone(self, name: str, replicas: int) -> Cluster:
        """Bring up a new clone with `replicas` replicas. Raises the same errors as `Provider.up`."""
        provider = EmbeddedProvider()
        if self._template is None or self._template.replicas != replicas:
            provider.down(self.template_name, purge=True)
            self._template = ClusterTemplate(self.template_name, replicas)
        self._template.create_clone(paths.clusters_folder(), name)
        return provider.up(ClusterSpec(name, replicas))

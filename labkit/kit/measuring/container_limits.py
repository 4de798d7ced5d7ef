"""Reading of the memory limits and cpusets of a cluster's containers."""

from __future__ import annotations

from labkit._internal.optional_readings import OptionalReading
from labkit.clusters.cluster import Cluster
from labkit.kit.measuring.metrics_sampling import label_container
from labkit.results.schema.run_record import ContainerLimits


def read_container_limits(cluster: Cluster) -> dict[str, ContainerLimits]:
    """Return the limits of the running nodes and other containers that have one, by their names in the samples."""
    if cluster.provider not in ("docker", "compose"):
        return {}
    from labkit.clusters.providers.docker.container import ContainerControl  # the package docker is optional

    controls: dict[str, object] = {node.name: node.control for node in cluster.nodes}
    controls |= {label_container(name): control for name, control in getattr(cluster, "containers", {}).items()}
    limits = {}
    for name, control in controls.items():
        if isinstance(control, ContainerControl):
            with OptionalReading():  # the container may have been removed
                limit = control.read_limits()
                if (limit.memory_bytes or limit.cpuset) and control.running():
                    limits[name] = limit
    return limits

"""Reading of the memory limits and cpusets of a cluster's containers."""

import contextlib
from collections.abc import Callable

from labkit._internal.optional_readings import OptionalReading
from labkit.clusters.cluster import Cluster
from labkit.errors import ClusterError
from labkit.kit.measuring.outside_backend import label_container
from labkit.results.schema.events import ReadingFailed
from labkit.results.schema.run_record import ContainerLimits


def read_container_limits(
    cluster: Cluster, on_failure: Callable[[ReadingFailed], object] | None = None
) -> dict[str, ContainerLimits]:
    """Return the limits of the running nodes and other containers that have one, by their names in the samples.

    `on_failure` is called for each container whose reading raised an unexpected exception.
    """
    if cluster.provider not in ("docker", "compose"):
        return {}
    from labkit.clusters.providers.docker.container import ContainerControl  # the package docker is optional

    controls: dict[str, object] = {node.name: node.control for node in cluster.nodes}
    controls |= {label_container(name): control for name, control in getattr(cluster, "containers", {}).items()}
    limits = {}
    for name, control in controls.items():
        if isinstance(control, ContainerControl):
            with OptionalReading() as reading, contextlib.suppress(ClusterError):  # the container may have been removed
                limit = control.read_limits()
                if (limit.memory_bytes or limit.cpuset) and control.running():
                    limits[name] = limit
            if reading.failure and on_failure:
                on_failure(ReadingFailed(node=name, figure="memory limit and cpuset", reason=reading.failure))
    return limits

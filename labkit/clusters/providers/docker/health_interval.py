"""The interval of the health checks in containers that labkit creates and measures.

Docker starts a check with runc inside the container's cgroup. That alone costs about 50 ms of the container's CPU
quota, whatever the command is, so a check can only be made rare, not cheap.
"""

import os
from collections.abc import Iterable

from labkit.clusters.providers.docker.engine import Container

VARIABLE = "LABKIT_HEALTH_INTERVAL"
RARE_INTERVAL = "5m"


def choose_interval(existing: Iterable[Container]) -> str:
    """Return the interval for a cluster's containers, as a Compose duration.

    A cluster keeps its interval unless the user sets another, because Compose recreates a container whose interval
    differs. A long interval does not delay the start: labkit polls the servers, not their health status.
    """
    if requested := os.environ.get(VARIABLE):
        return requested
    for container in existing:
        if interval_ns := (container.attrs["Config"].get("Healthcheck") or {}).get("Interval"):
            return f"{interval_ns}ns"
    return RARE_INTERVAL

"""Detection of the container around this process. It needs neither a Docker engine nor the package `docker`."""

from __future__ import annotations

import re
from pathlib import Path

_MOUNT_TABLE = Path("/proc/self/mountinfo")
_NETWORK_FILE_MOUNT = re.compile(r"/([0-9a-f]{64})/(?:userdata/)?(hostname|hosts|resolv\.conf) /etc/\2 ")


def read_container_id() -> str | None:
    """Return the ID of the container whose network files this process sees in /etc; None outside a container.

    Docker and Podman mount these files from a folder that is named after the container. The host name would not do,
    because users set it, and neither would the cgroup's path, which cgroup v2 hides.
    """
    try:
        match = _NETWORK_FILE_MOUNT.search(_MOUNT_TABLE.read_text(encoding="utf-8", errors="replace"))
    except OSError:
        return None
    return match[1] if match else None

"""The number of load generators that `processes="auto"` starts on this machine."""

import math

from labkit._internal.number_formatting import MIB
from labkit.clusters.system import machine, resource_limits

_CORES_PER_GENERATOR = 4  # With get-user, one generator keeps about 3.3 cores of PostgreSQL busy.
_MEMORY_PER_GENERATOR = 256 * MIB  # A container can have many cores and little memory.


def count_generators_for_machine() -> int:
    """Return one generator for every four usable cores, rounded up. The CPU affinity and a container's limits count."""
    limits = resource_limits.read_current_limits()
    cores = machine.count_usable_cores()
    wanted = math.ceil(min(cores, limits.cores or cores) / _CORES_PER_GENERATOR)
    if not limits.memory_bytes:
        return wanted
    return max(1, min(wanted, limits.memory_bytes // _MEMORY_PER_GENERATOR))
